//! The order, the memory and the pace of password checks, in simulated time.

use std::collections::HashSet;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use wal_tests::in_process::InProcessCluster;
use wal_tests::subprocess::simulated;
use wallaby_host::Host;
use wallaby_runtime::auth::logins::LoginError;
use wallaby_runtime::auth::{CredentialStore, Credentials, PasswordCheck, Permission};

const HASH_TIME: Duration = Duration::from_millis(25);
const SECOND: Duration = Duration::from_secs(1);

/// Every name that starts with "user" has the hashed password "secret".
#[derive(Debug, Default)]
struct Store(Mutex<Hashes>);

#[derive(Debug, Default)]
struct Hashes {
    verified: HashSet<String>,
    running: usize,
    running_max: usize,
    total: usize,
}

impl CredentialStore for Store {
    fn permits(&self, _: Option<&Credentials>, _: &[Permission]) -> bool {
        true
    }

    fn check(&self, caller: &Credentials) -> PasswordCheck {
        let is_verified = self.0.lock().unwrap().verified.contains(&caller.username);
        match is_verified {
            true if caller.password == "secret" => PasswordCheck::Correct,
            false if caller.username.starts_with("user") => {
                PasswordCheck::NeedsHash { bytes: 19 << 20 }
            }
            _ => PasswordCheck::Wrong,
        }
    }

    fn verify(&self, caller: &Credentials) -> bool {
        let mut hashes = self.0.lock().unwrap();
        hashes.running += 1;
        hashes.total += 1;
        hashes.running_max = hashes.running_max.max(hashes.running);
        drop(hashes);
        std::thread::sleep(HASH_TIME);
        let mut hashes = self.0.lock().unwrap();
        hashes.running -= 1;
        if caller.password == "secret" {
            hashes.verified.insert(caller.username.clone());
        }
        caller.password == "secret"
    }
}

fn with_node<F>(memory_bytes: u64, test: impl FnOnce(Host, Arc<Store>) -> F)
where
    F: Future<Output = ()> + Send + 'static,
{
    let store = Arc::new(Store::default());
    let cluster = InProcessCluster::start(1, 0, |options| {
        options.credential_store = Some(store.clone());
        options.memory = wallaby_runtime::memory::MemoryLimit::new(memory_bytes);
    });
    cluster.join(cluster.spawn(test(cluster.host(0), store)));
}

/// Logs in from the host with this number, as the HTTP server does. Returns the error and the time.
async fn log_in(
    node: Host,
    host: u8,
    username: String,
    password: String,
) -> (Option<LoginError>, Duration) {
    let (started, address) = (Instant::now(), IpAddr::from(Ipv4Addr::new(10, 0, 0, host)));
    let credentials = Some(Credentials { username, password });
    let client = node.users().log_in(credentials, Some(address)).await;
    client.delay_rejection().await;
    (client.login_error(), started.elapsed())
}

/// Returns the time that a login with the right password takes.
async fn succeed(node: &Host, host: u8, username: &str) -> Duration {
    let (error, time) = log_in(node.clone(), host, username.into(), "secret".into()).await;
    assert_eq!(error, None, "{username}");
    time
}

/// Starts connections from host 1 that guess forever, and abandon each guess after `guess_timeout`.
fn guess(node: &Host, count: u32, guess_timeout: Duration, name: fn(u32) -> String) -> JoinSet<()> {
    let guesser = |number: u32| {
        let node = node.clone();
        async move {
            for round in (number..).step_by(count as usize) {
                let attempt = log_in(node.clone(), 1, name(round), round.to_string());
                drop(timeout(guess_timeout, attempt).await);
            }
        }
    };
    (0..count).map(guesser).collect()
}

#[test]
fn abandoned_hashes_keep_their_memory() {
    simulated(|| {
        for (memory_bytes, running_max) in [(2 << 30, 2), (400 << 20, 1), (128 << 20, 1)] {
            with_node(memory_bytes, |node, store| async move {
                let _guessers = guess(&node, 4, Duration::from_millis(4), |n| format!("user{n}"));
                sleep(SECOND).await;
                assert_eq!(store.0.lock().unwrap().running_max, running_max);
            });
        }
    });
}

#[test]
fn guessers_do_not_delay_a_first_login() {
    simulated(|| {
        let names: [fn(u32) -> String; 2] = [|_| "user".to_owned(), |n| format!("unknown{n}")];
        for name in names {
            for (count, guess_timeout) in [(4, Duration::from_millis(4)), (100, 60 * SECOND)] {
                with_node(256 << 20, |node, _| async move {
                    let _guessers = guess(&node, count, guess_timeout, name);
                    sleep(SECOND).await;
                    assert!(succeed(&node, 1, "user-other").await <= 3 * HASH_TIME);
                    // Even with the guessers' address and name.
                    let time = succeed(&node, 1, "user").await;
                    assert!(time < SECOND, "{time:?}");
                    assert!(succeed(&node, 1, "user").await < HASH_TIME);
                    assert!(succeed(&node, 2, "user").await < HASH_TIME);
                });
            }
        }
    });
}

#[test]
fn guessing_is_slow_even_without_waiting() {
    simulated(|| {
        with_node(2 << 30, |node, store| async move {
            let guess_timeout = Duration::from_millis(4);
            let guessers = guess(&node, 8, guess_timeout, |_| "user".to_owned());
            sleep(3 * SECOND).await;
            let total = store.0.lock().unwrap().total;
            assert!((5..=35).contains(&total), "{total} guesses");
            // A cached password does not show itself to the guesser by a fast response.
            assert!(succeed(&node, 2, "user").await <= 3 * HASH_TIME);
            drop(guessers);
            let wrong = log_in(node.clone(), 1, "user".into(), "wrong".into());
            let right = async {
                sleep(SECOND / 100).await;
                succeed(&node, 1, "user").await
            };
            assert!(tokio::join!(wrong, right).1 > 10 * guess_timeout);
        });
    });
}

#[test]
fn waiting_logins_are_bounded_and_rejections_are_paced() {
    simulated(|| {
        with_node(2 << 30, |node, _| async move {
            let attempt = |n: u32| log_in(node.clone(), 1, "user".into(), n.to_string());
            let started = Instant::now();
            for n in 0..25 {
                assert_eq!(attempt(n).await.0, Some(LoginError::Rejected));
            }
            assert!(started.elapsed() >= 9 * SECOND);
            let mut attempts: JoinSet<_> = (0..3000).map(attempt).collect();
            sleep(SECOND / 10).await;
            assert!(succeed(&node, 2, "user").await <= 3 * HASH_TIME);
            let ended = std::iter::from_fn(|| attempts.try_join_next());
            let errors = ended.map(|ended| ended.unwrap().0);
            let overloaded = errors
                .filter(|it| *it == Some(LoginError::Overloaded))
                .count();
            assert!(overloaded > 900, "{overloaded} were turned away");
        });
    });
}
