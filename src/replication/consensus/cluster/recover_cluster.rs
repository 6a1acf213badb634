//! Recovers a cluster from its surviving nodes, as listed in `peers.json`.
//!
//! The operator places the same file on every surviving node if a node cannot start, or after all
//! addresses have changed at once. `wallaby recover` uses the same mechanism for one node.
//!
//! The listed nodes form **a new cluster with the same history**. The new cluster id is derived
//! from the old id and the file's content, and the entries keep their log ids. Changing only the
//! membership would be unsafe: a node without the file would still follow the old configuration,
//! could win votes from recovered nodes, and could overwrite their entries. With a new cluster id,
//! the handshake rejects such a node, and also a node with a different file, whose derived id
//! differs. An unlisted node that returns must therefore join with an empty data directory,
//! unless it awaits a rebuild.
//!
//! Each node applies the same transformation to its own log, so logs of different lengths still
//! agree at every index that they share:
//!
//! * Entries keep their log ids and pages. Deltas get the new cluster id in their header.
//! * **Every** membership, in the checkpoint record and in the log after it, is replaced by the new
//!   one. No entry is appended, because logs of different lengths would then conflict.
//! * The uncommitted tail is kept, because lost nodes may have acknowledged it. The vote is kept,
//!   so that no node votes twice in one term. The durable commit index is also kept.
//!
//! **The longest log always wins.** A majority of the listed nodes may lack an entry that a
//! majority of the old members acknowledged: with three survivors out of five, two may lack it. The
//! new membership is therefore a joint configuration with one set per voter, plus the set of all
//! voters. The first leader needs the vote of *every* listed voter, and no node votes for a log
//! shorter than its own. That leader then leaves the joint configuration as usual (see
//! `add_member`), and normal majorities apply. The cluster serves nothing until every listed voter
//! is running, so a node that cannot be started must not be listed.
//!
//! If the other members join without a log, the one node that has a log applies all of it first.
//! Any member that copies its database then has every entry, so normal majorities apply.
//!
//! Raft ids are never reused, and only a node without its log gets a new one. Each listed name must
//! identify exactly one node in the local log. Any other node can join after the recovery.
//!
//! Recovery is idempotent: a file that matches the current membership changes nothing. If a
//! different file is applied before the first election, the new id is derived from the original
//! cluster id, so it does not matter which nodes saw both files. `switch` makes the change atomic
//! and durable.

mod error;
mod switch;

pub use switch::recovered_from;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::path::Path;

use openraft::EntryPayload;
use xxhash_rust::xxh3::xxh3_128;

use error::RecoveryError;
use switch::Switch;
use wallaby_raft_log::{Member, Membership, Role};
use wallaby_runtime::config::bootstrap::{Recovery, RecoveryMember};
use wallaby_runtime::config::{DatabaseConfig, NodeConfig};
use wallaby_runtime::error::Error;
use wallaby_runtime::tasks::blocking::blocking;
use wallaby_store::data_dir::identity::Identity;
use wallaby_store::data_dir::order::Order;
use wallaby_store::recovery::rebuild;
use wallaby_store::recovery::replay::READ_BYTES;
use wallaby_store::recovery::{Recovered, is_log_lost, reconcile, recover, recover_without_log};
use wallaby_wal::ClusterId;

/// Completes any recovery that a crash interrupted, then performs the recovery requested in
/// `options`, if any. An invalid peers file leaves the data directory unchanged.
pub async fn recover_from_peers_file(
    node: &NodeConfig,
    options: &DatabaseConfig,
    identity: Identity,
) -> Result<Identity, Error> {
    let identity = blocking({
        let options = options.clone();
        move || switch::finish_interrupted(&options, identity)
    })
    .await?;
    let Some(recovery) = options.recovery.clone() else {
        return Ok(identity);
    };
    let invalid = |error: RecoveryError| configuration_error(&recovery, &error);
    let dir = options.data_dir.clone();
    match check_peers(&recovery, &identity.name, node) {
        // The node will find the recovered cluster by itself.
        Err(RecoveryError::NotListed(_)) if rebuild::quarantine(&dir).is_some() => {
            return complete(&dir, &recovery).map(|()| identity);
        }
        checked => checked.map_err(invalid)?,
    }
    let Some(cluster) = identity.cluster else {
        return Err(invalid(RecoveryError::NoData));
    };
    let is_alone = recovery.members.len() == 1;
    if !is_alone && rebuild::quarantine(&dir).is_some() {
        return Err(invalid(RecoveryError::LostLog));
    }
    let from = DatabaseConfig {
        is_salvaged: !recovery.joining.is_empty(),
        ..options.clone()
    };
    let recovered = blocking(move || recover_files(&from, cluster, identity, is_alone)).await;
    let (recovered, identity) = recovered.map_err(|error| {
        if is_log_lost(&error) {
            invalid(RecoveryError::LostLog)
        } else if rebuild::is_corruption(&error) {
            invalid(RecoveryError::Corrupt(rebuild::describe(&error)))
        } else {
            error
        }
    })?;
    let identity = switch_members(node, options, &recovery, cluster, identity, recovered).await?;
    complete(&options.data_dir, &recovery)?;
    Ok(identity)
}

