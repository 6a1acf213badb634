//! Wallaby: a highly available SQLite.
//!
//! A small cluster keeps one SQLite database. The Raft leader executes SQL once, captures the WAL
//! frames that the transaction produced, and proposes them as one log entry; the other nodes write
//! the same pages into their own database and so stay equal byte for byte. Clients speak rqlite's
//! HTTP API.
//!
//! # The layers
//!
//! ```text
//!     http, ops, cli     rqlite's JSON; what is done from time to time; the command line
//!           |
//!         node           what clients and operators ask
//!           |
//!        cluster         who belongs to it, who leads, where they are
//!           |
//!         peers          what travels between nodes
//!           |
//!        replica         this node's copy: the gate, applying, recovery
//!           |
//!          api           the words that these share
//!       /   |   \
//!    sql    |    \        clients' statements
//!     |     |     \
//!   pages  raft  transport    the database file; the durable log; QUIC
//!       \   |   /
//!          wal           bytes: SQLite's WAL, the delta, hashes
//! ```
//!
//! Dependencies go strictly downward, and siblings do not know each other. `http` and `ops` see
//! nothing but the public face of `node`; `ops` also writes the [`archive`], a package that knows
//! `wal`, `pages` and `sql` (for the integrity check) only, so that the way back needs no node. The
//! rooms below `api` are packages, so the compiler sees to that; above them the test `tidy` reads
//! the imports, and fails on any other edge and on circles of more than four modules. [`planted`]
//! lies below all: the mistakes that tests put back.
//!
//! # One write, in a straight line
//!
//! | # | file | what happens | durable? |
//! |---|---|---|---|
//! | 1 | `http/statements` | the body becomes a [`node::WriteRequest`] | no |
//! | 2 | `node/running`, `node/leader_call` | done by the leader, here or elsewhere | no |
//! | 3 | `replica/write` | queued; the owner thread takes what is queued | no |
//! | 4 | `sql/writer` | one SQLite transaction on the owner thread | no |
//! | 5 | `pages/shim` | COMMIT: the frames stay in memory, xSync asks the gate | no |
//! | 6 | `replica/gate` | what changed in their pages becomes one [`wal::Delta`] | no |
//! | 7 | `raft/log` | the leader appends and syncs, in parallel with 8 | leader |
//! | 8 | `peers/network` | the same bytes go to every follower | no |
//! | 9 | follower `node/handler` | can it be (`cluster/scrutiny`)? room (`cluster/room`)? | no |
//! | 10 | follower `raft/log` | appends, syncs, acknowledges | **quorum** |
//! | 11 | `replica/apply` | committed: xSync writes the WAL, SQLite publishes | from the log |
//! | 12 | follower `pages/inject` | makes the same pages, publishes | from the log |
//! | 13 | `http/response` | the answers of the group | |
//!
//! xSync is where a commit waits for the quorum. If the answer is no, SQLite itself rolls back.
//!
//! # Invariants
//!
//! * Acknowledged means: flushed on a majority, applied by the leader, committed by SQLite.
//! * No page of an undecided transaction is visible to a reader, to another process, or to recovery
//!   after a crash: the WAL file never holds one.
//! * At equal applied index the page images of all nodes are equal. Each delta carries the hash of
//!   the whole database before and after, checked by every node on every apply.
//! * A delta takes effect only on the database state that it was executed on: the fence.
//! * A refused commit is never guessed: committed, certainly not, or unknown, and unknown is said.
//! * The log is the only truth; the database is a view of it that can be made again. After a crash
//!   the files are exactly the state that the checkpoint record names: redo goes on from there.
//! * Every page that is read is compared with the hash of what was written. One that differs is
//!   never served, and is replaced by a copy with that hash.
//! * A node that may have lost what it has acknowledged never votes under its Raft id again.
//! * One owner of SQLite's WAL write and checkpoint locks for the life of the process.
//! * Nothing read from a peer, a client or a disk panics, or allocates before its length is
//!   checked.
//! * After a failed write or sync the log is latched; after a decision of the quorum any local
//!   failure ends the process.
//!
//! And what is absent on purpose: followers never execute SQL; `sql` and `pages` never see a term;
//! nobody retries an fsync; a node whose position in the log is unknown serves nothing.
//!
//! # Words
//!
//! | word | means |
//! |---|---|
//! | WAL, frame, checkpoint, salt | SQLite's |
//! | log, entry, record, segment | Raft's; a record is an entry on disk, a segment a file |
//! | delta | the pages a group changed, as one encoded value |
//! | part | one of several deltas of a transaction too large for one entry |
//! | capture, inject | take pages out on the leader, put them in on a follower |
//! | commit | Raft's decision; SQLite's is `sql_commit` |
//! | group, request, statement | one SQLite transaction, one HTTP call, one SQL text |
//! | gate | where a commit waits in SQLite for the decision of the quorum |
//! | fence | the rule by which a delta takes effect, or does not |
//! | frontier | up to where this node has applied the log |
//! | overlay | the frames of the WAL that a checkpoint record counts on |
//! | flight, release, discard | a group that waits for the quorum, and its two ends |
//! | image | all pages of the database at one place in the log |
//! | position | term, leader and index of an entry |
//! | member, voter, replica | a node of the cluster; one with a vote, one without |
//! | leader call | what another node has the leader do for its client |
//! | guest | the clients of one address, who share what they may take |
//! | key, receipt | by which a write is known when it is sent again; what it was answered |
//!
//! # Formats
//!
//! Each is described in one place, a table in the file that implements it: deltas ([`wal::delta`]),
//! SQLite's WAL and WAL-index ([`mod@wal::format`], [`wal::index`]), the log ([`raft::log`]), the
//! codecs ([`raft::codec`]), the archive ([`archive`]), and the private
//! ones: checkpoint record and page hashes (`pages/record`, `pages/page_hashes`), snapshot
//! manifest, spool and stream (`replica/manifest`, `replica/spool`, `peers/snapshot_frame`),
//! identity (`replica/identity`), what is left to do after damage or for another cluster
//! (`replica/rebuild`, `cluster/recover_cluster/switch`), receipts (`replica/receipts`), append
//! frames, frames of clients' writes and control messages (`peers/append_frame`, `node/relay`,
//! `node/under_way`, `peers/wire`, `peers/leader_call`), frames and hello (`transport/frame`,
//! `transport/hello`).
//!
//! Start reading at `replica/write.rs`, `replica/gate.rs` and `replica/apply.rs`.

mod api;
mod cluster;
pub mod http;
pub mod node;
pub mod ops;
mod peers;
mod replica;

pub use {archive, pages, planted, raft, sql, transport, wal};
