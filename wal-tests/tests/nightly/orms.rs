//! Unmodified libSQL clients and ORMs run concurrent transactions: directly, behind nginx, and
//! while the leader is killed. Their programs are in `wal-tests/clients`.

use std::fs;
use std::path::Path;
use std::process::Command;

use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::orm_workload;
use wal_tests::process::binary;
use wal_tests::third_party::{NO_PROXIES, Setup, command, copy, go, sources};
use wallaby_http::Page;

#[test]
fn libsql_client_transactions_work() {
    run_javascript("libsql", &[], &["node", "main.js"]);
}

#[test]
fn drizzle_transactions_work() {
    run_javascript("drizzle", &[], &["node", "drizzle.js"]);
}

#[test]
fn kysely_transactions_work() {
    run_javascript("drizzle", &[], &["node", "kysely.js"]);
}

#[test]
fn prisma_transactions_work() {
    let generate = ["npx", "prisma", "generate", "--schema", "workload.prisma"];
    let program = ["node", "--import", "tsx", "main.js"];
    run_javascript("prisma", &[&generate], &program);
}

#[test]
fn python_libsql_transactions_work() {
    run_python("libsql");
}

#[test]
fn sqlalchemy_transactions_work() {
    run_python("sqlalchemy");
}

#[test]
fn sqlalchemy_threads_share_one_connection() {
    run_python("sqlalchemy-threads");
}

#[test]
fn sqlalchemy_async_transactions_work() {
    run_python("sqlalchemy-async");
}

#[test]
fn gorm_transactions_work() {
    let setup = Setup::new("gorm");
    let Some(project) = setup.go(&sources("gorm")) else {
        return;
    };
    setup.run(go(&project, &["build", "-mod=readonly", "-o", "workload"]));
    orm_workload::run_all(&setup, &|| Command::new(project.join("workload")));
}

#[test]
fn drizzle_bank_keeps_its_balance() {
    let setup = Setup::new("drizzle");
    if let Some(project) = setup.javascript(&sources("drizzle")) {
        copy_listing("concurrent", "retry.js", &project);
        orm_workload::run_bank(&setup, in_project(&project, &["node", "bank.js"]));
    }
}

#[test]
fn gorm_bank_keeps_its_balance() {
    let setup = Setup::new("gorm");
    if let Some(project) = setup.go(&sources("gorm")) {
        copy_listing("gorm", "retry.go", &project.join("bank"));
        setup.run(go(
            &project,
            &["build", "-mod=readonly", "-o", "teller", "./bank"],
        ));
        orm_workload::run_bank(&setup, Command::new(project.join("teller")));
    }
}

/// Writes a file that a page of the manual shows.
fn copy_listing(page: &str, file: &str, dir: &Path) {
    let text = Page::find(page).unwrap().text;
    let (_, rest) = text.split_once(&format!("// {file}\n")).unwrap();
    fs::write(dir.join(file), rest.split_once("```").unwrap().0).unwrap();
}

#[test]
fn gorm_guide_works() {
    let setup = Setup::new("gorm");
    if let Some(project) = setup.go(&sources("gorm")) {
        follow_guide(&setup, &project, "export CGO_ENABLED=0\n".to_owned());
    }
}

#[test]
fn sqlalchemy_guide_works() {
    let setup = Setup::new("sqlalchemy");
    let folder = sources("python-libsql");
    let Some(python) = setup.python(&folder.join("requirements.txt")) else {
        return;
    };
    let project = setup.path("project");
    copy(&folder, &project);
    let programs = python.parent().unwrap().display();
    follow_guide(
        &setup,
        &project,
        format!("export PATH='{programs}':$PATH\n"),
    );

    let cluster = ProcessCluster::start(1, &Formation::Join, &[]);
    let defects = [python.to_str().unwrap(), "defects.py", cluster.address(0)];
    setup.run(in_project(&project, &defects));
}

#[test]
fn drizzle_guide_works() {
    follow_javascript_guide("drizzle");
}

#[test]
fn prisma_guide_works() {
    follow_javascript_guide("prisma");
}

#[test]
fn tenants_guide_works() {
    let setup = Setup::new("tenants");
    if let Some(project) = setup.javascript(&sources("drizzle")) {
        let wallaby = format!("wallaby() {{ '{}' \"$@\"; }}\n", binary().display());
        follow_guide(&setup, &project, wallaby);
    }
}

