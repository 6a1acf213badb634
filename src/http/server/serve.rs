//! The listener: accepts connections up to a limit, and lets those under way finish when it is
//! told to stop. Beside it, users and certificates are read again when their files change.

use std::io;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures_util::future::BoxFuture;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout_at};

use crate::auth::origin::Origins;
use crate::handlers::queue::Queue;
use crate::server::body::UNIT_BYTES;
use crate::server::budget::{Budget, Patience};
use crate::server::connection::Connections;
use crate::server::options::HttpOptions;
use crate::server::state::Server;
use crate::telemetry::calls::Calls;
use crate::telemetry::history::{self, History};
use crate::telemetry::otlp::{Pushing, TracedCalls};
use node::blocking;
use node::{Counters, Node};

/// After a failed accept (usually: out of descriptors) the next attempt waits this long.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// So many connections may wait to be accepted, or as many as the system allows. All clients of a
/// busy node may come at once, and one that finds no room tries again only after seconds.
const UNACCEPTED_MAX: i32 = 4096;

/// How often the files of users and certificates are looked at.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);

/// Nothing was done yet with a body that is arriving, so others need not wait.
const BODY_PATIENCE: Patience = Patience {
    others: Duration::ZERO,
    own: Duration::from_secs(1),
};

/// A client that takes its answer does so more often than this, also a slow one: the system says
/// that there is room for more only when much of its buffer is sent.
const ANSWER_PATIENCE: Patience = Patience {
    others: Duration::from_secs(30),
    own: Duration::from_secs(30),
};

/// Serves the HTTP interface of a node until `stop` is ready, then lets the calls under way finish
/// within [`HttpOptions::stop_time_max`]. The others are told that the node stops.
///
/// # Errors
/// The listener has no address, which means that it is not bound.
pub fn serve(
    node: Node,
    listener: TcpListener,
    options: HttpOptions,
    stop: impl Future<Output = ()> + Send + 'static,
) -> BoxFuture<'static, io::Result<()>> {
    Box::pin(serve_until(node, listener, options, Box::pin(stop)))
}

async fn serve_until(
    node: Node,
    listener: TcpListener,
    options: HttpOptions,
    mut stop: BoxFuture<'static, ()>,
) -> io::Result<()> {
    let bound = listener.local_addr()?;
    // Asked for a second time, only this number changes.
    rustix::net::listen(&listener, UNACCEPTED_MAX)?;
    let hosts = options.allow_hosts.iter().map(String::as_str);
    let hosts = hosts.chain([node.http_addr()]);
    let allow_origin = options.allow_origin.as_deref();
    let server = Arc::new(Server {
        origins: Origins::new(hosts, allow_origin, bound.ip().is_loopback()),
        answers: Budget::new(
            options.response_bytes_max.saturating_mul(2),
            ANSWER_PATIENCE,
        ),
        bodies: Budget::new(
            options.body_bytes_total_max.next_multiple_of(UNIT_BYTES),
            BODY_PATIENCE,
        ),
        uploads: Budget::new(0, BODY_PATIENCE),
        bind_addr: bound.to_string(),
        started: SystemTime::now(),
        counters: Counters::default(),
        calls: Calls::default(),
        history: History::default(),
        queue: Queue::start(node.clone(), options.queue),
        traced: TracedCalls::of(&options),
        node,
        options,
    });
    let (stopping, watching) = watch::channel(None);
    let refreshing = tokio::spawn(refresh(Arc::clone(&server)));
    let remembering = tokio::spawn(remember(Arc::clone(&server)));
    let pushing = Pushing::start(&server);
    let serving = Connections::new(Arc::clone(&server));
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            () = &mut stop => break,
            Some(_) = connections.join_next(), if !connections.is_empty() => {}
            accepted = listener.accept() => {
                match accepted {
                    Ok((stream, client)) => {
                        let serving = Arc::clone(&serving);
                        connections.spawn(serving.serve(stream, client.ip(), watching.clone()));
                    }
                    Err(error) => {
                        tracing::warn!(%error, "an HTTP connection could not be accepted");
                        sleep(ACCEPT_PAUSE).await;
                    }
                }
            }
        }
    }
    refreshing.abort();
    remembering.abort();
    drop(listener);
    // First the calls, then their last answers, then what they have queued.
    let (begun, patience) = (Instant::now(), server.options.stop_time_max);
    stopping.send_replace(Some(begun + patience * 8 / 10));
    let finished = async { while connections.join_next().await.is_some() {} };
    if timeout_at(begun + patience * 9 / 10, finished)
        .await
        .is_err()
    {
        tracing::info!("HTTP calls still under way were cut off");
    }
    tokio::join!(server.queue.close(begun + patience), pushing.finish());
    Ok(())
}

/// Adds to the history that charts are made of.
async fn remember(server: Arc<Server>) {
    let mut ticks = interval(history::EVERY);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut before = None;
    loop {
        ticks.tick().await;
        let status = server.status().await;
        let applied = status.applied_index;
        if let Some(before) = before.replace(applied) {
            let writes = applied.saturating_sub(before);
            server.history.add(&status, writes);
        }
    }
}

/// Reads users and certificates again when their files change.
async fn refresh(server: Arc<Server>) {
    if server.options.users.is_none() && server.options.tls.is_none() {
        return;
    }
    loop {
        sleep(REFRESH_INTERVAL).await;
        let server = Arc::clone(&server);
        blocking(move || {
            if let Some(users) = &server.options.users {
                users.refresh();
            }
            if let Some(tls) = &server.options.tls {
                tls.refresh();
            }
        })
        .await;
    }
}
