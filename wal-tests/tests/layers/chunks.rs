//! Atomicity of large transactions that are replicated in several chunks.
//!
//! A node that starts from its log must apply either the whole transaction or none of it, even if
//! chunks are missing or other entries lie between them.
//!
//! A real node writes one such transaction. The tests then build data directories from its log in
//! which the log ends after each chunk, is known to be committed up to each chunk, or has other
//! entries between the chunks. The `process` tests cover killing nodes of a whole cluster.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use openraft::EntryPayload;
use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::type_config::TypeConfigExt;
use tokio::runtime::Runtime;
use wal_tests::scratch;
use wallaby_host::{Host, HostConfig};
use wallaby_pages::CheckpointRecord;
use wallaby_raft_log::codec::decode_membership;
use wallaby_raft_log::log::{Log, LogIdentity, LogOptions, RealFiles};
use wallaby_raft_log::{
    Entry, LeaderId, LogId, Member, Membership, Payload, TypeConfig, Vote, position_of,
};
use wallaby_runtime::requests::{Level, SqlRequest};
use wallaby_sql::{Program, RequestKind, RqliteProgram, Statement, StatementResult, Value};
use wallaby_wal::{
    Chunk, ClusterId, DatabaseHash, Delta, DeltaError, DeltaHeader, DeltaWriter, Encoding,
    PageHash, PageNumber,
};

/// Upper bound for every wait in this module.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Rows in the large transaction, enough for about 5 chunks of 128 KiB.
const ROWS: i64 = 600;

type Body = EntryPayload<Payload, Membership>;

/// The database hash and the row count of table `big`.
#[derive(Clone, Debug, Eq, PartialEq)]
struct Content {
    hash: String,
    rows: i64,
}

/// A Raft log that ends with one large transaction.
struct Fixture {
    /// The node's files before the transaction, without the log. Redo starts at their checkpoint
    /// record.
    files: scratch::Dir,
    log: LogIdentity,
    /// The term of the transaction.
    term: u64,
    /// All entries before the first chunk.
    head: Vec<Entry>,
    chunks: Vec<Delta>,
    before: Content,
    after: Content,
}

fn options(dir: &Path) -> HostConfig {
    let mut options = HostConfig::new(
        dir.to_owned(),
        "127.0.0.1:0".to_owned(),
        "127.0.0.1:1".to_owned(),
    );
    options.node.name = Some("n1".to_owned());
    options.database.entry_bytes_max = 128 << 10;
    // Some chunks are staged in memory and the rest in the spool file.
    options.database.spool_bytes_max = 300 << 10;
    options.database.log_segment_bytes = 1 << 20;
    options
}

fn request(sql: &str, kind: RequestKind) -> Program {
    let statement = Statement {
        sql: sql.to_owned(),
        parameters: Vec::new(),
    };
    Program::Rqlite(RqliteProgram {
        transaction: true,
        ..RqliteProgram::new(kind, [statement])
    })
}

