//! Upgrades of a release. The chart's checks run against a server with the part of Kubernetes' API
//! that Helm's `lookup` needs.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{TcpListener, TcpStream};
use std::path::PathBuf;
use std::{env, fs, thread};

use serde_json::{Value, json};
use wal_tests::third_party::Setup;

use super::pods::Pods;
use super::{GENERATED_USERS, admin_password};
use super::{VOTERS, assert_rows, execute, helm, helm_on, install, parse, secret, setup};

/// The metadata of an object that belongs to the release.
fn owned(name: &str) -> Value {
    json!({
        "name": name,
        "labels": {"app.kubernetes.io/managed-by": "Helm"},
        "annotations": {
            "meta.helm.sh/release-name": "wallaby",
            "meta.helm.sh/release-namespace": "shop",
        },
    })
}

/// The response to a GET request. `pods` has a letter for each voter: ready, unready, terminating
/// or missing.
fn object(path: &str, pods: &str, secrets: &[Value]) -> Option<Value> {
    if let Some(name) = path.strip_prefix("/api/v1/namespaces/shop/secrets/") {
        let mut secret = secrets
            .iter()
            .find(|it| it["metadata"]["name"] == name)?
            .clone();
        secret["metadata"] = owned(name);
        return Some(secret);
    }
    let resources = |version: &str, kinds: &[&str]| {
        let resource = |kind: &&str| {
            let name = format!("{}s", kind.to_lowercase());
            json!({"name": name, "kind": kind, "namespaced": true, "verbs": ["get"]})
        };
        let resources: Value = kinds.iter().map(resource).collect();
        json!({"kind": "APIResourceList", "groupVersion": version, "resources": resources})
    };
    Some(match path {
        "/version" => json!({"major": "1", "minor": "34", "gitVersion": "v1.34.0"}),
        "/api" => json!({"kind": "APIVersions", "versions": ["v1"]}),
        "/apis" => {
            let group = |name| {
                let version = json!({"groupVersion": format!("{name}/v1"), "version": "v1"});
                json!({"name": name, "versions": [version], "preferredVersion": version})
            };
            json!({"kind": "APIGroupList", "groups": [group("apps"), group("policy")]})
        }
        "/api/v1" => resources("v1", &["Pod", "Secret", "Service"]),
        "/apis/policy/v1" => resources("policy/v1", &["PodDisruptionBudget"]),
        "/apis/apps/v1" => resources("apps/v1", &["StatefulSet"]),
        "/apis/apps/v1/namespaces/shop/statefulsets/wallaby" if !pods.is_empty() => json!({
            "apiVersion": "apps/v1",
            "kind": "StatefulSet",
            "metadata": owned("wallaby"),
            "spec": {"replicas": pods.len()},
        }),
        _ => {
            let ordinal = path.strip_prefix("/api/v1/namespaces/shop/pods/wallaby-")?;
            let state = pods
                .chars()
                .nth(ordinal.parse().ok()?)
                .filter(|it| *it != 'm')?;
            let ready = if state == 'u' { "False" } else { "True" };
            json!({
                "apiVersion": "v1",
                "kind": "Pod",
                "metadata": {"deletionTimestamp": (state == 't').then_some("2026-01-01T00:00:00Z")},
                "status": {"conditions": [{"type": "Ready", "status": ready}]},
            })
        }
    })
}

/// Answers one request. Returns `None` for a connection without one.
fn respond(mut stream: &TcpStream, pods: &str, secrets: &[Value]) -> Option<()> {
    let lines = BufReader::new(stream).lines().map_while(Result::ok);
    let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
    let path = head.first()?.split([' ', '?']).nth(1)?;
    let (status, body) =
        object(path, pods, secrets).map_or((404, String::new()), |it| (200, it.to_string()));
    let headers = "Content-Type: application/json\r\nConnection: close";
    drop(write!(
        stream,
        "HTTP/1.1 {status} -\r\n{headers}\r\n\r\n{body}"
    ));
    Some(())
}

/// Runs a command of `helm` without effect, on a release with these pods and Secrets.
fn dry_run(
    setup: &Setup,
    command: &str,
    (pods, secrets): (&str, &[Value]),
    values: &Value,
) -> Result<String, String> {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let (address, file) = (listener.local_addr().unwrap(), setup.path("kubeconfig"));
    let config = json!({
        "current-context": "test",
        "contexts": [{"name": "test", "context": {"cluster": "test"}}],
        "clusters": [{"name": "test", "cluster": {"server": format!("http://{address}")}}],
    });
    fs::write(&file, config.to_string()).unwrap();
    let config = format!("--kubeconfig={}", file.display());
    thread::scope(|scope| {
        scope.spawn(|| while respond(&listener.accept().unwrap().0, pods, secrets).is_some() {});
        let words = [
            command,
            "--dry-run=server",
            "--disable-openapi-validation",
            &config,
            "wallaby",
        ];
        let rendered = helm(setup, &words, values);
        drop(TcpStream::connect(address));
        rendered
    })
}

/// The notes that an installation prints.
pub(super) fn notes(setup: &Setup, values: &Value) -> String {
    let printed = dry_run(setup, "install", ("", &[]), values).unwrap();
    printed.split_once("\nNOTES:\n").unwrap().1.to_owned()
}

