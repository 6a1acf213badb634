//! `GET /wallaby/events`: the recent events of the cluster, and of the databases that the client
//! may query.

use std::time::{Duration, UNIX_EPOCH};

use http::{Response, StatusCode};
use serde_json::{Value, json};

use wallaby_runtime::auth::Permission;
use wallaby_runtime::auth::client::Client;
use wallaby_runtime::status::events::Event;

use crate::encoding::date::timestamp;
use crate::server::body::Body;
use crate::server::state::Server;
use crate::server::{respond, selection};

pub(crate) async fn handle(server: &Server, client: &Client) -> Response<Body> {
    let events = server.database.recent().events().await;
    let identity = server.host.access().identity(client.clone());
    let readable_name = |event: &Event| {
        let Some(uuid) = event.database else {
            let may_read = client.permits(&[Permission::Query]);
            return may_read.then(|| selection::DEFAULT.to_owned());
        };
        let record = server.host.databases().catalog().by_uuid(uuid.into())?;
        // Users get permissions by name, and that of a deleted database may have a new owner.
        let may_read = identity.client_for(&record).permits(&[Permission::Query]);
        (may_read && record.deleted_at.is_none()).then(|| record.name.to_string())
    };
    let visible = events.iter().filter_map(|event| {
        let database = if event.kind.is_of_database() {
            Some(readable_name(event)?)
        } else {
            None
        };
        Some(json!({
            "at": timestamp(UNIX_EPOCH + Duration::from_nanos(event.at_ns)),
            "database": database,
            "kind": event.kind,
            "text": event.text,
        }))
    });
    let body = json!({ "events": visible.collect::<Value>() });
    respond::json(StatusCode::OK, body.to_string())
}
