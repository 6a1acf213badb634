//! Schemathesis generates valid and invalid requests from the OpenAPI description, and checks the
//! responses of a cluster against it. Its settings are in `wal-tests/clients/schemathesis`.

use std::process::Command;

use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::seed::seed;
use wal_tests::third_party::{NO_PROXIES, Setup, copy, sources};

/// Anonymous users have only the permissions that the harness and joining nodes need.
const USERS: &str = r#"[
    {"username": "*", "perms": ["backup", "join", "ready", "status"]},
    {"username": "admin", "password": "secret", "perms": ["all"]}
]"#;

#[test]
fn responses_match_the_description() {
    let setup = Setup::new("schemathesis");
    let project = setup.path("project");
    copy(&sources("schemathesis"), &project);
    let Some(python) = setup.python(&project.join("requirements.txt")) else {
        return;
    };
    let users = setup.path("users.json");
    std::fs::write(&users, USERS).unwrap();
    // Generated reads wait for Raft indexes that never come.
    let flags = ["-auth", users.to_str().unwrap(), "-http-max-timeout=2s"];
    let mut cluster = ProcessCluster::start(3, &Formation::Join, &flags);
    let follower = (cluster.wait_leader() + 1) % 3;
    let mut run = Command::new(python.with_file_name("schemathesis"));
    run.arg("run")
        .arg(format!("http://{}/openapi.yaml", cluster.address(follower)))
        .args(["--auth", "admin:secret", "--seed", &seed().to_string()]);
    run.current_dir(project).envs(NO_PROXIES);
    println!("{}", setup.run(run));
    let _ = cluster.assert_identical();
    cluster.assert_healthy_logs();
}
