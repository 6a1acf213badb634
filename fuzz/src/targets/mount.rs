//! Fuzzes what a mount sends: the messages of its protocol, and the pages that it submits.
//!
//! The first byte of an input selects one of the two. For pages, the rest is a script that edits a
//! copy of a small database and submits the difference. Whatever the leader accepts, a follower
//! must inject it, recover, open its connections, and accept a load that replaces the database.

use std::fmt::Debug;
use std::path::Path;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use wal_tests::test_database::{TestDatabase, changed_pages, redo, run};
use wallaby_mount_protocol::{
    Decoder, FrameError, LeaderMessage, LockEvent, MountId, MountMessage, PAGES_BYTES_MAX, Page,
    Submission, Update, frame,
};
use wallaby_pages::{AutoVacuum, Checkpoint, CommitDecision, DatabaseOptions, SubmitError};
use wallaby_sql::{
    CancelToken, Extensions, Limits, Program, ReaderThreads, Readers, ReadersOptions, Reply,
    RequestKind, RqliteProgram, StatementResult, Writer, WriterOptions,
};
use wallaby_wal::{DatabaseHash, Delta, PageCount, PageNumber, PageSize};

use crate::memory::{Bound, bounded};
use crate::script::Script;
use crate::{Sample, Verdict, dirs};

const SIZE: PageSize = PageSize::new(512).expect("a power of two");

/// Decodes `data` as messages, or runs it as a script of submissions.
///
/// # Panics
/// If a message does not survive a round trip, or accepted pages disable a node.
pub fn mount(data: &[u8]) -> Verdict {
    let mut script = Script::new(data);
    match script.byte() {
        0 => submissions(script, AutoVacuum::None),
        1 => submissions(script, AutoVacuum::Full),
        2 => messages(script.rest(), Decoder::leader_message, frame),
        _ => bounded(MOUNT_MESSAGES, data.len(), || {
            messages(script.rest(), Decoder::mount_message, frame)
        }),
    }
}

/// The messages must not depend on how the bytes arrive, and must survive a round trip.
fn messages<T: Debug + PartialEq>(
    data: &[u8],
    next: fn(&mut Decoder) -> Result<Option<T>, FrameError>,
    frame: fn(&T) -> bytes::Bytes,
) -> Verdict {
    let decode = |bytes: &[u8], chunk_bytes| {
        let (mut decoder, mut messages) = (Decoder::default(), Vec::new());
        for chunk in bytes.chunks(chunk_bytes) {
            decoder.push(chunk);
            while let Some(message) = next(&mut decoder).ok()? {
                messages.push(message);
            }
        }
        Some(messages)
    };
    let decoded = decode(data, usize::MAX);
    assert_eq!(decode(data, 3), decoded);
    let decoded = decoded.unwrap_or_default();
    let encoded: Vec<u8> = decoded.iter().flat_map(frame).collect();
    assert_eq!(decode(&encoded, usize::MAX).as_ref(), Some(&decoded));
    Verdict::accepted(!decoded.is_empty())
}

fn submissions(mut script: Script<'_>, auto_vacuum: AutoVacuum) -> Verdict {
    let dirs = ["mount-leader", "mount-follower"].map(dirs::empty_directory);
    let create = |dir| TestDatabase::create(dir, SIZE, auto_vacuum, DatabaseOptions::default());
    let (mut leader, mut follower) = (create(&dirs[0]), create(&dirs[1]));
    leader.decisions.patches(true);
    let mut deltas = run(&leader, SCHEMA);
    let mut copy = leader.pages().concat();
    // A validated upload is not in WAL mode.
    let sound = dirs[0].join("sound");
    std::fs::write(&sound, [&copy[..18], &[1, 1], &copy[20..]].concat()).expect("write a file");
    let mut writer = Writer::new(leader.sql(), &WriterOptions::default()).expect("a writer");
    let mut is_accepted = false;
    for _ in 0..STEPS_MAX {
        if script.is_empty() {
            break;
        }
        match script.byte() % 8 {
            SUBMIT => is_accepted |= submit(&mut leader, &copy, &mut script),
            // SQLite's own writes to corrupt b-trees must not disable a node either.
            WRITE => {
                let write = program(RequestKind::Execute, script.pick(&WRITES));
                writer.run(leader.sql(), &[write]);
            }
            step => {
                edit(&mut copy, step, &mut script);
                continue;
            }
        }
        copy = leader.pages().concat();
    }
    let released = leader.decisions.take().into_iter();
    deltas.extend(released.map(|bytes| Delta::decode(bytes).expect("a valid delta")));
    for delta in &deltas {
        follower.inject(delta).expect("the leader accepted it");
    }
    drop(follower);
    let (lock, hashes) = redo(&dirs[1], &deltas).expect("recovery");
    let mut follower = TestDatabase::open(lock, hashes, DatabaseOptions::default());
    assert!(follower.pages() == leader.pages(), "the nodes differ");
    let reopened = Writer::new(follower.sql(), &WriterOptions::default()).expect("a writer");
    assert_replaceable(&mut follower, reopened, &sound);
    assert_replaceable(&mut leader, writer, &sound);
    Verdict::accepted(is_accepted)
}