/// Runs crash recovery. A node that is listed alone may do without its log, because no other log
/// has to agree with it.
fn recover_files(
    options: &DatabaseConfig,
    cluster: ClusterId,
    mut identity: Identity,
    is_alone: bool,
) -> Result<(Recovered, Identity), Error> {
    if let Some(quarantine) = rebuild::quarantine(&options.data_dir) {
        rebuild::take_back(&options.data_dir, &quarantine)?;
    }
    let recovered = match recover(options, cluster, identity.raft_id, None) {
        Err(error) if is_alone && is_log_lost(&error) => {
            recover_without_log(options, cluster, &mut identity)
        }
        recovered => recovered,
    };
    Ok((recovered?, identity))
}

/// Gives the recovered files the listed members and a new cluster id, unless they have both.
async fn switch_members(
    node: &NodeConfig,
    options: &DatabaseConfig,
    recovery: &Recovery,
    cluster: ClusterId,
    identity: Identity,
    recovered: Recovered,
) -> Result<Identity, Error> {
    let invalid = |error: RecoveryError| configuration_error(recovery, &error);
    reconcile(recovered.log.clone(), recovered.fence.last_applied).await?;
    let memberships = memberships(&recovered).await?;
    // A node that is listed alone needs only a database. It may have a new Raft ID, or a checkpoint
    // from before it became a member.
    let is_alone = recovery.members.len() == 1 && recovered.hashes.is_some();
    let own = is_alone.then(|| identity.member(node, options));
    let members =
        resolve_members(recovery, &memberships, &identity, node, own.as_ref()).map_err(invalid)?;
    if memberships
        .last()
        .is_some_and(|last| is_same(last, &members))
    {
        tracing::info!(file = %recovery.file.display(), "membership is already up to date");
        close(recovered).await?;
        return Ok(identity);
    }
    let membership = first_membership(&members, is_alone).map_err(invalid)?;
    let last = recovered.log.last();
    let before = switch::cluster_before(&options.data_dir, memberships.last(), last)?;
    let to = derive_cluster_id(before.unwrap_or(cluster), &members);
    tracing::warn!(
        from = %cluster,
        to = %to,
        last = %last.map_or_else(String::new, |last| last.to_string()),
        "recovering the cluster with the nodes in {}; all {} voters must be started with the \
         same file before the cluster serves requests",
        recovery.file.display(),
        recovery.members.iter().filter(|it| it.voter).count()
    );
    let switch = Switch {
        from: before.unwrap_or(cluster),
        to,
        last,
        membership,
    };
    switch
        .prepare(options, identity.raft_id, &recovered)
        .await?;
    let dir = options.data_dir.clone();
    let lock = close(recovered).await?;
    blocking(move || switch.commit(&dir, &lock, identity)).await
}

/// Validates the parts of the peers file that do not depend on the log.
fn check_peers(
    recovery: &Recovery,
    own_name: &str,
    node: &NodeConfig,
) -> Result<(), RecoveryError> {
    let mut names = BTreeSet::new();
    let mut addrs = BTreeSet::new();
    for member in &recovery.members {
        if !names.insert(&member.name) {
            return Err(RecoveryError::DuplicateName(member.name.clone()));
        }
        if !addrs.insert(&member.raft_addr) {
            return Err(RecoveryError::DuplicateAddress(member.raft_addr.clone()));
        }
    }
    if !recovery.members.iter().any(|member| member.voter) {
        return Err(RecoveryError::NoVoter);
    }
    let Some(own) = recovery
        .members
        .iter()
        .find(|member| member.name == own_name)
    else {
        return Err(RecoveryError::NotListed(own_name.to_owned()));
    };
    let advertised = node.advertised_raft_addr();
    if own.raft_addr != advertised {
        return Err(RecoveryError::AddressMismatch {
            listed: own.raft_addr.clone(),
            advertised: advertised.to_owned(),
        });
    }
    Ok(())
}

/// Resolves the listed nodes to members, by Raft id.
fn resolve_members(
    recovery: &Recovery,
    known: &[Membership],
    own: &Identity,
    node: &NodeConfig,
    fallback: Option<&Member>,
) -> Result<BTreeMap<u64, Member>, RecoveryError> {
    let mut members = BTreeMap::new();
    for named in &recovery.members {
        let (id, mut member) = if named.name == own.name {
            let me = known
                .iter()
                .rev()
                .find_map(|config| config.get_node(&own.raft_id));
            let me = me.or(fallback).cloned();
            let mut me = me.ok_or(RecoveryError::NeverMember)?;
            me.http_addr.clone_from(&node.http_adv_addr);
            (own.raft_id, me)
        } else {
            find(known, &named.name)?
        };
        member.raft_addr.clone_from(&named.raft_addr);
        member.role = role_of(named);
        members.insert(id, member);
    }
    for (id, named) in &recovery.joining {
        let member = Member {
            name: named.name.clone(),
            raft_addr: named.raft_addr.clone(),
            // The node reports its real address to the first leader.
            http_addr: named.raft_addr.clone(),
            role: role_of(named),
        };
        members.insert(*id, member);
    }
    Ok(members)
}

