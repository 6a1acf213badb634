//! Plain HTTP under a host name, where a browser's GET has neither `Origin` nor `Sec-Fetch-Site`.

use serde_json::json;
use wal_tests::databases::execute;
use wal_tests::scratch;
use wal_tests::subprocess::with_private_network;

use super::query::Console;
use crate::security::users::{UsersFile, user};

/// Opens a page of another site. Any response without a content security policy will do.
fn open_foreign_page(it: &mut Console) {
    let url = format!("http://{}/version", it.address).replace("db1.internal", "evil.test");
    let loaded = it.page.call("Page.navigate", &json!({ "url": url }));
    loaded.unwrap();
    it.page
        .wait_text(&mut it.cluster, env!("CARGO_PKG_VERSION"));
}

fn query_count(it: &Console) -> u64 {
    let client = it.cluster.client();
    let variables = client.json(it.cluster.address(0), "/debug/vars").unwrap();
    variables["http"]["queries"].as_u64().unwrap()
}

/// Queries, follows the changes and downloads a backup in the console.
fn use_console(it: &mut Console, login: &str) {
    it.open(login, "#changes");
    it.page
        .wait_text(&mut it.cluster, "Change data capture is off.");
    it.click("#changes-enable");
    it.page.wait_text(&mut it.cluster, "Live: no changes yet");
    execute(it.cluster.address(0), "default", "CREATE TABLE secret(a)");
    it.page.wait_text(&mut it.cluster, "CREATE TABLE secret(a)");

    it.run("location.hash = 'query'");
    it.shows("#outline summary", &["secret"]);

    let dir = scratch::on_disk();
    let behavior = json!({ "behavior": "allow", "downloadPath": dir.path() });
    it.page.call("Page.setDownloadBehavior", &behavior).unwrap();
    it.run("location.hash = 'backup'");
    it.shows("#backup-form button", &["Download"]);
    it.click("#backup-form button");
    it.cluster.wait("the download", |_| {
        let file = std::fs::read(dir.path().join("backup.sqlite"));
        let is_database = file.is_ok_and(|bytes| bytes.starts_with(b"SQLite format 3"));
        is_database.then_some(()).ok_or("no backup".to_owned())
    });
}

fn assert_only_console_reads(it: &mut Console, login: &str) {
    it.address = it.address.replace("127.0.0.1", "db1.internal");
    use_console(it, login);
    open_foreign_page(it);
    let before = query_count(it);
    let url = json!(format!("http://{}/db/query?q=SELECT+1", it.address));
    // The console's stylesheet would load a URL from the foreign page's variables as its own.
    let style = json!(format!("http://{}/console/style.css", it.address));
    it.run(&format!(
        "new Promise((onerror, onload) => document.head.append(Object.assign(
            document.createElement('link'), {{ rel: 'stylesheet', href: {style}, onload, onerror }}
        ))).then(() => {{}})"
    ));
    for policy in ["unsafe-url", "no-referrer"] {
        // The browser ignores a `referrer` of another origin, and these headers.
        it.run(&format!(
            "fetch({url}, {{ mode: 'no-cors', credentials: 'include', referrerPolicy: '{policy}',
                referrer: {url}, headers: {{ Referer: {url}, 'User-Agent': 'curl' }} }})
                .then(() => {{}}, () => {{}})"
        ));
        it.run(&format!(
            "Object.assign(document.createElement('a'),
                {{ href: {url}, referrerPolicy: '{policy}' }}).click()"
        ));
        let shown = it.cluster.wait("the link to open", |_| {
            let script = "location.pathname == '/db/query' && document.body.innerText";
            let shown = it.page.evaluate(script)?;
            let text = shown.as_str().filter(|text| !text.is_empty());
            text.map(str::to_owned).ok_or(shown.to_string())
        });
        assert_eq!(query_count(it), before, "{policy}: {shown}");
        assert!(shown.contains("--http-allow-origin"), "{policy}: {shown}");
        open_foreign_page(it);
    }
    it.run(&format!("location = 'http://{}/'", it.address));
    it.page
        .wait_text(&mut it.cluster, "All health checks pass.");
}

#[test]
#[ignore = "third party: cargo test-all --ci"]
fn foreign_page_cannot_query_an_open_node() {
    with_private_network(|| Console::with(&[], |it| assert_only_console_reads(it, "")));
}

#[test]
#[ignore = "third party: cargo test-all --ci"]
fn foreign_page_cannot_use_the_saved_password() {
    with_private_network(|| {
        let anonymous = json!({ "username": "*", "perms": ["ready", "status", "execute"] });
        let users = UsersFile::new(&json!([anonymous, user("ann", &["all"])]));
        Console::with(&["-auth", users.text()], |it| {
            assert_only_console_reads(it, "ann:ann-secret@");
        });
    });
}
