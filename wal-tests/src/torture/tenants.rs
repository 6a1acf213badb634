//! Named databases under torture. Each tenant creates a database, uses it in bursts between which
//! it sleeps, checks its history, deletes it, and starts again.
//!
//! No two databases share an operation ID, from which all written values derive. The checkers
//! therefore report another database's data as a phantom or a wrong output. One more client of each
//! database runs the [transaction workload](crate::transactions).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::clients::Clients;
use super::transactions::TransactionClients;
use crate::client::{Client, Outcome, Snapshot};
use crate::cluster::ProcessCluster;
use crate::databases::{self, API, at};
use crate::history::SCHEMA;
use crate::scratch;
use crate::seed::Random;
use crate::transactions::TABLES;
use crate::workload::CommitStatus;

/// What the tenants did and found.
#[derive(Clone, Debug, Default)]
pub struct TenantVerdict {
    /// The databases that were created and checked.
    pub created: u64,
    /// The databases that were deleted.
    pub deleted: u64,
    /// The acknowledged requests.
    pub requests: u64,
    /// The interactive transactions that committed.
    pub transactions: u64,
    /// What the checkers found.
    pub violations: Vec<String>,
}

/// The running tenant threads.
pub(super) struct Tenants {
    shared: Arc<Control>,
    threads: Vec<JoinHandle<Vec<Life>>>,
}

struct Control {
    addresses: Vec<String>,
    stop: AtomicBool,
    next_id: AtomicU64,
}

/// One database, from its creation to its check.
struct Life {
    name: String,
    record: Value,
    requests: usize,
    transactions: u64,
    violations: Vec<String>,
}

struct Tenant {
    shared: Arc<Control>,
    client: Client,
    random: Random,
    name: String,
    /// Whether a request for this name may still take effect, and thus hit its next database.
    has_stray_request: bool,
}

impl Tenants {
    pub(super) fn start(addresses: Vec<String>, random: &mut Random) -> Self {
        let shared = Arc::new(Control {
            addresses,
            stop: AtomicBool::new(false),
            next_id: AtomicU64::new(IDS_PER_DATABASE),
        });
        let start = |number: usize| {
            let tenant = Tenant {
                shared: Arc::clone(&shared),
                client: Client::new(Duration::from_secs(5)),
                random: random.fork(),
                name: format!("t{number}"),
                has_stray_request: false,
            };
            std::thread::spawn(move || tenant.work(number))
        };
        let threads = (0..TENANTS).map(start).collect();
        Self { shared, threads }
    }

    /// Stops the tenants of a healed cluster. The last database of each must have identical
    /// replicas, and no node may keep any other.
    pub(super) fn check(self, cluster: &mut ProcessCluster) -> TenantVerdict {
        self.shared.stop.store(true, Ordering::Relaxed);
        let join = |thread: JoinHandle<_>| thread.join().expect("a tenant panicked");
        let tenants: Vec<Vec<Life>> = self.threads.into_iter().map(join).collect();
        databases::wait_settled(cluster);
        let mut verdict = TenantVerdict::default();
        for lives in &tenants {
            let (last, deleted) = lives.split_last().expect("a tenant has a database");
            cluster.wait("identical replicas", |it| compare_replicas(it, &last.name));
            for life in deleted {
                cluster.wait("a deleted database to be gone", |it| is_gone(it, life));
                verdict.deleted += 1;
            }
        }
        for life in tenants.iter().flatten() {
            verdict.created += 1;
            verdict.requests += life.requests as u64;
            verdict.transactions += life.transactions;
            let named = |what| format!("{}: {what}", life.name);
            verdict.violations.extend(life.violations.iter().map(named));
        }
        verdict
    }
}

fn compare_replicas(cluster: &ProcessCluster, name: &str) -> Result<(), String> {
    let client = cluster.client();
    let record = client.json(cluster.address(0), &format!("{API}/{name}"))?;
    let holders = databases::holders(&record["database"]).into_iter();
    let copies = holders.map(|node| Ok(client.snapshot(&at(cluster.address(node), name))?.bytes));
    let copies = copies.collect::<Result<Vec<_>, String>>()?;
    let is_sound =
        copies.len() == cluster.size().min(3) && copies.iter().all(|it| *it == copies[0]);
    is_sound.then_some(()).ok_or(record.to_string())
}

fn is_gone(cluster: &ProcessCluster, life: &Life) -> Result<(), String> {
    for node in 0..cluster.size() {
        let list = cluster.client().json(cluster.address(node), API)?;
        let mut listed = list["databases"].as_array().into_iter().flatten();
        if listed.any(|it| it["DbId"] == life.record["DbId"])
            || databases::replica_dir(cluster, node, &life.record).exists()
        {
            return Err(format!("node {} has {}", node + 1, life.record));
        }
    }
    Ok(())
}

impl Tenant {
    fn work(mut self, number: usize) -> Vec<Life> {
        let mut lives = Vec::new();
        loop {
            // Half of the databases live through all faults.
            let bursts = [usize::MAX, 1 + self.random.below(3)][number % 2];
            lives.push(self.live(bursts));
            if self.is_stopped() {
                return lives;
            }
            let path = format!("{API}/{}?purge", self.name);
            self.change("DELETE", &path, &Value::Null, 404);
            // A node that is cut off still reads the old database at level none.
            let is_forgotten = self.shared.addresses.iter().all(|address| {
                let response = self.client.get(address, &format!("{API}/{}", self.name));
                response.is_ok_and(|it| it.status == 404)
            });
            if std::mem::take(&mut self.has_stray_request) || !is_forgotten {
                self.name = format!("t{number}-{}", lives.len());
            }
        }
    }