fn edit(copy: &mut Vec<u8>, step: u8, script: &mut Script<'_>) {
    let (size, pages) = (SIZE.len(), copy.len() / SIZE.len());
    match step {
        RESIZE => {
            let count = script.byte() % PAGES_MAX + 1;
            copy.resize(usize::from(count) * size, 0);
            copy[28..32].copy_from_slice(&u32::from(count).to_be_bytes());
        }
        COPY_PAGE => {
            let (from, to) = (script.below(pages) * size, script.below(pages) * size);
            copy.copy_within(from..from + size, to);
        }
        SET_HEADER => copy[script.below(112)] = script.byte(),
        _ => copy[script.below(pages) * size + script.below(size)] = script.byte(),
    }
}

/// Submits the pages of `copy` that differ, perhaps with a flaw. Returns whether they committed.
fn submit(leader: &mut TestDatabase, copy: &[u8], script: &mut Script<'_>) -> bool {
    let mut expected = leader.pages().concat();
    let (mut pages, mut count) = changed_pages(&expected, copy, SIZE);
    let (mut hash, flaw) = (None, script.byte());
    match flaw {
        1 => drop(pages.pop()),
        2 => pages.retain(|(page, _)| *page != PageNumber::FIRST),
        3 => pages.reverse(),
        4 => pages.extend(PageNumber::new(script.word()).zip(copy.get(..SIZE.len()))),
        5 => pages.insert(0, (PageNumber::FIRST, &copy[..script.below(SIZE.len())])),
        6 => count = PageCount(script.word()),
        7 => hash = Some(DatabaseHash(script.long().into())),
        _ => leader.decisions.discard(flaw == 8),
    }
    let asked = leader.decisions.asked();
    let decision = leader.submit(&pages, count, hash);
    leader.decisions.discard(false);
    assert_eq!(leader.decisions.asked() > asked, decision.is_ok());
    assert!(!matches!(decision, Err(SubmitError::Local(_))));
    let is_released = matches!(decision, Ok(CommitDecision::Release));
    if is_released {
        expected.resize(count.0 as usize * SIZE.len(), 0);
        for (page, image) in pages {
            let end = page.number() as usize * SIZE.len();
            expected[end - SIZE.len()..end].copy_from_slice(image);
        }
    }
    assert!(leader.pages().concat() == expected, "{decision:?}");
    is_released
}

fn assert_replaceable(node: &mut TestDatabase, mut writer: Writer, sound: &Path) {
    read(node);
    node.checkpoint(Checkpoint::Passive).expect("a checkpoint");
    wal_tests::test_database::load(&mut node.database, &mut writer, sound);
    let end = writer.run(node.sql(), &[program(RequestKind::Execute, WRITES[0])]);
    assert_succeeded(&end.replies[0]);
    assert_succeeded(&read(node));
}

fn read(node: &TestDatabase) -> Reply {
    thread_local! {
        static THREADS: ReaderThreads = ReaderThreads::start(1, || ()).expect("a thread");
    }
    let options = ReadersOptions {
        path: node.path().to_owned(),
        threads: THREADS.with(Clone::clone),
        queue_max: 1,
        secure_delete: Arc::default(),
        foreign_keys: Arc::default(),
        last_commit: Arc::default(),
        limits: Limits::default(),
        extensions: Extensions::default(),
        statistics: Arc::default(),
    };
    let page_check = Arc::clone(node.database.page_check());
    let readers = Readers::open_verified(options, Some(page_check)).expect("readers");
    let (sender, reply) = mpsc::channel();
    let query = program(RequestKind::Query, "SELECT * FROM v LEFT JOIN f('some')");
    let done = Box::new(move |reply| drop(sender.send(reply)));
    let queued = readers.submit(query, CancelToken::default(), done);
    queued.expect("the queue is empty");
    let reply = reply.recv().expect("the reader has not panicked");
    readers.close();
    reply
}

fn program(kind: RequestKind, sql: &str) -> Program {
    let mut program = RqliteProgram::of_sql(kind, [sql]);
    program.statement_timeout = Some(Duration::from_secs(10));
    program.into()
}

