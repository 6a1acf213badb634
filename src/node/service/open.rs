//! Opening a node.

use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};

use super::backup::BACKUPS_MAX;
use super::backup_flags::BackupFlag;
use super::footprint::Footprints;
use super::handler::{Peers, Shared};
use super::read_index::Questions;
use super::relay::Relay;
use super::running::{Inner, Node, Shell};
use super::tasks;
use crate::api::blocking::blocking;
use crate::api::caller::Doorkeeper;
use crate::api::counters::{Counters, NodeCounter};
use crate::api::error::Error;
use crate::api::health::Health;
use crate::api::options::NodeOptions;
use crate::api::under_way::CallsUnderWay;
use crate::api::write_key::WriteKeys;
use crate::cluster::Cluster;
use crate::cluster::add_member::MemberChanges;
use crate::cluster::join::attend;
use crate::cluster::join_gate::JoinGate;
use crate::cluster::leader_contact::Contact;
use crate::cluster::listen::listen;
use crate::cluster::membership::{Membership, Settled};
use crate::cluster::progress::MembersProgress;
use crate::cluster::quorum_room::QuorumRoom;
use crate::cluster::raft_config::raft_config;
use crate::cluster::recover_cluster::refound;
use crate::cluster::rounds::Confirmations;
use crate::cluster::scrutiny::Scrutiny;
use crate::cluster::search::Search;
use crate::peers::addresses::Addresses;
use crate::peers::append_feed::Awaited;
use crate::peers::image_receiver::ImageReceiver;
use crate::peers::image_sender::ImageSender;
use crate::peers::network::Judge;
use crate::peers::network::Network;
use crate::peers::quorum::Quorum;
use crate::store::Raft;
use crate::store::apply::StateMachine;
use crate::store::data_dir::take_data_dir;
use crate::store::disk_space::{Room, Waits};
use crate::store::flight::Flights;
use crate::store::frontier::Frontier;
use crate::store::gate::{Desk, Origin};
use crate::store::hash_chain::HashChain;
use crate::store::identity::{Identity, random_u64};
use crate::store::memory;
use crate::store::outlets::Recorded;
use crate::store::outlets::{Outlets, Watches};
use crate::store::owner::{Owner, OwnerContext};
use crate::store::proposer::Proposer;
use crate::store::rebuild;
use crate::store::receipts::Receipts;
use crate::store::recovery::{Recovered, reconcile, recover};
use crate::store::repair::Repairs;
use crate::store::stages::Stages;
use crate::store::write::Leadership;
use crate::store::write::WriteQueue;
use pages::{DatabaseOptions, StartLock, assert_version, limit_heap};
use raft::log::Log;
use sql::{Limits, ReadersOptions, STACK_BYTES, WriterOptions, keep_temporary_files_in};
use transport::BoxFuture;
use transport::Endpoint;
use wal::ClusterId;

/// What the parts of a node that start at different times share.
struct Assembly {
    options: NodeOptions,
    doorkeeper: Arc<Doorkeeper>,
    membership: Arc<Membership>,
    health: Arc<Health>,
    counters: Arc<Counters<NodeCounter>>,
    endpoint: Endpoint,
    room: Arc<Room>,
    raft: Arc<OnceLock<Raft>>,
    handler_node: Arc<OnceLock<Weak<Inner>>>,
    cluster: Arc<OnceLock<Weak<Cluster>>>,
    images: Arc<ImageReceiver>,
    member_changes: Arc<MemberChanges>,
    addresses: Arc<Addresses>,
    hash_chain: Arc<HashChain>,
    scrutiny: Arc<Scrutiny>,
    awaited: Awaited,
    under_way: Arc<CallsUnderWay>,
    quorum: Quorum,
    raft_id: u64,
}

