//! The chart's checks of the running release, against a server with the part of Kubernetes' API
//! that Helm's `lookup` needs.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{TcpListener, TcpStream};
use std::{fs, thread};

use serde_json::{Value, json};
use wal_tests::third_party::Setup;

use super::{helm, secret, setup};

/// The response to a GET request. `pods` has a letter for each voter: ready, unready, terminating
/// or missing.
fn object(path: &str, pods: &str) -> Option<Value> {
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
        "/apis/apps/v1/namespaces/shop/statefulsets/wallaby" => json!({
            "apiVersion": "apps/v1",
            "kind": "StatefulSet",
            "metadata": {
                "name": "wallaby",
                "labels": {"app.kubernetes.io/managed-by": "Helm"},
                "annotations": {
                    "meta.helm.sh/release-name": "wallaby",
                    "meta.helm.sh/release-namespace": "shop",
                },
            },
            "spec": {"replicas": pods.len()},
        }),
        "/api/v1/namespaces/shop/secrets/old" => {
            let users = r#"[{"username": "wallaby-node", "perms": ["join"]}]"#;
            secret("old", &[("users.json", users)])
        }
        "/api/v1/namespaces/shop/secrets/new" => {
            let users = r#"[{"username": "wallaby-node", "perms": ["join", "status"]}]"#;
            secret("new", &[("users.json", users), ("ca.crt", "PEM")])
        }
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
fn respond(mut stream: &TcpStream, pods: &str) -> Option<()> {
    let lines = BufReader::new(stream).lines().map_while(Result::ok);
    let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
    let path = head.first()?.split([' ', '?']).nth(1)?;
    let (status, body) =
        object(path, pods).map_or((404, String::new()), |it| (200, it.to_string()));
    let headers = "Content-Type: application/json\r\nConnection: close";
    drop(write!(
        stream,
        "HTTP/1.1 {status} -\r\n{headers}\r\n\r\n{body}"
    ));
    Some(())
}

fn upgrade(setup: &Setup, pods: &str, values: &Value) -> Result<String, String> {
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
        scope.spawn(|| while respond(&listener.accept().unwrap().0, pods).is_some() {});
        let words = [
            "template",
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
            upgrade(&setup, pods, &json!({ "voters": voters })),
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
    for key in ["httpTLS", "auth"] {
        let with = |name| upgrade(&setup, "rrr", &json!({ key: {"secretName": name} }));
        let error = with("old").unwrap_err();
        assert!(error.contains("the preStop hook needs"), "{error}");
        with("new").unwrap();
    }
}
