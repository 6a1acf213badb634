//! Loads: data that replaces the database, or a long SQL text, received by any node.
//!
//! The node that receives it keeps it in a file. If another node leads, the file is sent there, on
//! a stream of its own; the leader keeps it in a file too, and only then looks at it. A SQLite file
//! is checked in isolation; what is found fit goes through the writing connection as one
//! transaction, and from there in parts through the log like any large one.
//!
//! | Where it ends | What happened |
//! |---|---|
//! | on the way to the leader | nothing; it is sent again until the time is up |
//! | refused by the check | nothing, anywhere |
//! | after that | as with any write: committed, certainly not, or unknown |

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use openraft::async_runtime::WatchReceiver as _;
use tokio::sync::OwnedSemaphorePermit;

use super::preparation::{Preparation, alone};
use super::routing::{KeyOnTheWay, Route, Vacancy};
use super::running::{Inner, Node};
use crate::api::NotLed;
use crate::api::blocking::blocking;
use crate::api::caller::Credentials;
use crate::api::write_key::WriteKey;
use crate::api::{LoadOptions, Refusal, Served};
use crate::peers::leader_call::{Done, LeaderAnswer, LeaderCall, Work};
use crate::peers::wire::{self, kind};
use crate::store::disk_space::reserve;
use crate::store::owner::LoadKind;
use crate::store::receipts::Past;
use crate::store::scratch::free_bytes;
use crate::store::upload::{Content, Upload, failed};
use crate::store::write::served;
use raft::LeaderId;
use sql::{Answer, Reply, Shape, Value};
use transport::BoxFuture;
use transport::{FrameReader, FrameWriter, Priority};

impl Node {
    /// Begins to receive data to be loaded.
    ///
    /// # Errors
    ///
    /// `Busy` if the disk has no room, `Failed`, and those of a node that does not serve.
    pub async fn upload(&self) -> Result<Upload, Refusal> {
        Upload::begin(&self.inner()?.cluster.options).await
    }

    /// How many bytes data to be loaded may take of the disk now, all of it together. It is a
    /// little less than what a single one gets, so that there is some for whoever comes next.
    ///
    /// # Errors
    ///
    /// `Busy` if the disk cannot be looked at, and those of a node that does not serve.
    pub async fn upload_room(&self) -> Result<usize, Refusal> {
        let options = &self.inner()?.cluster.options;
        let (dir, reserve) = (options.data_dir.clone(), reserve(options));
        blocking(move || {
            let free = free_bytes(&dir).map_err(Refusal::Busy)?;
            let room = free.saturating_sub(reserve + reserve / 4);
            Ok(usize::try_from(room).unwrap_or(usize::MAX))
        })
        .await
    }
}

impl Node {
    /// Loads what was received. A load takes the time that its size needs on top of `timeout`.
    ///
    /// # Errors
    ///
    /// See [`Refusal`]; only after `Unknown` it may have been loaded.
    pub fn load(
        &self,
        upload: Upload,
        options: LoadOptions,
        key: Option<WriteKey>,
        timeout: Duration,
        caller: Option<Credentials>,
    ) -> BoxFuture<'_, Result<Served, Refusal>> {
        Box::pin(async move {
            let content = upload.content()?;
            if content == Content::Nothing {
                if options.replace == Some(true) || !options.tables.is_empty() {
                    return Err(Refusal::Unfit("the request body is empty".to_owned()));
                }
                let inner = self.inner()?;
                return Ok(served(
                    Reply::default(),
                    None,
                    &inner.cluster.options.http_adv_addr,
                ));
            }
            let upload = &Arc::new(upload);
            let (caller, options) = (&caller, &options);
            let deadline = Instant::now() + timeout;
            let vacancy = if key.is_some() {
                Vacancy::Wait
            } else {
                Vacancy::Refuse
            };
            let key = &KeyOnTheWay::new(key);
            self.at_leader(deadline, vacancy, key, |inner, route, _| async move {
                match route {
                    Route::Here => inner.lead_load(upload, options, key.known(), timeout).await,
                    Route::There { node, addr } => {
                        let (bytes, key) = (upload.bytes(), Some(key.drawn(&inner.keys)));
                        let work = forwarded(content, bytes, options.clone(), key);
                        let call = LeaderCall::new(work, timeout, caller.clone());
                        let served = inner
                            .send_load(node, &addr, upload, &call)
                            .await?
                            .served()?;
                        Ok(Served {
                            served_by: addr,
                            ..served
                        })
                    }
                }
            })
            .await
        })
    }

    /// Whether this node leads a cluster of which it is the only member.
    ///
    /// # Errors
    ///
    /// The text that says what it is not.
    pub fn leads_alone(&self) -> Result<(), String> {
        let inner = self.inner().map_err(|refusal| refusal.to_string())?;
        if inner.cluster.leading().is_none() {
            return Err("not leader".to_owned());
        }
        let metrics = inner.cluster.raft.metrics();
        let metrics = metrics.borrow_watched();
        let members = metrics.membership_config.membership().nodes().count();
        if members > 1 {
            return Err("not single-node".to_owned());
        }
        Ok(())
    }
}