/// Opens a node and waits until it is ready.
async fn open(dir: &Path) -> Host {
    let node = Host::open(options(dir)).await.unwrap();
    let deadline = Instant::now() + TIMEOUT;
    while !is_ready(&node).await {
        assert_eq!(node.database().monitor().status().out_of_service, None);
        assert!(
            Instant::now() < deadline,
            "not ready: {:?}",
            node.database().monitor().status()
        );
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    node
}

async fn is_ready(node: &Host) -> bool {
    let status = node.database().monitor().status();
    let has_leader = status.ready && status.leader.is_some();
    has_leader
        && node
            .database()
            .catch_up(Duration::from_secs(1))
            .await
            .is_ok()
}

/// Closes the node and waits until its last task has released the log files.
async fn close(node: Host, dir: &Path) {
    node.close().await;
    drop(node);
    let deadline = Instant::now() + TIMEOUT;
    while let Err(why) = RealFiles::open(&dir.join("log")) {
        assert!(Instant::now() < deadline, "not closed: {why}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

async fn execute(node: &Host, sql: &str) {
    let served = node
        .database()
        .run(SqlRequest::new(request(sql, RequestKind::Execute), TIMEOUT));
    let reply = served.await.unwrap().reply;
    for outcome in reply.outcomes {
        assert!(
            !matches!(outcome.result, StatementResult::Failed(_)),
            "{sql}"
        );
    }
}

async fn rows(node: &Host, level: Level) -> i64 {
    let request = request("SELECT count(*) FROM big", RequestKind::Query);
    let served = node
        .database()
        .run(SqlRequest::read(request, level, TIMEOUT));
    match &served.await.unwrap().reply.outcomes[0].result {
        StatementResult::Rows(rows) => match rows.values.to_vec()[0][0] {
            Value::Integer(count) => count,
            ref other => panic!("{other:?}"),
        },
        other => panic!("{other:?}"),
    }
}

/// Reads the node's content, and verifies the reported hash and the integrity of its pages.
async fn content(node: &Host) -> Content {
    let rows = rows(node, Level::Strong).await;
    let mut image = node.database().snapshot_reader().await.unwrap();
    let (hash, page_bytes) = (image.database_hash(), image.page_size() as usize);
    let mut bytes = Vec::new();
    while let Some(run) = image.next().await {
        bytes.extend_from_slice(&run.unwrap());
    }
    drop(image);
    let mut sum = DatabaseHash::default();
    for (number, page) in (1..).zip(bytes.chunks_exact(page_bytes)) {
        sum = sum.with(PageHash::of(PageNumber::new(number).unwrap(), page));
    }
    assert_eq!(
        sum.to_string(),
        hash,
        "the reported hash does not match the pages"
    );
    let dir = scratch::in_memory();
    let file = dir.path().join("image.db");
    std::fs::write(&file, bytes).unwrap();
    let database = rusqlite::Connection::open(file).unwrap();
    let verdict: String = database
        .query_row("PRAGMA integrity_check", [], |row| row.get(0))
        .unwrap();
    assert_eq!(verdict, "ok");
    Content { hash, rows }
}

impl Fixture {
    fn make(runtime: &Runtime) -> Self {
        let (dir, files) = (scratch::in_memory(), scratch::on_disk());
        let (status, before, after) = runtime.block_on(async {
            let node = open(dir.path()).await;
            execute(
                &node,
                "CREATE TABLE big(id INTEGER PRIMARY KEY, payload BLOB)",
            )
            .await;
            execute(&node, "CREATE TABLE small(v)").await;
            execute(&node, "INSERT INTO small VALUES(1)").await;
            let before = content(&node).await;
            close(node, dir.path()).await;
            copy_files(dir.path(), files.path());
            let node = open(dir.path()).await;
            let sql = format!(
                "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {ROWS}) \
                 INSERT INTO big SELECT i, randomblob(1000) FROM n"
            );
            execute(&node, &sql).await;
            let after = content(&node).await;
            let status = node.database().monitor().status();
            close(node, dir.path()).await;
            (status, before, after)
        });
        assert_eq!((before.rows, after.rows), (0, ROWS));
        let log = LogIdentity {
            cluster: ClusterId(u128::from_str_radix(&status.cluster_id, 16).unwrap()),
            node: status.raft_id,
        };
        let log_files = Arc::new(RealFiles::open(&dir.path().join("log")).unwrap());
        let opened = Log::open(log_files, log, LogOptions::default()).unwrap();
        let mut head = opened.read_blocking(0, u64::MAX, usize::MAX).unwrap();
        opened.close();
        assert_eq!(head[0].log_id.index, 0, "the log must not be purged yet");
        let first = head
            .iter()
            .position(|entry| delta(entry).is_some_and(|delta| delta.header().chunk.of > 1));
        let tail = head.split_off(first.unwrap());
        let term = tail[0].log_id.leader_id.term;
        let chunks: Vec<Delta> = tail.iter().filter_map(delta).collect();
        assert_eq!(chunks.len(), chunks[0].header().chunk.of as usize);
        assert!(chunks.len() >= 4, "too few chunks: {}", chunks.len());
        Self {
            files,
            log,
            term,
            head,
            chunks,
            before,
            after,
        }
    }

    /// Returns `head` followed by one entry for each `(term, payload)`.
    fn history(&self, tail: impl IntoIterator<Item = (u64, Body)>) -> Vec<Entry> {
        let mut history = self.head.clone();
        for (term, payload) in tail {
            let leader_id = LeaderId {
                term,
                node_id: self.log.node,
            };
            let index = history.last().unwrap().log_id.index + 1;
            let log_id = LogId { leader_id, index };
            history.push(Entry { log_id, payload });
        }
        history
    }

    fn chunk(&self, index: usize) -> (u64, Body) {
        (self.term, data(self.chunks[index].bytes().clone()))
    }

    /// Returns a chunk from another node with the same base. The chunk rewrites page 1 unchanged.
    fn other(&self, chunk: Chunk) -> (u64, Body) {
        let mut images: BTreeMap<PageNumber, Vec<u8>> = BTreeMap::new();
        for delta in self.head.iter().filter_map(delta) {
            let old = |page, image: &mut [u8]| {
                if let Some(old) = images.get(&page) {
                    image.copy_from_slice(old);
                }
                Ok::<_, DeltaError>(())
            };
            let pages = delta.pages(old).map(|page| {
                let (page, image) = page.unwrap();
                (page, image.into_owned())
            });
            let pages: Vec<_> = pages.collect();
            images.extend(pages);
        }
        let image = &images[&PageNumber::FIRST];
        let last = self.head.iter().rev().find_map(delta).unwrap();
        let hash = self.chunks[0].header().hash_before;
        let header = DeltaHeader {
            origin: 99,
            epoch: 1,
            sequence: 1,
            page_count: last.header().page_count,
            hash_before: if chunk.is_first() {
                hash
            } else {
                DatabaseHash::default()
            },
            hash_after: if chunk.is_last() {
                hash
            } else {
                DatabaseHash::default()
            },
            chunk,
            ..*self.chunks[0].header()
        };
        let mut writer = DeltaWriter::new(header, Encoding::Raw);
        writer.push(PageNumber::FIRST, image);
        (self.term, data(writer.finish()))
    }

    /// Creates a data directory whose log is `history`, with the first `committed` entries
    /// committed.
    fn directory(&self, runtime: &Runtime, history: &[Entry], committed: usize) -> scratch::Dir {
        let dir = scratch::in_memory();
        copy_files(self.files.path(), dir.path());
        let log_dir = dir.path().join("log");
        std::fs::create_dir(&log_dir).unwrap();
        let files = Arc::new(RealFiles::open(&log_dir).unwrap());
        let sizes = LogOptions {
            segment_bytes: 1 << 20,
            ..LogOptions::default()
        };
        let mut log = Log::open(files, self.log, sizes).unwrap();
        let leader_id = history.last().unwrap().log_id.leader_id;
        let vote = Vote {
            leader_id,
            committed: true,
        };
        runtime.block_on(async {
            log.save_vote(&vote).await.unwrap();
            let (flushed, done) = TypeConfig::oneshot();
            log.append(history.to_vec(), IOFlushed::signal(flushed))
                .await
                .unwrap();
            done.await.unwrap().unwrap();
        });
        log.persist_committed_blocking(position_of(&history[committed - 1].log_id))
            .unwrap();
        log.close();
        dir
    }

    /// Opens a node on `history` and checks that the node contains `expected`, accepts a write, and
    /// keeps that write across a restart. Returns the member names in the final checkpoint record.
    fn check(
        &self,
        runtime: &Runtime,
        history: &[Entry],
        committed: usize,
        expected: &Content,
    ) -> Vec<String> {
        let dir = self.directory(runtime, history, committed);
        runtime.block_on(async {
            let node = Host::open(options(dir.path())).await.unwrap();
            // A partial transaction must not be visible between redo and the first election either.
            if node.database().monitor().status().ready {
                let seen = rows(&node, Level::None).await;
                assert!(seen == 0 || seen == ROWS, "{seen} rows");
            }
            close(node, dir.path()).await;
            let node = open(dir.path()).await;
            assert_eq!(&content(&node).await, expected);
            execute(&node, "INSERT INTO small VALUES(2)").await;
            let written = content(&node).await;
            assert_ne!(written.hash, expected.hash);
            close(node, dir.path()).await;
            let node = open(dir.path()).await;
            assert_eq!(content(&node).await, written);
            close(node, dir.path()).await;
        });
        // Read the membership from the checkpoint record, because the log is purged up to it.
        let record = CheckpointRecord::load(dir.path()).unwrap().unwrap();
        let stored = decode_membership(&record.membership).unwrap();
        let nodes = stored.membership().nodes();
        nodes.map(|(_, member)| member.name.clone()).collect()
    }
}

fn copy_files(from: &Path, to: &Path) {
    for file in std::fs::read_dir(from).unwrap() {
        let file = file.unwrap();
        if file.file_type().unwrap().is_file() {
            std::fs::copy(file.path(), to.join(file.file_name())).unwrap();
        }
    }
}

fn data(bytes: bytes::Bytes) -> Body {
    EntryPayload::Normal(Payload(bytes))
}

fn delta(entry: &Entry) -> Option<Delta> {
    match &entry.payload {
        EntryPayload::Normal(payload) if !payload.is_noop() => {
            Some(Delta::decode(payload.0.clone()).unwrap())
        }
        _ => None,
    }
}

#[test]
fn incomplete_transaction_leaves_database_unchanged() {
    let runtime = Runtime::new().unwrap();
    let fixture = Fixture::make(&runtime);
    let n = fixture.chunks.len();
    for count in 0..=n {
        let history = fixture.history((0..count).map(|index| fixture.chunk(index)));
        let expected = if count == n {
            &fixture.after
        } else {
            &fixture.before
        };
        println!("{count} of {n} chunks");
        fixture.check(&runtime, &history, history.len(), expected);
    }
}

#[test]
fn chunks_committed_after_restart_complete_transaction() {
    let runtime = Runtime::new().unwrap();
    let fixture = Fixture::make(&runtime);
    let n = fixture.chunks.len();
    let history = fixture.history((0..n).map(|index| fixture.chunk(index)));
    for count in 0..n {
        println!("{count} of {n} chunks known to be committed");
        let committed = fixture.head.len() + count;
        fixture.check(&runtime, &history, committed, &fixture.after);
    }
}

/// Checks `history` both when it is redone at startup and when it is applied after startup.
fn check_both(
    fixture: &Fixture,
    runtime: &Runtime,
    what: &str,
    history: &[Entry],
    after: &Content,
) {
    for committed in [history.len(), fixture.head.len(), fixture.head.len() + 2] {
        println!("{what}, {committed} of {} committed", history.len());
        fixture.check(runtime, history, committed, after);
    }
}

#[test]
fn out_of_sequence_chunks_are_not_applied() {
    let runtime = Runtime::new().unwrap();
    let fixture = Fixture::make(&runtime);
    let n = fixture.chunks.len();
    let all: Vec<_> = (0..n).map(|index| fixture.chunk(index)).collect();

    let mut missing = all.clone();
    missing.remove(1);
    let missing = fixture.history(missing);
    check_both(&fixture, &runtime, "missing", &missing, &fixture.before);

    let mut twice = all.clone();
    twice.insert(2, all[1].clone());
    let twice = fixture.history(twice);
    check_both(&fixture, &runtime, "twice", &twice, &fixture.before);

    let mut between = all.clone();
    between.insert(2, fixture.other(Chunk { number: 1, of: 3 }));
    let between = fixture.history(between);
    check_both(
        &fixture,
        &runtime,
        "chunk from another node",
        &between,
        &fixture.before,
    );
}

#[test]
fn entry_from_another_leader_discards_staged_chunks() {
    let runtime = Runtime::new().unwrap();
    let fixture = Fixture::make(&runtime);
    let n = fixture.chunks.len();
    let all: Vec<_> = (0..n).map(|index| fixture.chunk(index)).collect();

    let mut accepted = all.clone();
    accepted.insert(2, fixture.other(Chunk::WHOLE));
    let accepted = fixture.history(accepted);
    check_both(
        &fixture,
        &runtime,
        "transaction from another node",
        &accepted,
        &fixture.before,
    );

    let mut later: Vec<_> = all.clone();
    later.insert(2, (fixture.term + 1, EntryPayload::Blank));
    for (term, _) in &mut later[2..] {
        *term = fixture.term + 1;
    }
    let later = fixture.history(later);
    check_both(&fixture, &runtime, "a later term", &later, &fixture.before);

    // If all chunks are proposed again in the later term, the transaction is applied.
    let mut again: Vec<_> = all[..2].to_vec();
    again.push((fixture.term + 1, EntryPayload::Blank));
    again.extend(
        all.iter()
            .map(|(_, chunk)| (fixture.term + 1, chunk.clone())),
    );
    let again = fixture.history(again);
    check_both(&fixture, &runtime, "again", &again, &fixture.after);
}

#[test]
fn membership_change_between_chunks_is_applied() {
    let runtime = Runtime::new().unwrap();
    let fixture = Fixture::make(&runtime);
    let n = fixture.chunks.len();
    let mut tail: Vec<_> = (0..n).map(|index| fixture.chunk(index)).collect();
    let member = |name: &str| Member {
        name: name.to_owned(),
        // Use the node's own addresses. Otherwise the node would propose a membership change to
        // correct them.
        raft_addr: "127.0.0.1:0".to_owned(),
        http_addr: "127.0.0.1:1".to_owned(),
        ..Member::default()
    };
    let nodes = BTreeMap::from([(fixture.log.node, member("n1")), (77, member("learner"))]);
    let membership = Membership::new(vec![[fixture.log.node].into()], nodes).unwrap();
    tail.insert(2, (fixture.term, EntryPayload::Membership(membership)));
    tail.insert(2, (fixture.term, EntryPayload::Blank));
    tail.insert(4, (fixture.term, EntryPayload::Normal(Payload::noop())));
    let history = fixture.history(tail);
    for committed in fixture.head.len()..=history.len() {
        println!("{committed} of {} committed", history.len());
        let members = fixture.check(&runtime, &history, committed, &fixture.after);
        assert!(members.iter().any(|name| name == "learner"), "{members:?}");
    }
}