impl Node {
    /// Opens the data directory and starts the node. A node that looks for a cluster is returned
    /// before it has found one; until then it refuses requests as not ready.
    ///
    /// # Errors
    ///
    /// [`Error`]: what is wrong with the options or the directory, and what to do.
    pub fn open(options: NodeOptions) -> BoxFuture<'static, Result<Self, Error>> {
        Box::pin(async move {
            assert_version()?;
            take_data_dir(&options)?;
            keep_temporary_files_in(&options.data_dir);
            let mut options = options;
            rebuild::resume(&mut options)?;
            match Self::open_once(options.clone()).await {
                // An operator who founds the cluster anew counts on what this node has.
                Err(damage) if rebuild::is_damage(&damage) && options.recovery.is_none() => {
                    rebuild::begin(&mut options, &damage)?;
                    Self::open_once(options).await
                }
                opened => opened,
            }
        })
    }

    async fn open_once(options: NodeOptions) -> Result<Self, Error> {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(RAFT_THREADS)
            .thread_name("raft")
            .thread_stack_size(STACK_BYTES)
            .enable_all()
            .build()
            .map_err(Error::io("start the Raft runtime"))?;
        let shell = runtime.spawn(start(options)).await;
        match shell
            .map_err(|error| Error::Raft(error.to_string()))
            .flatten()
        {
            Ok(shell) => {
                *shell.runtime.lock() = Some(runtime);
                Ok(Self { shell })
            }
            Err(error) => {
                // Dropping it here would wait for its threads on one of ours. The next attempt
                // needs its port.
                blocking(|| runtime.shutdown_timeout(TASKS_END)).await;
                Err(error)
            }
        }
    }
}

/// Runs on the Raft runtime, so that everything it spawns does.
async fn start(options: NodeOptions) -> Result<Arc<Shell>, Error> {
    let name = options.name.as_deref();
    let identity =
        Identity::load_or_create(&options.data_dir, name, options.advertised_raft_addr())?;
    let identity = refound(&options, identity).await?;
    let member = identity.member(&options);
    let endpoint = listen(&options, &identity)?;
    let (raft, health) = (Arc::new(OnceLock::new()), Arc::new(Health::default()));
    let counters = Arc::<Counters<NodeCounter>>::default();
    let (assigned, raft_id) = (identity.cluster, identity.raft_id);
    let membership = Membership::new(
        options.data_dir.clone(),
        identity,
        member,
        Search::of(&options),
        Arc::clone(&raft),
        Arc::clone(&health),
    );
    let (handler_node, cluster) = (Arc::new(OnceLock::new()), Arc::default());
    let addresses = Addresses::new(&raft);
    let hash_chain = HashChain::new(&options.data_dir, &health, &raft);
    let scrutiny = Scrutiny::new(raft_id, &raft, &cluster);
    let quorum = Quorum::default();
    let member_changes = MemberChanges::new(&raft, &quorum, &endpoint, raft_id, &counters);
    let doorkeeper = Arc::new(Doorkeeper::new(options.authority.clone()));
    let images = ImageReceiver::new(options.data_dir.clone(), Arc::clone(&counters));
    let images = Arc::new(images);
    endpoint.serve(Arc::new(Shared(Arc::new(Peers {
        gate: JoinGate::new(Arc::clone(&doorkeeper)),
        membership: Arc::clone(&membership),
        member_changes: Arc::clone(&member_changes),
        addresses: Arc::clone(&addresses),
        hash_chain: Arc::clone(&hash_chain),
        scrutiny: Arc::clone(&scrutiny),
        raft: Arc::clone(&raft),
        counters: Arc::clone(&counters),
        images: Arc::clone(&images),
        node: Arc::clone(&handler_node),
    }))));
    let assembly = Assembly {
        room: Arc::new(Room::new(&options)),
        options,
        doorkeeper,
        membership,
        health,
        counters,
        endpoint,
        raft,
        handler_node,
        cluster,
        images,
        member_changes,
        addresses,
        hash_chain,
        scrutiny,
        awaited: Awaited::default(),
        under_way: Arc::default(),
        quorum,
        raft_id,
    };
    let shell = assembly.shell();
    assembly.launch(&shell, assigned).await?;
    Ok(shell)
}

impl Assembly {
    /// What there is of the node before it has found its cluster.
    fn shell(&self) -> Arc<Shell> {
        Arc::new(Shell {
            options: self.options.clone(),
            doorkeeper: Arc::clone(&self.doorkeeper),
            membership: Arc::clone(&self.membership),
            health: Arc::clone(&self.health),
            counters: Arc::clone(&self.counters),
            endpoint: self.endpoint.clone(),
            room: Arc::clone(&self.room),
            under_way: Arc::clone(&self.under_way),
            inner: OnceLock::new(),
            runtime: Mutex::new(None),
        })
    }