impl Inner {
    /// A load on the node that leads.
    async fn lead_load(
        self: &Arc<Self>,
        upload: &Arc<Upload>,
        options: &LoadOptions,
        key: Option<WriteKey>,
        timeout: Duration,
    ) -> Result<Served, NotLed> {
        let turn = self.turn_to_load(key)?;
        self.load_in(turn, upload, options, key, timeout).await
    }

    /// The leadership under which a load is committed or not at all, and the one place for it.
    pub(super) fn turn_to_load(
        &self,
        key: Option<WriteKey>,
    ) -> Result<(LeaderId, OwnedSemaphorePermit), NotLed> {
        let Some(leader) = self.cluster.leading() else {
            return Err(None);
        };
        if let Some(Past::Refused(refusal)) = key.map(|key| self.receipts.past(key)) {
            return Err(Some(refusal));
        }
        let place = Arc::clone(&self.loads).try_acquire_owned();
        let Ok(place) = place else {
            let why = "another load is under way; send this one again later".to_owned();
            return Err(Some(Refusal::Busy(why)));
        };
        Ok((leader, place))
    }

    /// A load whose turn it is.
    pub(super) async fn load_in(
        self: &Arc<Self>,
        (leader, _place): (LeaderId, OwnedSemaphorePermit),
        upload: &Arc<Upload>,
        options: &LoadOptions,
        key: Option<WriteKey>,
        timeout: Duration,
    ) -> Result<Served, NotLed> {
        self.restore_foreign_keys().await?;
        let patience = timeout + time_for(upload.bytes());
        let preparation = Preparation {
            upload: Arc::clone(upload),
            options: options.clone(),
            foreign_keys: self.receipts.foreign_keys().is_on(),
            is_empty: self.is_empty(Instant::now() + timeout).await,
            page_bytes: self.cluster.watches.extent.borrow().page_size,
            bytes_max: self.cluster.options.transaction_bytes_max,
            reserve_bytes: reserve(&self.cluster.options),
            extensions: self.cluster.options.extensions.clone(),
            time_max: patience,
        };
        let (load, remarks) = blocking(move || preparation.run()).await.map_err(Some)?;
        let is_database = matches!(load.kind, LoadKind::Database { .. });
        let written = self.writes.write_alone(leader, load, key, patience);
        let (mut reply, raft_index) = written.await?;
        if reply.error.is_none() {
            reply.add_remarks(remarks);
        }
        match reply.error {
            Some(why) if is_database => Err(Some(Refusal::Failed(why))),
            _ => Ok(served(
                reply,
                raft_index,
                &self.cluster.options.http_adv_addr,
            )),
        }
    }

    /// Sends a load to the leader. As long as the end of the stream is not sent, nothing of it was
    /// looked at there.
    async fn send_load(
        &self,
        node: u64,
        addr: &str,
        upload: &Arc<Upload>,
        call: &LeaderCall,
    ) -> LeaderAnswer {
        let peer = self.cluster.endpoint.peer(addr, Some(node));
        let first = Bytes::from(wire::encode(call));
        let opened = peer.open_stream(kind::LOAD, Priority::Bulk, first).await;
        let Ok((writer, mut replies)) = opened else {
            return Err(None);
        };
        let is_sent = send(writer, upload).await.map_err(|what| {
            tracing::debug!(what, "a load did not reach the leader");
        });
        let patience = match is_sent {
            Ok(()) => call.timeout() + time_for(upload.bytes()) * 2 + ANSWER,
            // The leader may have refused it before its end, and says why.
            Err(()) => ANSWER,
        };
        let reply = tokio::time::timeout(patience, replies.next()).await;
        let reply = match (reply, is_sent) {
            (Ok(Ok(Some(reply))), _) => reply,
            (_, Err(())) => return Err(None),
            (Ok(Err(error)), Ok(())) => {
                let why = format!("the leader did not answer: {error}");
                return Err(Some(Refusal::Unknown(why)));
            }
            (_, Ok(())) => {
                let why = "the leader did not answer".to_owned();
                return Err(Some(Refusal::Unknown(why)));
            }
        };
        wire::decode(&reply).unwrap_or_else(|what| Err(Some(Refusal::Unknown(what))))
    }

