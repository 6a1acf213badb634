//! Replicates what `wallaby recover` has left in a node's order: the cluster that was replaced, and
//! the voters that this one should have.
//!
//! Every member can then tell the nodes of that cluster to stop, and the status misses the lost
//! voters until they are replaced. Each survivor has the order, and the first to lead commits it.

use std::sync::Arc;
use std::time::Duration;

use crate::instance::Replica;
use crate::settings_leader::WRITE_TIMEOUT;
use wallaby_runtime::tasks::blocking::blocking;
use wallaby_store::data_dir::order::{Order, Recovered};
use wallaby_store::settings::Change;
use wallaby_wal::{ClusterId, Departures};

/// Runs until the replica closes.
pub(crate) async fn record(replica: Arc<Replica>) {
    let dir = replica.env.options.data_dir.clone();
    let order = blocking(move || Order::load(&dir)).await;
    let own = replica.group.consensus.cluster_id();
    let recovered = order.ok().and_then(|order| order.recovered);
    if let Some((recovered, own)) = recovered.zip(own).filter(|(it, own)| it.from != own.0) {
        let from = ClusterId(recovered.from).fingerprint();
        replica.env.endpoint.add_predecessor(from);
        while !replica.store.settings.get().predecessors.contains(&from) {
            commit(&replica, &recovered, own).await;
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
        let dir = replica.env.options.data_dir.clone();
        // The next start repeats this.
        drop(blocking(move || Order::update(&dir, |order| order.recovered = None)).await);
    }
    let mut settings = replica.store.settings.watch();
    loop {
        let predecessors = settings.borrow_and_update().predecessors;
        for fingerprint in predecessors.into_iter().filter(|it| *it != 0) {
            replica.env.endpoint.add_predecessor(fingerprint);
        }
        // `replica` owns the sender, so the channel cannot close.
        let _ = settings.changed().await;
    }
}

async fn commit(replica: &Replica, recovered: &Recovered, own: ClusterId) {
    let consensus = &replica.group.consensus;
    if consensus.leading().is_none() || replica.restore.check_restored().is_err() {
        return;
    }
    let members = consensus.known_members();
    let mut lost = recovered.voters.clone();
    lost.retain(|name| members.iter().all(|member| member.name != *name));
    let departures = Departures::new(own, recovered.voters.len(), &lost);
    let change = Change::Recovered(ClusterId(recovered.from), departures);
    if let Err(error) = replica.settings_leader.commit(change, WRITE_TIMEOUT).await {
        tracing::debug!(?error, "cannot record the recovery yet");
    }
}

const RETRY_INTERVAL: Duration = Duration::from_millis(50);