    /// Runs at once, or in the background if a cluster must be found first, or room on the disk.
    async fn launch(self, shell: &Arc<Shell>, assigned: Option<ClusterId>) -> Result<(), Error> {
        let recovered = match assigned {
            Some(cluster) => Some(self.recover(cluster).await),
            None => None,
        };
        let waits = matches!(&recovered, Some(Err(error)) if error.is_for_room());
        let me = &self.membership.member.raft_addr;
        if !waits && (self.membership.search.is_alone(me) || assigned.is_some()) {
            let ran = match recovered.transpose() {
                Ok(recovered) => self.run(shell, recovered).await,
                Err(error) => Err(error),
            };
            if ran.is_err() {
                // Another attempt may follow, and needs the port.
                shell.endpoint.close().await;
            }
            return ran;
        }
        let shell = Arc::clone(shell);
        tokio::spawn(async move {
            let recovered = match assigned {
                Some(cluster) => self.recover_with_room(cluster).await.map(Some),
                None => Ok(None),
            };
            let ran = match recovered {
                Ok(recovered) => self.run(&shell, recovered).await,
                Err(error) => Err(error),
            };
            if let Err(error) = ran {
                shell.health.fail(error.to_string());
            }
        });
        Ok(())
    }

    /// Finds the cluster, recovers unless that is done, and starts Raft.
    async fn run(self, shell: &Arc<Shell>, recovered: Option<Recovered>) -> Result<(), Error> {
        let pristine = recovered
            .as_ref()
            .is_none_or(|recovered| recovered.log.last().is_none());
        let (cluster, settled) = self.membership.settle(&self.endpoint, pristine).await?;
        let recovered = match recovered {
            Some(recovered) => recovered,
            None => self.recover(cluster).await?,
        };
        self.endpoint.assign(cluster)?;
        let inner = self.assemble(cluster, recovered).await?;
        if let Settled::Initialise(members) = settled {
            tracing::info!(%cluster, members = members.len(), "starting a new cluster");
            let initialised = inner.cluster.raft.initialize(members).await;
            initialised.map_err(|error| Error::Raft(error.to_string()))?;
        } else if !self.options.join.is_empty() {
            let endpoint = self.endpoint.clone();
            tokio::spawn(Arc::clone(&self.membership).check_targets(endpoint));
        }
        tokio::spawn(attend(Arc::clone(&inner.cluster)));
        if shell.inner.set(inner).is_err() {
            unreachable!("a node is assembled once");
        }
        Ok(())
    }

    /// Tries again and again while the disk is full. Nothing is lost by that: it is what the next
    /// start of the process would do.
    async fn recover_with_room(&self, cluster: ClusterId) -> Result<Recovered, Error> {
        loop {
            self.room.wait_to_start().await;
            match self.recover(cluster).await {
                Err(error) if error.is_for_room() => {}
                recovered => {
                    self.room.note_waiting(Waits::Start, None);
                    return recovered;
                }
            }
        }
    }

    async fn recover(&self, cluster: ClusterId) -> Result<Recovered, Error> {
        self.room.check_start()?;
        let (mut options, raft_id) = (self.options.clone(), self.raft_id);
        // That is done.
        options.recovery = None;
        blocking(move || recover(&options, cluster, raft_id)).await
    }