    /// Serves a load that another node received. An error is a stream that broke off: nobody waits
    /// for an answer.
    pub(crate) async fn receive_load(
        self: Arc<Self>,
        call: LeaderCall,
        frames: FrameReader,
    ) -> Result<LeaderAnswer, String> {
        let timeout = call.timeout();
        if let Err(refused) = self.admit(&call).await {
            return Ok(Err(refused));
        }
        let (bytes, options, key) = match call.work {
            Work::Load { bytes, tables, key } => {
                let replace = None;
                (bytes, LoadOptions { tables, replace }, key)
            }
            Work::LoadWith {
                bytes,
                options,
                key,
            } => (bytes, options, key),
            _ => return Err("a stream of data for something else than a load".to_owned()),
        };
        if self.cluster.leading().is_none() {
            return Ok(Err(None));
        }
        let upload = match self.receive(frames, bytes).await? {
            Ok(upload) => Arc::new(upload),
            Err(refusal) => return Ok(Err(Some(refusal))),
        };
        let served = self.lead_load(&upload, &options, key, timeout).await;
        Ok(served.map(Done::Served))
    }

    /// Whether the database has nothing in it that a client has made.
    async fn is_empty(&self, deadline: Instant) -> bool {
        let count = "SELECT count(*) FROM sqlite_schema WHERE name NOT GLOB 'sqlite_*'";
        let counted = self
            .read(alone(count.to_owned(), Shape::Query), deadline)
            .await;
        let answer = counted.ok().and_then(|mut reply| reply.outcomes.pop());
        matches!(answer.map(|outcome| outcome.answer), Some(Answer::Rows(rows))
            if rows.values == [[Value::Integer(0)]])
    }

    async fn receive(
        &self,
        mut frames: FrameReader,
        bytes: u64,
    ) -> Result<Result<Upload, Refusal>, String> {
        let mut upload = match Upload::begin(&self.cluster.options).await {
            Ok(upload) => upload,
            Err(refusal) => return Ok(Err(refusal)),
        };
        loop {
            let frame = tokio::time::timeout(STALL, frames.next()).await;
            let frame = frame.map_err(|_| format!("nothing arrived for {STALL:?}"))?;
            let Some(frame) = frame.map_err(|error| error.to_string())? else {
                break;
            };
            upload = match upload.push(&frame).await {
                Ok(upload) => upload,
                Err(refusal) => return Ok(Err(refusal)),
            };
        }
        let finished = upload.finish().await;
        if let Ok(upload) = &finished
            && upload.bytes() != bytes
        {
            return Err(format!("{} bytes instead of {bytes}", upload.bytes()));
        }
        Ok(finished)
    }
}

/// The message that forwards a load: the one that older leaders know, if that means the same.
fn forwarded(content: Content, bytes: u64, options: LoadOptions, key: Option<WriteKey>) -> Work {
    let default = content == Content::Database || !options.tables.is_empty();
    if options.replace.is_some_and(|replace| replace != default) {
        return Work::LoadWith {
            bytes,
            options,
            key,
        };
    }
    let tables = options.tables;
    Work::Load { bytes, tables, key }
}

/// Sends all of it and the end of the stream.
async fn send(mut writer: FrameWriter, upload: &Arc<Upload>) -> Result<(), String> {
    let mut sent = 0;
    while sent < upload.bytes() {
        let source = Arc::clone(upload);
        let run = blocking(move || source.run(sent).map_err(|error| failed(&error))).await;
        let run = Bytes::from(run.map_err(|refusal| refusal.to_string())?);
        if run.is_empty() {
            return Err("the file has become shorter".to_owned());
        }
        sent += run.len() as u64;
        let sending = tokio::time::timeout(STALL, writer.send(&[], &[run])).await;
        sending
            .map_err(|_| format!("nothing was taken for {STALL:?}"))?
            .map_err(|error| error.to_string())?;
    }
    writer.finish();
    Ok(())
}

/// What so many bytes need in addition: SQL with short rows may load at only 512 KiB a second.
fn time_for(bytes: u64) -> Duration {
    Duration::from_secs(1 + bytes / (512 << 10))
}

/// Nothing moves for so long: the transfer is given up.
const STALL: Duration = Duration::from_secs(10);
const ANSWER: Duration = Duration::from_secs(1);
