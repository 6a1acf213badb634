//! Serves the requests of other hosts, and starts the background tasks.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::FutureExt as _;

use super::context::Context;
use super::messages::{HOSTS, Request, decode, encode};
use super::sleep::{self, Reason};
use super::{
    catalog_group, founding, moves, reconciler, sleepers, summary, supervisor, survivors, top,
    waking,
};
use crate::error::Result;
use transport::{BoxFuture, FrameReader, FrameWriter, Handler, PeerReplica};

/// Starts serving. Nothing runs until the cluster has a catalog.
pub(crate) fn start(context: &Arc<Context>) {
    context
        .nodes
        .endpoint(HOSTS)
        .serve(Arc::new(Service(Arc::clone(context))));
    let owned = Arc::clone(context);
    context.tasks.spawn("await the catalog", async move {
        let tasks = &owned.tasks;
        let context = || Arc::clone(&owned);
        owned.default.group().wait_catalog(None).await;
        owned.nodes.update();
        tasks.spawn("poll nodes", summary::monitor(context()));
        tasks.spawn("supervise replicas", supervisor::run(context()));
        tasks.spawn("follow the catalog", catalog_group::follow(context()));
        tasks.spawn("mirror members", catalog_group::mirror_members(context()));
        drop(
            owned
                .catalog
                .0
                .subscribe()
                .wait_for(|records| records.token_secret.is_some())
                .await,
        );
        tasks.spawn("reconcile", reconciler::run(context()));
        tasks.spawn("take inventory", sleepers::take_inventory(context()));
        tasks.spawn("remove replicas", sleepers::remove_tombstoned(context()));
        tasks.spawn("settle replicas", sleepers::settle(context()));
        tasks.spawn("visit replicas", sleepers::visit(context()));
    });
}

struct Service(Arc<Context>);

impl Handler for Service {
    fn request(&self, _: PeerReplica, _: u8, body: Bytes) -> BoxFuture<'static, Bytes> {
        let context = Arc::clone(&self.0);
        let serving = async move { Ok(serve(&context, decode(&body)?).await) };
        let serving = self.0.tasks.adopt("serve a host", serving.boxed());
        let reply = async { serving.await? };
        Box::pin(
            reply.map(|reply: Result<Bytes>| {
                reply.unwrap_or_else(|error| encode(&Err::<(), _>(error)))
            }),
        )
    }

    fn stream(
        &self,
        _: PeerReplica,
        _: u8,
        first: Bytes,
        frames: FrameReader,
        replies: FrameWriter,
    ) -> BoxFuture<'static, ()> {
        let context = Arc::clone(&self.0);
        let serving =
            async move { sleep::follow(&context, decode(&first).ok()?, frames, replies).await };
        Box::pin(self.0.tasks.adopt("sleep", serving).map(drop))
    }
}

async fn serve(context: &Arc<Context>, request: Request) -> Bytes {
    match request {
        Request::Report => encode(&Result::<_>::Ok(context.report())),
        Request::Refresh => encode(&refresh(context).await),
        Request::Wake(key, purpose) => encode(&waking::wake_for_peer(context, key, purpose).await),
        Request::Evict(key, idle_min) => {
            if let Some(replica) = context.replicas.get(key) {
                sleep::lead(context, &replica, Reason::Evicted(idle_min)).await;
            }
            encode(&Result::<_>::Ok(()))
        }
        Request::Discard(key) => encode(&catalog_group::discard(context, key).await),
        Request::Prepare(key) => encode(&moves::prepare(context, key).await),
        Request::Found(plan) => encode(&founding::found(context, plan).boxed().await),
        Request::FoundCatalog { is_recovery } => {
            encode(&catalog_group::found(context, is_recovery).boxed().await)
        }
        Request::Move(uuid) => encode(&moves::complete(context, uuid).boxed().await),
        Request::Flush(key) => encode(&moves::flush(context, key).await),
        Request::Inspect(key) => encode(&survivors::inspect(context, key).await),
        Request::Statistics(scope, action) => encode(&top::local(context, scope, action).await),
        Request::Archive(key) => encode(&founding::archive_here(context, key).await),
    }
}

/// Serves [`Request::Refresh`].
pub(crate) async fn refresh(context: &Arc<Context>) -> Result<()> {
    if context.store.attached().is_none() && !context.catalog.is_loaded() {
        return Ok(());
    }
    context.store.refresh().await?;
    supervisor::enforce_catalog(context);
    Ok(())
}
