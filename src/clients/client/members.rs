//! `wallaby members`: lists and changes the cluster membership.

use serde_json::{Value, json};
use ureq::http::Method;

use crate::cluster::Cluster;
use crate::cluster_flags::ClusterFlags;
use crate::error::{ClientError, UsageError};
use crate::escape::escape_line;
use crate::output::{note, report};
use crate::prompt::confirm;
use crate::status::{self, Member, text};
use crate::switch::switch;

/// The flags of `wallaby members`.
#[derive(clap::Args)]
pub struct MembersFlags {
    /// Connection settings.
    #[command(flatten)]
    pub cluster: ClusterFlags,
    /// Do not ask for confirmation.
    #[arg(long, num_args = 0..=1, require_equals = true, default_value = "false",
        default_missing_value = "true", value_parser = switch, value_name = "BOOL")]
    pub yes: bool,
    /// Remove the node even if too few of the remaining voters are reachable, and without first
    /// moving its replicas of named databases.
    #[arg(long, num_args = 0..=1, require_equals = true, default_value = "false",
        default_missing_value = "true", value_parser = switch, value_name = "BOOL")]
    pub force: bool,
    /// Action to perform (default: list the members).
    pub action: Option<MembersAction>,
    /// ID of the node to remove or promote.
    pub node: Option<String>,
}

/// An action of `wallaby members`.
#[derive(Clone, Copy, Debug, Eq, PartialEq, clap::ValueEnum)]
pub enum MembersAction {
    /// Print the command that starts a new node and joins it to the cluster.
    Add,
    /// Remove a node from the cluster.
    Remove,
    /// Promote a read replica to a voter.
    Promote,
    /// Finalize an upgrade of all nodes, which enables the new formats and ends the way back.
    Finalize,
}

/// Lists or changes the members.
///
/// # Errors
/// The node is not a member, the removal is not confirmed, or the request failed. The membership is
/// unchanged unless the message says otherwise.
pub fn run(flags: &MembersFlags) -> Result<(), ClientError> {
    let cluster = Cluster::new(&flags.cluster)?;
    let (_, json) = status::fetch_members(&cluster)?;
    let members: Vec<Member> = cluster.decode(&json)?;
    let Some(action) = flags.action else {
        report(status::overview(&members), &json);
        return Ok(());
    };
    if action == MembersAction::Add {
        let backup_flags = cluster.json("/status?key=health.backup_flags")?;
        print_join_instructions(&members, &backup_flags);
        return Ok(());
    }
    if action == MembersAction::Finalize {
        return finalize(&cluster, flags);
    }
    let Some(name) = &flags.node else {
        return Err(UsageError::MissingNode.into());
    };
    let is_member = members.iter().any(|member| member.id == *name);
    let is_known = is_member || (action == MembersAction::Remove && has_departed(&cluster, name)?);
    if !is_known {
        let members = members
            .iter()
            .map(|member| escape_line(&member.id))
            .collect();
        let name = name.clone();
        return Err(UsageError::UnknownMember { name, members }.into());
    }
    if action == MembersAction::Promote {
        cluster.send_json(Method::POST, "/promote", &json!({ "id": name }))?;
        let json = json!({ "promoted": name });
        report(format_args!("Promoted {name} to voter."), &json);
        return Ok(());
    }
    confirm(
        flags.yes,
        &format!(
            "{name} will be removed from the cluster and stop serving requests. It can rejoin if \
             it is restarted with --join."
        ),
    )?;
    remove(&cluster, name, flags.force)?;
    let json = json!({ "removed": name });
    report(format_args!("Removed {name} from the cluster."), &json);
    Ok(())
}

fn finalize(cluster: &Cluster, flags: &MembersFlags) -> Result<(), ClientError> {
    if flags.node.is_some() {
        return Err(UsageError::UnexpectedNode.into());
    }
    confirm(
        flags.yes,
        "No node will be able to return to the previous release.",
    )?;
    cluster.send_json(Method::POST, "/finalize", &json!({}))?;
    report("The upgrade is finalized.", &json!({ "finalized": true }));
    Ok(())
}

/// Whether the node was reaped or has left, and still counts for the intended size.
fn has_departed(cluster: &Cluster, name: &str) -> Result<bool, ClientError> {
    let store = cluster.json("/status?key=store")?;
    let label = json!(wallaby_wal::Departures::label(name));
    Ok(store["departed_voters"]
        .as_array()
        .is_some_and(|departed| departed.contains(&label)))
}

/// Removes a member. Its replicas of named databases move only while the request is repeated.
fn remove(cluster: &Cluster, name: &str, force: bool) -> Result<(), ClientError> {
    let mut path = "/remove";
    if !force
        && cluster
            .json("/status?key=databases.total")
            .is_ok_and(|count| count.as_u64() > Some(0))
    {
        note(format_args!(
            "Moving the replicas of named databases off {name}."
        ));
        // The timeout sets how often progress is reported.
        path = "/remove?timeout=10s";
    }
    loop {
        match cluster.send_json(Method::DELETE, path, &json!({ "id": name, "force": force })) {
            Err(progress @ ClientError::Draining(_)) => note(format_args!("{name}: {progress}")),
            result => return result,
        }
    }
}

/// Explains how to add a node. A node joins by starting with `--join`, so no request is needed.
fn print_join_instructions(members: &[Member], backup_flags: &Value) {
    let addresses = members.iter().map(|member| escape_line(&member.addr));
    let addresses: Vec<_> = addresses.filter(|address| !address.is_empty()).collect();
    let mut arguments = vec![addresses.join(",")];
    let backup_flags = backup_flags.as_array().into_iter().flatten();
    let backup_flags: Vec<_> = backup_flags.map(text).collect();
    // The status has pairs of a flag, with one dash, and its value.
    for pair in backup_flags.chunks_exact(2) {
        arguments.push(format!("-{} {}", pair[0], shell_quote(&pair[1])));
    }
    let credentials = if arguments.len() > 1 {
        "\n\nThe node also needs the object store's credentials, and a copy of each file that \
         these flags name."
    } else {
        ""
    };
    let instructions = format!(
        "To add a node, run this on its machine, with its own ID and addresses:\
         \n\n  wallaby serve --node-id NAME --http-addr HOST:4001 --raft-addr HOST:4002 --join {} \
         data\
         \n\nUse the same --cluster-key and --extensions-path as on the other nodes. For a read \
         replica, add --raft-non-voter.{credentials}",
        arguments.join(" ")
    );
    let json = json!({ "join": addresses, "backup_flags": backup_flags });
    report(instructions, &json);
}

/// Quotes an argument for a POSIX shell if necessary. Archive URLs often contain `?` and `&`.
fn shell_quote(word: &str) -> String {
    let is_plain =
        |character: char| character.is_ascii_alphanumeric() || "-_./:".contains(character);
    if !word.is_empty() && word.chars().all(is_plain) {
        return word.to_owned();
    }
    format!("'{}'", word.replace('\'', r"'\''"))
}
