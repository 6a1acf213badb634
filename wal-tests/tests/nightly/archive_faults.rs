//! Archiving to an object store that throttles requests, loses or truncates responses, and returns
//! unordered listings.
//!
//! `WAL_FAULTS=10000` runs until 10000 faults have been injected, instead of 300.

use std::io::Write as _;
use std::path::Path;
use std::process::Command;
use std::thread::sleep;
use std::time::{Duration, SystemTime};

use wal_tests::certificates::CertificateAuthority;
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::ports;
use wal_tests::s3::{KEYS, Server};
use wal_tests::scratch;
use wal_tests::seed::seed;
use wal_tests::subprocess::isolated_with;
use wal_tests::third_party::{NO_PROXIES, Setup, sources};
use wallaby_archive::{Error, Folder, Name, Store, Target, TimelineTree, Upload, restore};

#[test]
fn archive_restores_despite_store_faults() {
    let trusted = scratch::on_disk();
    let trusted = ("SSL_CERT_DIR", trusted.path().to_str().unwrap());
    let variables: Vec<_> = KEYS
        .into_iter()
        .chain(NO_PROXIES)
        .chain([trusted])
        .collect();
    isolated_with(&variables, || {
        let setup = Setup::new("a store with faults");
        let Some(python) = setup.python(&sources("s3").join("requirements.txt")) else {
            return;
        };
        let ca = CertificateAuthority::new("store");
        let trusted = std::env::var("SSL_CERT_DIR").unwrap();
        ca.write(&Path::new(&trusted).join("store.pem"));
        let pair = ca.issue("store");
        let [certificate, key, count] = ["cert.pem", "key.pem", "count"].map(|it| setup.path(it));
        std::fs::write(&certificate, pair.certificate).unwrap();
        std::fs::write(&key, pair.key).unwrap();
        let port = ports::reserve(1)[0];
        let mut server = Command::new(&python);
        server.arg(sources("s3").join("faults.py"));
        server.args([&port.to_string(), &seed().to_string(), "40"]);
        server.args([&count, &certificate, &key]);
        let _server = Server::start(&mut server, port);
        let (objects, expected) = history(&setup.path("history"));
        let wanted = std::env::var("WAL_FAULTS").map_or(300, |number| number.parse().unwrap());
        let is_enough = || {
            let made = std::fs::read_to_string(&count).unwrap_or_default();
            made.parse::<u32>().is_ok_and(|made| made >= wanted)
        };
        let at = &format!("endpoint=https://127.0.0.1:{port}&region=here");
        std::thread::scope(|scope| {
            scope.spawn(|| {
                upload_through_outage(&Store::open(&format!("s3://bucket/away?{at}")).unwrap());
            });
            for thread in 0..THREADS {
                let (setup, objects, expected, is_enough) =
                    (&setup, &objects, &expected, &is_enough);
                scope.spawn(move || {
                    let file = setup.path(&format!("{thread}.db"));
                    for round in 0.. {
                        let url = format!("s3://bucket/{thread}/{round}?{at}");
                        round_trip(&Store::open(&url).unwrap(), objects, expected, &file);
                        if is_enough() {
                            return;
                        }
                    }
                });
            }
        });
    });
}

/// A multipart upload must survive an outage that outlasts the retries of a single request.
fn upload_through_outage(store: &Store) {
    let name = Name::Snapshot(1);
    let bytes: Vec<u8> = (0..5_000_000_u32).flat_map(u32::to_le_bytes).collect();
    let mut upload = retry(|| Upload::start(store, name, bytes.len() as u64, SystemTime::now()));
    upload.write_all(&bytes).unwrap();
    upload.finish().unwrap();
    assert!(store.get(name).unwrap() == bytes);
}

/// Runs a node to produce an archive. Returns its objects and the database that they restore to.
fn history(dir: &Path) -> (Vec<(Name, Vec<u8>)>, Vec<u8>) {
    let url = format!("file://{}", dir.display());
    let flags = [
        "-archive",
        &url,
        "-archive-pages-int=1s",
        "-archive-copy-int=3s",
    ];
    let mut cluster = ProcessCluster::start(1, &Formation::Join, &flags);
    let (leader, client) = (cluster.wait_leader(), cluster.client().clone());
    let write = |sql: &str| {
        let _ = client
            .execute_sql(cluster.address(leader), sql)
            .expect_success();
    };
    write("CREATE TABLE t(id INTEGER PRIMARY KEY, v)");
    // Too large to arrive in one chunk of a response body.
    write("INSERT INTO t(v) VALUES (randomblob(1500000))");
    for _ in 0..40 {
        write("INSERT INTO t(v) VALUES (hex(randomblob(5000)))");
        sleep(Duration::from_millis(200));
    }
    let expected = client.snapshot(cluster.address(leader)).unwrap().bytes;
    let (store, file) = (Store::open(&url).unwrap(), dir.with_extension("db"));
    cluster.wait("the archive to catch up", |_| {
        let restored = restored(&store, &file).map_err(|error| error.to_string())?;
        (restored == expected)
            .then_some(())
            .ok_or("not yet".to_owned())
    });
    drop(cluster);
    let kinds = [Folder::Snapshots, Folder::Incrementals, Folder::Log].into_iter();
    let names = kinds.flat_map(|kind| store.list(kind, 0..u64::MAX).unwrap());
    let objects = names.map(|name| (name, store.get(name).unwrap()));
    (objects.collect(), expected)
}

fn round_trip(store: &Store, objects: &[(Name, Vec<u8>)], expected: &[u8], file: &Path) {
    let now = SystemTime::now();
    for (name, bytes) in objects {
        retry(|| {
            if name.folder() == Folder::Log {
                return store.put(*name, bytes);
            }
            let mut upload = Upload::start(store, *name, bytes.len() as u64, now)?;
            let file = |source| Error::File {
                file: store.key_of(*name).into(),
                source,
            };
            upload.write_all(bytes).map_err(file)?;
            upload.finish()
        });
    }
    assert!(retry(|| restored(store, file)) == expected);
    let names: Vec<_> = objects.iter().map(|(name, _)| *name).collect();
    retry(|| store.remove(&names));
    let left = retry(|| store.list(Folder::Log, 0..u64::MAX));
    assert!(left.is_empty(), "{left:?}");
}

fn restored(store: &Store, file: &Path) -> Result<Vec<u8>, Error> {
    restore(
        &TimelineTree::load(store)?,
        None,
        Target::Newest,
        file,
        &mut |_| {},
    )?;
    let bytes = std::fs::read(file).unwrap();
    std::fs::remove_file(file).unwrap();
    Ok(bytes)
}

/// Retries store and file errors, as a node does. Any other error, such as corrupt data, fails the
/// test.
#[track_caller]
fn retry<T>(mut work: impl FnMut() -> Result<T, Error>) -> T {
    let mut errors = Vec::new();
    for _ in 0..ATTEMPTS {
        match work() {
            Ok(done) => return done,
            Err(error @ (Error::Store { .. } | Error::File { .. })) => errors.push(error),
            Err(error) => panic!("{error}"),
        }
    }
    panic!("still failing after {ATTEMPTS} attempts: {errors:#?}");
}

const THREADS: u32 = 12;
const ATTEMPTS: u32 = 20;