#[track_caller]
fn assert_succeeded(reply: &Reply) {
    let mut results = reply.outcomes.iter().map(|it| &it.result);
    let has_failed = results.any(|it| matches!(it, StatementResult::Failed(_)));
    assert!(reply.error.is_none() && !has_failed, "{reply:?}");
}

pub(crate) fn samples() -> Vec<Sample> {
    let header = |offset, value| [SET_HEADER, value, offset, SUBMIT, 0];
    let fields = [0, 16, 18, 19, 20, 21, 27, 31, 47, 59].map(|offset| header(offset, 99));
    let flaws = (1..=8).map(|flaw| [RESIZE, 40, SUBMIT, flaw, 7, 7, 7, 7, 7, 7, 7, 7]);
    let flaws: Vec<u8> = flaws.flatten().collect();
    let writes: Vec<u8> = (0..7).flat_map(|write| [WRITE, write]).collect();
    let scripts: [(&str, u8, &[u8]); 10] = [
        ("wrong-header", 0, &fields.concat()),
        ("flaws", 0, &flaws),
        ("reserved-bytes", 0, &header(20, 32)),
        ("free-list", 0, &[header(35, 1), header(39, 9)].concat()),
        ("auto-vacuum", 0, &header(55, 3)),
        ("schema-root", 1, &[header(100, 2), header(43, 9)].concat()),
        ("grow", 1, &[RESIZE, 50, SUBMIT, 0]),
        ("shrink", 0, &[RESIZE, 3, SUBMIT, 0]),
        ("copied-page", 1, &[COPY_PAGE, 2, 4, SUBMIT, 0]),
        ("bytes", 0, &[7, 1, 1, 11, 0, 7, 9, 5, 200, 1, SUBMIT, 0]),
    ];
    let sample = |(name, kind, steps)| Sample::new(name, [&[kind][..], steps, &writes].concat());
    scripts
        .into_iter()
        .map(sample)
        .chain(message_samples())
        .collect()
}

fn message_samples() -> [Sample; 3] {
    let pages = vec![Page {
        number: 2,
        image: vec![7; 20],
    }];
    let from_mount = [
        MountMessage::Hello {
            id: MountId(u64::MAX),
            name: "web1:/mnt/db".to_owned(),
            writes: true,
        },
        MountMessage::Follow(Some(300)),
        MountMessage::Hashes(vec![0, u128::MAX]),
        MountMessage::Renew(Duration::MAX),
        MountMessage::Pages(pages.clone()),
        MountMessage::Submit(Submission {
            sequence: 1,
            base_index: 300,
            page_count: 2,
            hash: 1 << 100,
            lease_epoch: Some(1),
        }),
    ];
    let from_leader = [
        LeaderMessage::Update(Update::Pages(pages)),
        LeaderMessage::Update(Update::Delta(301, vec![1; 20])),
        LeaderMessage::Lock(LockEvent::Revoked("idle".to_owned())),
    ];
    let from_mount = [3].into_iter().chain(from_mount.iter().flat_map(frame));
    let from_leader = [2].into_iter().chain(from_leader.iter().flat_map(frame));
    [
        Sample::new("from-mount", from_mount.collect()),
        Sample::new("from-leader", from_leader.collect()),
        Sample::new("too-large", vec![255; 5]),
    ]
}

/// A length within the limit of a message is allocated before its bytes are known to exist.
const MOUNT_MESSAGES: Bound = Bound {
    per_byte: 128,
    constant: 4 * PAGES_BYTES_MAX,
};
const SUBMIT: u8 = 0;
const WRITE: u8 = 1;
const RESIZE: u8 = 2;
const COPY_PAGE: u8 = 3;
const SET_HEADER: u8 = 4;
const STEPS_MAX: usize = 60;
const PAGES_MAX: u8 = 64;
/// Has interior, overflow and free pages, and statistics, which are loaded with the schema.
const SCHEMA: &str = "BEGIN; CREATE TABLE t(a INTEGER PRIMARY KEY, b); CREATE INDEX i ON t(b);
    CREATE VIEW v AS SELECT * FROM t ORDER BY b; CREATE VIRTUAL TABLE f USING fts5(x);
    INSERT INTO t(b) VALUES (1), (zeroblob(400)), (zeroblob(700)), (zeroblob(1200));
    INSERT INTO f VALUES ('some words'); ANALYZE t; DELETE FROM t WHERE a = 4; COMMIT";
const WRITES: [&str; 7] = [
    "INSERT INTO t(b) VALUES (zeroblob(1500))",
    "UPDATE t SET b = printf('%.*c', length(b), 'x')",
    "INSERT INTO f VALUES ('more words')",
    "CREATE TABLE u AS SELECT * FROM t",
    "DELETE FROM t WHERE a > 1",
    "DROP TABLE t",
    "VACUUM",
];