#[test]
#[ignore = "third party: cargo test-all --ci"]
fn upgrade_is_rejected_while_another_voter_is_down() {
    let Some(setup) = setup() else { return };
    for (pods, voters, expected) in [
        ("rrr", json!({}), None),
        ("urr", json!({}), Some("while wallaby-0 is not ready")),
        ("rmr", json!({}), Some("while wallaby-1 is not ready")),
        ("trr", json!({}), Some("while wallaby-0 is not ready")),
        (
            "rru",
            json!({"count": 5}),
            Some("while wallaby-2 is not ready"),
        ),
        ("urr", json!({"allowUnsafeUpgrade": true}), None),
        // The update starts with the pod that is down, or there is no quorum to lose.
        ("rru", json!({}), None),
        ("uuu", json!({}), None),
        // Removed members are never ready.
        ("ruu", json!({"count": 1}), Some("confirmScaleDownTo=1")),
        ("rrruu", json!({"count": 3, "confirmScaleDownTo": 3}), None),
    ] {
        match (
            dry_run(
                &setup,
                "template",
                (pods, &[]),
                &json!({"auth": {"open": true}, "voters": voters}),
            ),
            expected,
        ) {
            (Ok(_), None) => {}
            (Err(error), Some(expected)) if error.contains(expected) => {}
            (result, _) => panic!("{pods} with {voters}: {:?}", result.map(drop)),
        }
    }
}

#[test]
#[ignore = "third party: cargo test-all --ci"]
fn upgrade_is_rejected_if_the_hook_could_not_work() {
    let Some(setup) = setup() else { return };
    let users = |perms| json!([{"username": "wallaby-node", "perms": perms}]).to_string();
    let secrets = [
        secret("old", &[("users.json", &users(["join"]))]),
        secret(
            "new",
            &[("users.json", &users(["status"])), ("ca.crt", "PEM")],
        ),
    ];
    for key in ["httpTLS", "auth"] {
        let with = |name| {
            let mut values = json!({"auth": {"open": true}});
            values[key] = json!({ "secretName": name });
            dry_run(&setup, "template", ("rrr", &secrets), &values)
        };
        let error = with("old").unwrap_err();
        assert!(error.contains("the preStop hook needs"), "{error}");
        with("new").unwrap();
    }
}

#[test]
#[ignore = "third party: cargo test-all --ci"]
fn only_the_first_installation_generates_a_password() {
    let Some(setup) = setup() else { return };
    let users_after = |release: (&str, &[Value]), auth: Value| {
        let objects = parse(&dry_run(
            &setup,
            "template",
            release,
            &json!({ "auth": auth }),
        )?);
        let is_it = |it: &Value| it["metadata"]["name"] == GENERATED_USERS;
        Ok::<_, String>(objects.into_iter().find(is_it))
    };
    let with = |name| json!({"users": [{"username": name, "password": "p", "perms": []}]});
    let first = [users_after(("", &[]), json!({})).unwrap().unwrap()];
    let password = admin_password(&first[0]);
    assert!(password.is_some());
    for (auth, expected) in [
        (json!({}), &password),
        (with("app"), &password),
        (with("admin"), &None),
    ] {
        let secret = users_after(("rrr", &first), auth).unwrap().unwrap();
        assert_eq!(admin_password(&secret), *expected);
    }

    let listed = [users_after(("", &[]), with("app")).unwrap().unwrap()];
    assert_eq!(admin_password(&listed[0]), None);
    for secrets in [&[][..], &listed] {
        let error = users_after(("rrr", secrets), json!({})).unwrap_err();
        assert!(error.contains("auth.open=true"), "{error}");
    }
    let error = helm(&setup, &["template", "--is-upgrade"], &json!({})).unwrap_err();
    assert!(error.contains("auth.open=true"), "{error}");
    assert_eq!(users_after(("rrr", &[]), json!({"open": true})), Ok(None));
}

#[test]
#[ignore = "run before a release, with WAL_OLD_BINARY and WAL_OLD_CHART; see wal-tests/README.md"]
fn previous_release_upgrades_with_its_values_by_hand() {
    let variables = ["WAL_OLD_BINARY", "WAL_OLD_CHART"];
    let [binary, chart] = variables.map(|name| PathBuf::from(env::var_os(name).expect(name)));
    let setup = setup().unwrap();
    let hash = wallaby_http::auth::password::hash("secret").unwrap();
    let values = json!({
        "auth": {"users": [{"username": "app", "password": hash, "perms": ["query", "execute"]}]},
        "archive": {"claimName": "backups"},
    });
    let mut objects = parse(&helm_on(&chart, &setup, &["template", "wallaby"], &values).unwrap());
    let (mut pods, app) = (Pods::create(objects.clone()).unwrap(), ["-u", "app:secret"]);
    pods.use_binary(&binary);
    install(&setup, &values, &mut pods);
    execute(&pods, 0, "CREATE TABLE t(v)", &app);

    objects.retain(|it| it["kind"] == "Secret");
    pods.upgrade(parse(
        &dry_run(&setup, "template", ("rrr", &objects), &values).unwrap(),
    ));
    for pod in [2, 1, 0] {
        assert!(pods.pre_stop(pod));
        pods.stop(pod);
        execute(&pods, (pod + 1) % 3, "INSERT INTO t VALUES(1)", &app);
        if pod == 2 {
            // The leader that must admit this pod again has the previous version.
            pods.destroy(pod);
        }
        pods.start_all();
        let status = "kubectl exec -n shop wallaby-0 -- /wallaby status --wait-seconds=60";
        pods.kubectl(status).unwrap();
    }
    assert_rows(&mut pods, VOTERS, 3, &app);
}