    fn is_stopped(&self) -> bool {
        self.shared.stop.load(Ordering::Relaxed)
    }

    fn live(&mut self, bursts: usize) -> Life {
        let (name, shared) = (self.name.clone(), Arc::clone(&self.shared));
        let first_id = (shared.next_id).fetch_add(IDS_PER_DATABASE, Ordering::Relaxed);
        let record = self.create(first_id);
        let addresses = Vec::from_iter(shared.addresses.iter().map(|it| at(it, &name)));
        let transactions = TransactionClients::start(1, &addresses, &mut self.random);
        let clients = Clients::start(2, addresses, first_id, &mut self.random);
        for _ in (0..bursts).take_while(|_| !shared.stop.load(Ordering::Relaxed)) {
            for (is_paused, millis_max) in [(false, 1000), (true, 4000)] {
                clients.set_paused(is_paused);
                transactions.set_paused(is_paused);
                std::thread::sleep(Duration::from_millis(self.random.number_below(millis_max)));
            }
        }
        let (summary, anomalies) = transactions.finish();
        self.has_stray_request |= summary.count(CommitStatus::Unknown) > 0;
        let requests = clients.acknowledged();
        let (mut operations, queued, counters) = clients.stop();
        for (number, operation) in (0..).zip(&mut operations) {
            // A node may forward reads at level none to any replica, so they are not monotonic.
            operation.start = number;
        }
        let outcomes = operations.iter().map(|it| it.commit_status);
        let mut outcomes = outcomes.chain(queued.attempts.iter().map(|it| it.commit_status));
        self.has_stray_request |= outcomes.any(|it| it == CommitStatus::Unknown);

        let dir = scratch::in_memory();
        let file = dir.path().join("image.db");
        std::fs::write(&file, self.snapshot().bytes).expect("failed to write the snapshot");
        let database = rusqlite::Connection::open(file).expect("failed to open the snapshot");
        let mut violations = super::run_checkers(&database, operations, &queued).violations();
        violations.extend(counters.malformed);
        violations.extend(anomalies.iter().map(|it| format!("transactions: {it:?}")));
        Life {
            name,
            record,
            requests,
            transactions: summary.interactive_commits(),
            violations,
        }
    }

    /// Creates the database and its tables, and returns its record.
    fn create(&mut self, first_id: u64) -> Value {
        let name = self.name.clone();
        self.change("POST", API, &json!({ "name": name }), 409);
        let owner = format!("CREATE TABLE owner AS SELECT {first_id}");
        let schema = json!([&SCHEMA[..], &TABLES, &[owner.as_str()]].concat());
        let found = self.retry(|client, address| {
            // This fails as a whole if an earlier attempt has committed.
            let outcome = client.execute(&at(address, &name), &schema);
            if !matches!(outcome, Outcome::Completed(_)) {
                return Err(format!("{outcome:?}"));
            }
            client.query(&at(address, &name), "linearizable", "SELECT * FROM owner")
        });
        assert_eq!(found, [[first_id]], "{name} has another database's data");
        self.retry(|client, address| {
            let list = client.json(address, API)?;
            let mut listed = list["databases"].as_array().into_iter().flatten();
            let record = listed.find(|it| it["Name"] == name).cloned();
            record.ok_or_else(|| "the database is not listed".to_owned())
        })
    }

    /// Sends a request to the platform API until it succeeds, or a repetition gets `done_status`.
    fn change(&mut self, method: &str, path: &str, body: &Value, done_status: u16) {
        let mut attempts = 0;
        self.retry(|client, address| {
            attempts += 1;
            match client.send(method, address, path, &[], body) {
                Ok(response) if response.status == 200 => Ok(()),
                Ok(response) if response.status == done_status => {
                    assert!(attempts > 1, "{method} {path} {body}: {response:?}");
                    Ok(())
                }
                other => Err(format!("{method} {path}: {other:?}")),
            }
        });
    }

    /// A snapshot that is newer than every acknowledged write.
    fn snapshot(&mut self) -> Snapshot {
        let name = self.name.clone();
        self.retry(|client, address| {
            let address = at(address, &name);
            let index = match client.execute_sql(&address, "INSERT INTO owner VALUES(0)") {
                Outcome::Completed(results) if results.error().is_none() => results.raft_index,
                other => return Err(format!("{other:?}")),
            };
            let snapshot = client.snapshot(&address)?;
            let is_current = index.is_some_and(|index| snapshot.data_index >= index);
            let current = is_current.then_some(snapshot);
            current.ok_or_else(|| "the replica lags".to_owned())
        })
    }

    /// Tries random nodes until one succeeds.
    #[track_caller]
    fn retry<T>(&mut self, mut attempt: impl FnMut(&Client, &str) -> Result<T, String>) -> T {
        let (deadline, addresses) = (Instant::now() + TIMEOUT, &self.shared.addresses);
        loop {
            match attempt(&self.client, &addresses[self.random.below(addresses.len())]) {
                Ok(found) => return found,
                Err(error) => assert!(Instant::now() < deadline, "{}: {error}", self.name),
            }
            self.has_stray_request = true;
            std::thread::sleep(Duration::from_millis(100));
        }
    }
}

/// Databases sleep in most pauses, and sometimes to make room for another.
pub(super) const FLAGS: [&str; 2] = ["-database-sleep-after=500ms", "-database-max-open=5"];
const TENANTS: usize = 6;
const IDS_PER_DATABASE: u64 = 10_000_000;
/// How long a database may be unavailable while faults continue.
const TIMEOUT: Duration = Duration::from_secs(180);