/// The program checks the final data. With four nodes, some of its requests are forwarded.
#[test]
fn tenants_are_managed_while_nodes_are_killed() {
    let setup = Setup::new("Turso's platform client");
    let Some(project) = setup.javascript(&sources("drizzle")) else {
        return;
    };
    fs::write(project.join("faults"), "").unwrap();
    fs::write(setup.path("users"), orm_workload::USERS).unwrap();
    let auth = format!("-auth={}", setup.path("users").display());
    let flags = [&auth, "-database-sleep-after=2s"];
    let mut cluster = ProcessCluster::start(4, &Formation::Expect, &flags);
    let mut program = in_project(&project, &["node", "platform.js"]);
    program.args(cluster.addresses());
    let rounds = || fs::metadata(project.join("progress")).map_or(0, |it| it.len());
    std::thread::scope(|scope| {
        let running = scope.spawn(|| setup.run(program));
        let wait_round = |cluster: &mut ProcessCluster| {
            let before = rounds();
            cluster.wait("the program to finish a round", |_| {
                let has_advanced = rounds() > before || running.is_finished();
                has_advanced.then_some(()).ok_or_else(String::new)
            });
        };
        for node in 0..cluster.size() {
            wait_round(&mut cluster);
            cluster.kill(node);
            // With two workers, at least one of three rounds has begun after the kill.
            (0..3).for_each(|_| wait_round(&mut cluster));
            cluster.start_node(node);
            cluster.wait_all_ready();
        }
        fs::remove_file(project.join("faults")).unwrap();
        println!("{}", running.join().unwrap());
    });
    wal_tests::databases::wait_settled(&mut cluster);
}

/// Installs the project in `folder`, runs the `build` commands, and then runs `program` as a workload.
#[track_caller]
fn run_javascript(folder: &'static str, build: &[&[&str]], program: &[&str]) {
    let setup = Setup::new(folder);
    let Some(project) = setup.javascript(&sources(folder)) else {
        return;
    };
    let workers = sources("libsql").join("workload.js");
    fs::copy(workers, project.join("workload.js")).unwrap();
    for words in build {
        setup.run(in_project(&project, words));
    }
    orm_workload::run_all(&setup, &|| in_project(&project, program));
}

#[track_caller]
fn run_python(mode: &'static str) {
    let setup = Setup::new(mode);
    let folder = sources("python-libsql");
    let Some(python) = setup.python(&folder.join("requirements.txt")) else {
        return;
    };
    let program = [python.to_str().unwrap(), "workload.py", mode];
    orm_workload::run_all(&setup, &|| in_project(&folder, &program));
}

/// Follows a guide of the manual, through a follower. A block that starts with a comment is the
/// file that the comment names. A `console` block has commands, each followed by expected output.
#[track_caller]
fn follow_guide(setup: &Setup, project: &Path, mut exports: String) {
    let name = setup.what();
    let mut cluster = orm_workload::start_cluster(setup);
    let follower = (cluster.wait_leader() + 1) % 3;
    let guide = Page::find(name).unwrap().text.replace("\\\n", "");
    let guide = guide.replace("localhost:4001", cluster.address(follower));
    for block in guide.split("```").skip(1).step_by(2) {
        let (language, text) = block.split_once('\n').unwrap();
        if language != "console" {
            let comment = text.lines().next().unwrap();
            let file = project.join(comment.split_once(' ').unwrap().1);
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, text).unwrap();
            continue;
        }
        for step in format!("\n{text}").split("\n$ ").skip(1) {
            let (line, expected) = step.split_once('\n').unwrap_or((step, ""));
            if let Some(packages) = line.strip_prefix("npm install ") {
                // The pinned versions are already installed.
                let manifest = fs::read_to_string(project.join("package.json")).unwrap();
                let is_pinned = |package| manifest.contains(&format!("\"{package}\":"));
                assert!(packages.split(' ').all(is_pinned), "{line}");
            } else if line.starts_with("export ") {
                exports.extend([line, "\n"]);
            } else {
                let script = format!("{exports}{line}");
                let output = setup.run(in_project(project, &["sh", "-ec", &script]));
                assert!(output.contains(expected.trim()), "{line}\n{output}");
            }
        }
    }
    let _ = cluster.assert_identical();
    cluster.assert_healthy_logs();
}

#[track_caller]
fn follow_javascript_guide(name: &'static str) {
    let setup = Setup::new(name);
    if let Some(project) = setup.javascript(&sources(name)) {
        follow_guide(&setup, &project, String::new());
    }
}

/// A command in a project. The variables keep Prisma from contacting its own servers.
fn in_project(project: &Path, words: &[&str]) -> Command {
    let mut command = command(words);
    command.current_dir(project).envs(NO_PROXIES);
    command.env(
        "PRISMA_SCHEMA_ENGINE_BINARY",
        project.join("schema-engine.js"),
    );
    command.env("CHECKPOINT_DISABLE", "1");
    command
}
