//! Authentication with Bearer tokens, and the binding of a baton to its user.

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use serde_json::json;
use wal_tests::hrana::Stream;

use super::{error_message, start, step};
use crate::security::raw::{post, send};
use crate::security::users::{UsersFile, as_user, harness_user, hashed, user};

#[test]
fn bearer_token_is_username_and_password() {
    // In base64 this token has padding and differs between the two alphabets.
    let token = "ann:???:>>>";
    let ann = json!({"username": "ann", "password": "???:>>>", "perms": ["query"]});
    let file = UsersFile::new(&json!([harness_user(), ann, user("bob", &["status"])]));
    let cluster = start(1, &["-auth", file.text()]);
    let address = cluster.address(0);
    let body = step("SELECT 1").to_string();
    let select = |header: &str| post(address, "/v1/execute", &[header], &body);
    let bearer = |token: &str| format!("Authorization: Bearer {token}");
    let (standard, url_safe) = (STANDARD.encode(token), URL_SAFE_NO_PAD.encode(token));
    for token in [token, &standard, &url_safe] {
        assert_eq!(select(&bearer(token)).status, 200, "{token}");
    }
    for token in ["", "ann", "ann:wrong", "???:>>>", "eyJ.eyJ.sig"] {
        let message = error_message(&select(&bearer(token)), 401, "UNAUTHORIZED");
        assert!(message.contains("USERNAME:PASSWORD"), "{message}");
    }
    let message = error_message(&select(&as_user("bob")), 401, "UNAUTHORIZED");
    assert!(message.contains("`query` and the `execute`"), "{message}");
    let rqlite = send(address, "GET /db/query?q=SELECT+1", &[&bearer(token)]);
    assert_eq!(rqlite.status, 401);
}

#[test]
fn baton_belongs_to_its_authenticated_user() {
    // Everybody may query, so an anonymous client is not rejected before the baton is checked.
    let everybody = json!({"username": "*", "perms": ["ready", "status", "backup", "query"]});
    let ann = json!({"username": "ann", "password": hashed("ann-secret"), "perms": ["execute"]});
    let file = UsersFile::new(&json!([everybody, ann, user("bob", &["all"])]));
    let cluster = start(1, &["-auth", file.text()]);
    let address = cluster.address(0);
    let mut stream = Stream::new().with_token("ann:ann-secret");
    stream.execute(address, "PRAGMA secure_delete=ON").unwrap();
    stream.execute(address, "BEGIN").unwrap();
    stream.execute(address, "CREATE TABLE t(v)").unwrap();
    for token in ["bob:bob-secret", ""] {
        let result = stream.clone().with_token(token).execute(address, "COMMIT");
        assert_eq!(result.unwrap_err().code(), Some("OUTCOME_UNKNOWN"));
    }
    let impostor = stream
        .clone()
        .with_token("ann:wrong")
        .execute(address, "COMMIT");
    assert!(matches!(
        impostor,
        Err(wal_tests::hrana::Error::Status { status: 401, .. })
    ));
    let mut stream = stream.with_user("ann", "ann-secret");
    stream.execute(address, "COMMIT").unwrap();
    let mut anonymous = Stream::new().with_token("");
    anonymous.execute(address, "SELECT * FROM t").unwrap();
}

#[test]
fn dump_accepts_a_token_with_the_backup_permission() {
    let users = [user("ann", &["all"]), user("bob", &["query", "execute"])];
    let anonymous = json!({"username": "*", "perms": ["ready", "status"]});
    let file = UsersFile::new(&json!([anonymous, users[0], users[1]]));
    let cluster = start(2, &["-auth", file.text(), "-join-as", "ann"]);
    let address = cluster.address(1);
    let mut stream = Stream::new().with_user("bob", "bob-secret");
    stream
        .execute(address, "CREATE TABLE t AS SELECT 7 AS v")
        .unwrap();
    let get = |line, token| send(address, line, &[&format!("Authorization: Bearer {token}")]);
    for token in ["", "ann:wrong", "bob:bob-secret"] {
        assert_eq!(get("GET /dump", token).status, 401, "{token}");
    }
    let request = ureq::get(format!("http://{address}/dump"));
    let response = request.header("Authorization", "Bearer ann:ann-secret");
    let dump = response
        .call()
        .unwrap()
        .body_mut()
        .read_to_string()
        .unwrap();
    assert!(dump.ends_with("COMMIT;\n"), "{dump}");
    let copy = rusqlite::Connection::open_in_memory().unwrap();
    copy.execute_batch(&dump).unwrap();
    assert_eq!(
        copy.query_row("SELECT v FROM t", [], |row| row.get(0)),
        Ok(7)
    );
    assert_eq!(get("GET /health", "").status, 200);
    let version = concat!("wallaby ", env!("CARGO_PKG_VERSION"), "\n");
    assert_eq!(get("GET /version", "").text(), version);
}