    async fn assemble(&self, cluster: ClusterId, from: Recovered) -> Result<Arc<Inner>, Error> {
        if let (Some(data), Some(hashes)) = (from.fence.last_data, &from.hashes) {
            self.hash_chain.note(data, hashes.sum());
        }
        let flights = Arc::new(Flights::default());
        let stages = Arc::new(Stages::new(self.options.traces));
        let clock = Arc::clone(from.receipts.clock());
        let frontier = Frontier::new(from.fence, from.membership.clone(), clock);
        let frontier = Arc::new(frontier);
        let runtime = tokio::runtime::Handle::current();
        let proposer = Proposer::new(runtime, Arc::clone(&flights), Arc::clone(&stages));
        let origin = Origin {
            cluster,
            node: self.raft_id,
            epoch: random_u64()?,
        };
        let desk = self.desk(origin, &frontier, &proposer, &stages);
        let freezes = Arc::clone(&desk.freezes);
        let (log, receipts) = (from.log.clone(), Arc::clone(&from.receipts));
        let was_closed = from.was_closed;
        let repairs = self.repairs(&frontier, &log);
        reconcile(log.clone(), from.fence.last_applied).await?;
        let gate = Arc::clone(&desk);
        let (owner, watches) = self.start_owner(desk, from, Arc::clone(&repairs)).await?;
        let machine = self.machine(&gate, &owner, &log, &receipts, &watches, &repairs);
        let raft = self.start_raft(&owner, log.clone(), machine).await?;
        proposer.connect(raft.clone());
        let cluster = self.join_parts(raft, log, &gate, watches, repairs);
        let leadership = Arc::clone(&cluster) as Arc<dyn Leadership>;
        let election_max = self.options.election_max();
        let inner = Arc::new(Inner {
            writes: WriteQueue::new(&owner, leadership, election_max, &receipts, &stages),
            cluster,
            doorkeeper: Arc::clone(&self.doorkeeper),
            owner,
            stages,
            under_way: Arc::clone(&self.under_way),
            keys: WriteKeys::new(random_u64()?, random_u64()?),
            receipts,
            questions: Questions::of(Arc::clone(&self.handler_node)),
            relay: Relay::default(),
            awaited: self.awaited.clone(),
            backup_flags: BackupFlag::load(&self.options.data_dir),
            footprints: Footprints::default(),
            facts: OnceLock::new(),
            freezes,
            images: Arc::clone(&self.images),
            backups: Arc::new(Semaphore::new(BACKUPS_MAX)),
            loads: Arc::new(Semaphore::new(1)),
            awaits_restore: AtomicBool::new(self.options.awaits_restore),
            leader_restore: Default::default(),
        });
        drop(self.handler_node.set(Arc::downgrade(&inner)));
        tokio::spawn(Arc::clone(&self.member_changes).finish_changes());
        tasks::start(&inner, origin, was_closed);
        Ok(inner)
    }

    fn join_parts(
        &self,
        raft: Raft,
        log: Log,
        desk: &Desk,
        watches: Watches,
        repairs: Arc<Repairs>,
    ) -> Arc<Cluster> {
        let cluster = Arc::new(Cluster {
            options: self.options.clone(),
            membership: Arc::clone(&self.membership),
            health: Arc::clone(&self.health),
            endpoint: self.endpoint.clone(),
            raft,
            log,
            flights: Arc::clone(&desk.flights),
            frontier: Arc::clone(&desk.frontier),
            counters: Arc::clone(&self.counters),
            confirmations: self.confirmations(),
            led: watch::Sender::default(),
            quorum: self.quorum.clone(),
            watches,
            member_changes: Arc::clone(&self.member_changes),
            addresses: Arc::clone(&self.addresses),
            contact: Contact::default(),
            room: Arc::clone(&self.room),
            progress: MembersProgress::default(),
            handed_over_term: AtomicU64::new(0),
            archive: self.options.is_archived.then(Mutex::default),
            repairs,
            transfers: Arc::clone(&self.images.transfers),
            is_closing: AtomicBool::new(false),
        });
        drop(self.cluster.set(Arc::downgrade(&cluster)));
        cluster
    }

    fn desk(
        &self,
        origin: Origin,
        frontier: &Arc<Frontier>,
        proposer: &Arc<Proposer>,
        stages: &Arc<Stages>,
    ) -> Arc<Desk> {
        let quorum_room = QuorumRoom {
            runtime: tokio::runtime::Handle::current(),
            node: Arc::clone(&self.cluster),
        };
        Desk::new(
            origin,
            Arc::clone(frontier),
            Arc::clone(proposer),
            Arc::clone(stages),
            Arc::clone(&self.hash_chain),
            Box::new(move |need| quorum_room.refusal(need)),
            self.options.entry_bytes_max,
        )
    }

    fn machine(
        &self,
        desk: &Desk,
        owner: &Arc<Owner>,
        log: &Log,
        receipts: &Arc<Receipts>,
        watches: &Watches,
        repairs: &Arc<Repairs>,
    ) -> StateMachine {
        StateMachine {
            owner: Arc::clone(owner),
            flights: Arc::clone(&desk.flights),
            frontier: Arc::clone(&desk.frontier),
            log: log.clone(),
            health: Arc::clone(&self.health),
            origin: desk.origin,
            hash_chain: Arc::clone(&self.hash_chain),
            receipts: Arc::clone(receipts),
            stages: Arc::clone(&desk.stages),
            room: Arc::clone(&self.room),
            recorded: watches.recorded.clone(),
            dir: self.options.data_dir.clone(),
            repairs: Arc::clone(repairs),
            spool_bytes_max: self.options.spool_bytes_max,
            parts: None,
            counters: Arc::clone(&self.counters),
            taken_in: self.membership.taken_in(),
            found: log.last(),
        }
    }

