//! `GET /nodes`: lists the cluster members and probes whether each is reachable.
//!
//! | Field | When | Meaning |
//! |---|---|---|
//! | `id` | always | `--node-id` |
//! | `api_addr`, `addr` | known | URL of its HTTP interface; its Raft address |
//! | `version` | always | empty if the member is unreachable |
//! | `voter`, `reachable`, `leader` | always | |
//! | `time`, `time_s` | reachable | duration of the probe, in seconds and in Go's format |
//! | `error` | unreachable | why the probe failed |
//! | `wallaby` | always | fields that rqlite does not have: [`MemberDetails`] |
//!
//! The response is an object keyed by id or, with `ver=2`, `{"nodes":[...]}` sorted by id.
//! Non-voters are included only with `nonvoters`.

use http::{Response, StatusCode};
use serde_json::json;

use wallaby_api::members::MemberDetails;
use wallaby_runtime::status::{MemberRole, MemberStatus};

use crate::encoding::{date, duration, json};
use crate::server::body::Body;
use crate::server::parameters::Parameters;
use crate::server::respond;
use crate::server::state::Server;

pub(crate) async fn handle(server: &Server, parameters: &Parameters) -> Response<Body> {
    let mut members = server.database.monitor().members(parameters.timeout).await;
    // A removed node lists only itself.
    let is_only_member = members.len() == 1;
    if !parameters.flag("nonvoters") {
        let is_removed =
            |member: &MemberStatus| is_only_member && member.role == MemberRole::Removed;
        members.retain(|member| member.voter || is_removed(member));
    }
    let array = parameters.text("ver") == Some("2");
    let mut body = render(&mut members, array, server.scheme());
    if parameters.flag("pretty") {
        body = json::indent(&body);
    }
    let mut response = respond::json(StatusCode::OK, body);
    // A client needs the name to reach the same database at the members' addresses.
    if let Some(record) = &server.record
        && let Ok(name) = record.name.as_str().parse()
    {
        response.headers_mut().insert("wallaby-database", name);
    }
    response
}

/// Renders the body of `/nodes`: an array if `array` is set, otherwise an object keyed by id.
/// `scheme` is the URL scheme of the members' HTTP interfaces.
#[must_use]
pub fn render(members: &mut [MemberStatus], array: bool, scheme: &str) -> Vec<u8> {
    members.sort_by(|a, b| a.name.cmp(&b.name));
    let mut out = Vec::new();
    out.extend_from_slice(if array { b"{\"nodes\":[" } else { b"{" });
    for (position, member) in members.iter().enumerate() {
        if position > 0 {
            out.push(b',');
        }
        if !array {
            json::string(&mut out, &member.name);
            out.push(b':');
        }
        write_member(&mut out, member, scheme);
        write_extensions(&mut out, member);
        out.push(b'}');
    }
    out.extend_from_slice(if array { b"]}" } else { b"}" });
    out
}

/// Renders one member for `/leader`.
pub(crate) fn render_one(member: &MemberStatus, scheme: &str) -> Vec<u8> {
    let mut out = Vec::new();
    write_member(&mut out, member, scheme);
    out.push(b'}');
    out
}

/// Writes rqlite's fields of a member, without the closing brace.
fn write_member(out: &mut Vec<u8>, member: &MemberStatus, scheme: &str) {
    out.extend_from_slice(b"{\"id\":");
    json::string(out, &member.name);
    let prefix = format!("{scheme}://");
    for (name, prefix, address) in [
        (",\"api_addr\":", prefix.as_str(), &member.http_addr),
        (",\"addr\":", "", &member.raft_addr),
    ] {
        if !address.is_empty() {
            out.extend_from_slice(name.as_bytes());
            json::string(out, &format!("{prefix}{address}"));
        }
    }
    out.extend_from_slice(b",\"version\":");
    json::string(
        out,
        if member.reachable {
            &member.version
        } else {
            ""
        },
    );
    let flags = [
        (",\"voter\":", member.voter),
        (",\"reachable\":", member.reachable),
        (",\"leader\":", member.leader && member.reachable),
    ];
    for (name, flag) in flags {
        out.extend_from_slice(name.as_bytes());
        json::boolean(out, flag);
    }
    if member.reachable && !member.elapsed.is_zero() {
        out.extend_from_slice(b",\"time\":");
        json::number(out, member.elapsed.as_secs_f64());
        out.extend_from_slice(b",\"time_s\":");
        json::string(out, &duration::format(member.elapsed));
    }
    if let Some(error) = member.error.as_deref().filter(|error| !error.is_empty()) {
        out.extend_from_slice(b",\"error\":");
        json::string(out, error);
    }
}

fn write_extensions(out: &mut Vec<u8>, member: &MemberStatus) {
    out.extend_from_slice(b",\"wallaby\":");
    json::tree(out, &json!(details(member)));
}

/// The role and replication progress of a member, for `/nodes` and `/status`.
pub(crate) fn details(member: &MemberStatus) -> MemberDetails {
    let details = MemberDetails {
        role: member.role.name().to_owned(),
        round_trip_seconds: member.round_trip.map(|time| time.as_secs_f64()),
        catch_up: member.catch_up,
        ..MemberDetails::default()
    };
    let Some(progress) = &member.progress else {
        return details;
    };
    MemberDetails {
        applied_index: Some(progress.applied_index),
        lag_entries: Some(progress.lag_entries),
        lag_bytes: Some(progress.lag_bytes),
        data_index: Some(progress.data_index),
        database_hash: Some(progress.database_hash.clone()),
        free_bytes: progress.free_bytes,
        low_disk_space: progress.is_low_on_disk,
        last_contact: progress.last_contact.map(date::timestamp),
        unreachable_since: progress.unreachable_since.map(date::timestamp),
        ..details
    }
}