const fn role_of(named: &RecoveryMember) -> Role {
    if named.voter {
        Role::Voter
    } else {
        Role::Replica
    }
}

fn voters_of(members: &BTreeMap<u64, Member>) -> BTreeSet<u64> {
    let voters = members.iter().filter(|(_, it)| it.role == Role::Voter);
    voters.map(|(id, _)| *id).collect()
}

/// Returns the Raft id and member for `name`, from the latest membership that contains it.
fn find(known: &[Membership], name: &str) -> Result<(u64, Member), RecoveryError> {
    for config in known.iter().rev() {
        let mut found = config.nodes().filter(|(_, member)| member.name == name);
        match (found.next(), found.next()) {
            (Some((id, member)), None) => return Ok((*id, member.clone())),
            (Some(_), Some(_)) => return Err(RecoveryError::AmbiguousName(name.to_owned())),
            (None, _) => {}
        }
    }
    Err(RecoveryError::UnknownNode(name.to_owned()))
}

/// Returns every membership from the checkpoint onward, in log order.
async fn memberships(recovered: &Recovered) -> Result<Vec<Membership>, Error> {
    let settled = recovered.fence.last_applied;
    let log = recovered.log.clone();
    let mut found = Vec::new();
    if recovered.membership.nodes().next().is_some() {
        found.push(recovered.membership.membership().clone());
    }
    blocking(move || {
        let mut next = settled.map_or(0, |settled| settled.index + 1);
        loop {
            let entries = log.read_blocking(next, u64::MAX, READ_BYTES)?;
            let Some(last) = entries.last() else {
                return Ok(found);
            };
            next = last.log_id.index + 1;
            found.extend(entries.into_iter().filter_map(|entry| match entry.payload {
                EntryPayload::Membership(membership) => Some(membership),
                _ => None,
            }));
        }
    })
    .await
}

/// Returns whether `config` matches the peers file, whether or not it is still joint.
fn is_same(config: &Membership, members: &BTreeMap<u64, Member>) -> bool {
    let addressed = |(id, member): (&u64, &Member)| (*id, member.raft_addr.clone());
    config
        .nodes()
        .map(addressed)
        .eq(members.iter().map(addressed))
        && BTreeSet::from_iter(config.voter_ids()) == voters_of(members)
}

/// If several members bring a log, this is the joint configuration that needs every voter.
fn first_membership(
    members: &BTreeMap<u64, Member>,
    has_one_log: bool,
) -> Result<Membership, RecoveryError> {
    let voters = voters_of(members);
    let mut sets: Vec<BTreeSet<u64>> = Vec::new();
    if voters.len() > 1 && !has_one_log {
        sets.extend(voters.iter().map(|voter| BTreeSet::from([*voter])));
    }
    // The full set comes last, because a leader resolves a joint configuration to its last set.
    sets.push(voters);
    Ok(Membership::new(sets, members.clone())?)
}

/// Derives the id of the recovered cluster from the previous id and the new members.
fn derive_cluster_id(before: ClusterId, members: &BTreeMap<u64, Member>) -> ClusterId {
    let mut named = b"cluster founded anew, 1".to_vec();
    named.extend_from_slice(&before.0.to_le_bytes());
    // HTTP addresses are excluded, because each node sets its own from its flags.
    for (id, member) in members {
        named.extend_from_slice(&id.to_le_bytes());
        named.push(u8::from(member.role == Role::Voter));
        for text in [&member.name, &member.raft_addr] {
            named.extend_from_slice(&(text.len() as u64).to_le_bytes());
            named.extend_from_slice(text.as_bytes());
        }
    }
    ClusterId(xxh3_128(&named).max(1))
}

/// Closes the log but keeps the directory lock, so that no other process can interfere.
async fn close(recovered: Recovered) -> Result<wallaby_pages::StartLock, Error> {
    blocking(move || {
        recovered.log.close();
        Ok(recovered.lock)
    })
    .await
}

/// Ends the order, or renames the peers file to `peers.info` for the operator to inspect.
fn complete(dir: &Path, recovery: &Recovery) -> Result<(), Error> {
    let file = &recovery.file;
    if file.ends_with(Order::FILE) {
        return Order::update(dir, |order| order.recovery = None);
    }
    // The file lists the intended voters.
    Order::update(dir, |order| order.recovered = None)?;
    let rename = || {
        fs::rename(file, file.with_extension("info"))?;
        match file.parent() {
            Some(dir) => File::open(dir)?.sync_all(),
            None => Ok(()),
        }
    };
    rename().map_err(Error::io(format!(
        "rename {} to peers.info",
        file.display()
    )))
}

fn configuration_error(recovery: &Recovery, error: &RecoveryError) -> Error {
    Error::Configuration(format!(
        "{}: {error}. Nothing was changed",
        recovery.file.display()
    ))
}