    fn confirmations(&self) -> Confirmations {
        Confirmations::of(
            Arc::clone(&self.raft),
            self.quorum.clone(),
            self.options.election_max() * 2,
            Arc::clone(&self.counters),
        )
    }

    fn repairs(&self, frontier: &Arc<Frontier>, log: &Log) -> Arc<Repairs> {
        Repairs::new(
            self.endpoint.clone(),
            self.raft_id,
            Arc::clone(&self.raft),
            Arc::clone(frontier),
            log.clone(),
        )
    }

    async fn start_owner(
        &self,
        desk: Arc<Desk>,
        from: Recovered,
        repairs: Arc<Repairs>,
    ) -> Result<(Arc<Owner>, Watches), Error> {
        let options = &self.options;
        let recorded = from.recorded.map(|applied| Recorded {
            applied,
            membership: from.membership,
        });
        let (outlets, watches) = Outlets::new(recorded);
        let limits = Limits {
            result_bytes_max: options.result_bytes_max,
            ..Limits::default()
        };
        limit_heap(match options.heap_bytes_max {
            0 => memory::bytes().map_or(0, |bytes| bytes / 2),
            bytes => bytes,
        });
        let foreign_keys = &from.receipts.foreign_keys().enforced;
        let context = OwnerContext {
            database: DatabaseOptions {
                spool_bytes_max: usize::try_from(options.spool_bytes_max).unwrap_or(usize::MAX),
                transaction_bytes_max: options.transaction_bytes_max,
            },
            writer: WriterOptions {
                foreign_keys: Arc::clone(foreign_keys),
                limits,
                extensions: options.extensions.clone(),
                ..WriterOptions::default()
            },
            readers: ReadersOptions {
                foreign_keys: Arc::clone(foreign_keys),
                threads: options.readers,
                path: options.data_dir.join(StartLock::FILE_NAME),
                queue_max: READS_WAITING_MAX,
                limits,
                extensions: options.extensions.clone(),
            },
            desk,
            log: from.log,
            receipts: from.receipts,
            health: Arc::clone(&self.health),
            room: Arc::clone(&self.room),
            counters: Arc::clone(&self.counters),
            checkpoint_wal_bytes: options.checkpoint_wal_bytes,
            checkpoint_entries: options.checkpoint_entries,
            dir: options.data_dir.clone(),
            snapshot_wal_bytes_max: options.snapshot_wal_bytes_max,
            checkpoint_interval: options.checkpoint_interval,
            outlets,
            repairs,
            open_wait: options.open_wait,
        };
        let (lock, hashes, damaged) = (from.lock, from.hashes, from.damaged);
        let owner = blocking(move || Owner::start(context, lock, hashes, damaged)).await?;
        Ok((owner, watches))
    }

    async fn start_raft(
        &self,
        owner: &Arc<Owner>,
        log: Log,
        machine: StateMachine,
    ) -> Result<Raft, Error> {
        let network = Network {
            endpoint: self.endpoint.clone(),
            addresses: Arc::clone(&self.addresses),
            hash_chain: Arc::clone(&self.hash_chain),
            scrutiny: Arc::clone(&self.scrutiny) as Arc<dyn Judge>,
            images: ImageSender {
                owner: Arc::clone(owner),
                receipts: Arc::clone(&machine.receipts),
                transfers: Arc::clone(&self.images.transfers),
                counters: Arc::clone(&self.counters),
            },
            stall: self.options.election_max() * 2,
            awaited: self.awaited.clone(),
            quorum: self.quorum.clone(),
        };
        let config = Arc::new(raft_config(&self.options)?);
        let raft = Raft::new(self.raft_id, config, network, log, machine).await;
        let raft = raft.map_err(|error| Error::Raft(error.to_string()))?;
        // Before it has answered once its metrics say nothing, and peers are judged by them.
        let answered = raft.with_raft_state(|_| ()).await;
        answered.map_err(|error| Error::Raft(error.to_string()))?;
        if self.raft.set(raft.clone()).is_err() {
            unreachable!("Raft is started once");
        }
        Ok(raft)
    }
}

const RAFT_THREADS: usize = 2;
/// Tasks end at their next await; only work on files can take longer, and is waited for no longer.
const TASKS_END: Duration = Duration::from_secs(2);
/// Beyond this, clients are told to come back.
const READS_WAITING_MAX: usize = 16 << 10;
