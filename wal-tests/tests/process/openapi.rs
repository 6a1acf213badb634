//! The OpenAPI description agrees with the routing table. The nightly tests compare it with the
//! responses of a cluster.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};
use wal_tests::cluster::{Formation, ProcessCluster};
use wallaby_http::server::routes::{ROUTES, Route};

#[test]
fn description_matches_the_routing_table() {
    let cluster = ProcessCluster::start(1, &Formation::Join, &[]);
    let get = |path| cluster.client().get(cluster.address(0), path).unwrap().body;
    assert!(get("/console/manual/endpoints").contains("href=\"../../openapi.yaml\""));
    let document: Value = yaml_serde::from_str(&get("/openapi.yaml")).unwrap();
    assert_eq!(document["info"]["version"], env!("CARGO_PKG_VERSION"));
    assert_references_resolve(&document, &document);

    let mut described: BTreeMap<&str, BTreeSet<String>> = BTreeMap::new();
    for (path, item) in document["paths"].as_object().unwrap() {
        let matches = |it: &&Route| path == it.path || it.is_prefix && path.starts_with(it.path);
        let route = ROUTES.iter().find(matches);
        let route = route.unwrap_or_else(|| panic!("{path} has no route"));
        let entries = item.as_object().unwrap().iter();
        for (method, operation) in entries.filter(|(key, _)| *key != "parameters") {
            assert_eq!(permissions(operation), required(route), "{method} {path}");
            let methods = described.entry(route.path).or_default();
            methods.insert(method.to_uppercase());
        }
    }
    for route in ROUTES {
        // A route that accepts any method is described by GET.
        let any = route.methods.is_empty().then_some(&"GET");
        let methods = route.methods.iter().chain(any).map(|&it| it.to_owned());
        let methods: BTreeSet<String> = methods.collect();
        assert_eq!(described.get(route.path), Some(&methods), "{}", route.path);
    }
}

/// The alternative lists of permissions with which the description allows an operation.
fn permissions(operation: &Value) -> Vec<Value> {
    let alternatives = operation["security"].as_array().unwrap().iter();
    let lists = alternatives.filter_map(|it| it.get("basic").cloned());
    lists.filter(|list| *list != json!([])).collect()
}

/// The same according to the routing table.
fn required(route: &Route) -> Vec<Value> {
    let names: Vec<&str> = route.permissions.iter().map(|it| it.name()).collect();
    let per_list = if route.is_hrana() { 1 } else { usize::MAX };
    names.chunks(per_list).map(|list| json!(list)).collect()
}

fn assert_references_resolve(document: &Value, value: &Value) {
    if let Some(reference) = value["$ref"].as_str() {
        assert!(document.pointer(&reference[1..]).is_some(), "{reference}");
    }
    let fields = value.as_object().into_iter().flat_map(|it| it.values());
    for child in fields.chain(value.as_array().into_iter().flatten()) {
        assert_references_resolve(document, child);
    }
}
