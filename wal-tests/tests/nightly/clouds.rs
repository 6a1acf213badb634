//! Archiving to cloud object stores. Azure is tested against Microsoft's emulator, which verifies
//! signatures. Google Cloud Storage is tested without authentication against the S3 server, because
//! its XML API uses the same requests.

use std::process::Command;
use std::time::Instant;

use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::ports;
use wal_tests::process::binary;
use wal_tests::s3::{KEYS, Server, serve_s3};
use wal_tests::third_party::{NO_PROXIES, Setup, command};

use super::archive::wait_restored;

#[test]
fn archive_restores_from_azure() {
    let setup = Setup::new("azure");
    let is_served = || setup.can_reach_registry(command(&["npm", "view", AZURITE, "version"]));
    if !setup.has(&[&["npm", "--version"]]) || !is_served() {
        return;
    }
    let here = |words: &[&str]| {
        let mut command = command(words);
        command.current_dir(setup.path(""));
        command
    };
    let install = [
        "npm",
        "install",
        "--prefix=.",
        "--ignore-scripts",
        "--no-audit",
    ];
    setup.run(here(&[&install[..], &[AZURITE, CLIENT]].concat()));
    let port = ports::reserve(1)[0];
    let mut server = here(&[
        "node_modules/.bin/azurite-blob",
        "--silent",
        "--disableTelemetry",
    ]);
    server.args(["--skipApiVersionCheck", "--blobPort", &port.to_string()]);
    let _server = Server::start(&mut server, port);
    let cluster = prepare("az://bucket/a");
    let url = format!("http://127.0.0.1:{port}");
    let mut make = here(&["node", "-e", MAKE_CONTAINER, &url]);
    make.envs(NO_PROXIES);
    setup.run(make);
    let variables = [
        ("AZURE_STORAGE_USE_EMULATOR", "true"),
        ("AZURITE_BLOB_STORAGE_URL", &url),
    ];
    round_trip(&setup, cluster, &variables);
}

#[test]
fn archive_restores_from_gcs() {
    let setup = Setup::new("google");
    let Some((_server, port)) = serve_s3(&setup) else {
        return;
    };
    let url = format!("http://127.0.0.1:{port}");
    let variables = [("GOOGLE_BEARER_TOKEN", "any"), ("GOOGLE_BASE_URL", &url)];
    round_trip(&setup, prepare("gs://bucket/a"), &variables);
}

/// Object stores charge per request and, unlike a local directory, are slower than a commit.
#[test]
fn steady_load_uploads_one_object_per_second() {
    let setup = Setup::new("s3");
    let Some((_server, port)) = serve_s3(&setup) else {
        return;
    };
    let url = format!("s3://bucket/a?endpoint=http://127.0.0.1:{port}&region=us-east-1");
    let mut cluster = ProcessCluster::prepare(1, &Formation::Join, &["-archive", &url]);
    for (name, value) in KEYS.into_iter().chain(NO_PROXIES) {
        cluster.set_variable(name, value);
    }
    let begun = Instant::now();
    cluster.start_all(&Formation::Join);
    let (client, address) = (cluster.client(), cluster.address(0));
    let _ = client
        .execute_sql(address, "CREATE TABLE t(v)")
        .expect_success();
    while begun.elapsed().as_secs() < 8 {
        let _ = client
            .execute_sql(address, "INSERT INTO t VALUES(1)")
            .expect_success();
    }
    let counted = client.json(address, "/debug/vars").unwrap();
    let objects = counted["archive"]["batches"].as_u64().unwrap();
    let seconds = begun.elapsed().as_secs();
    assert!(
        (1..=2 * seconds).contains(&objects),
        "{objects} in {seconds} s"
    );
}

fn prepare(url: &str) -> ProcessCluster {
    let flags = [
        "-archive",
        url,
        "-archive-pages-int=1s",
        "-archive-copy-int=3s",
    ];
    ProcessCluster::prepare(1, &Formation::Join, &flags)
}

/// Archives and restores twice, to cover multipart uploads and a node that resumes an existing
/// archive.
fn round_trip(setup: &Setup, mut cluster: ProcessCluster, variables: &[(&str, &str)]) {
    for (name, value) in variables.iter().chain(&NO_PROXIES) {
        cluster.set_variable(name, value);
    }
    let file = setup.path("restored.db");
    for table in ["one", "two"] {
        cluster.start_all(&Formation::Join);
        let (client, address) = (cluster.client(), cluster.address(0));
        let sql = format!("CREATE TABLE {table} AS SELECT randomblob(9000000)");
        let _ = client.execute_sql(address, &sql).expect_success();
        let expected = client.snapshot(address).unwrap();
        let mut restore = Command::new(binary());
        restore
            .args(["restore", cluster.flag(0, "-archive")])
            .arg(&file);
        restore.envs(variables.iter().copied());
        wait_restored(&mut cluster, restore, &file, &expected.bytes);
        cluster.kill(0);
    }
}

const AZURITE: &str = "azurite@3.35.0";
const CLIENT: &str = "@azure/storage-blob@12.28.0";
const MAKE_CONTAINER: &str = "const it = require('@azure/storage-blob')
    const { credential } = it.BlobServiceClient.fromConnectionString('UseDevelopmentStorage=true')
    new it.ContainerClient(process.argv[1] + '/devstoreaccount1/bucket', credential).create()";
