//! `wallaby members`: who belongs to the cluster, and changes of that.

use serde_json::{Value, json};
use ureq::http::Method;

use crate::out::say;
use crate::prompt::agree;
use crate::status::{self, members, text};
use crate::switch::switch;
use crate::{ClientError, Cluster, ClusterFlags};

/// The flags of `wallaby members`.
#[derive(clap::Args)]
pub struct MembersFlags {
    /// Which cluster.
    #[command(flatten)]
    pub cluster: ClusterFlags,
    /// Print JSON, for programs.
    #[arg(long, num_args = 0..=1, require_equals = true, default_value = "false",
        default_missing_value = "true", value_parser = switch, value_name = "BOOL")]
    pub json: bool,
    /// Remove without a question.
    #[arg(long, num_args = 0..=1, require_equals = true, default_value = "false",
        default_missing_value = "true", value_parser = switch, value_name = "BOOL")]
    pub yes: bool,
    /// Remove even if too few of the others answer.
    #[arg(long, num_args = 0..=1, require_equals = true, default_value = "false",
        default_missing_value = "true", value_parser = switch, value_name = "BOOL")]
    pub force: bool,
    /// What to do; without it the members are shown.
    pub action: Option<Change>,
    /// The name of the node to remove or to promote.
    pub node: Option<String>,
}

/// A change of who belongs to the cluster.
#[derive(Clone, Copy, Debug, Eq, PartialEq, clap::ValueEnum)]
pub enum Change {
    /// Show how a new node becomes a member.
    Add,
    /// Take a node out for good.
    Remove,
    /// Give a replica a vote.
    Promote,
}

/// Shows or changes the members.
///
/// # Errors
/// As the node says; nothing was changed then, unless the text says so.
pub fn run(flags: &MembersFlags) -> Result<(), ClientError> {
    let cluster = Cluster::new(&flags.cluster)?;
    let members = members(&cluster)?;
    let Some(action) = flags.action else {
        if flags.json {
            say(Value::from(members));
        } else {
            say(status::overview(&members));
        }
        return Ok(());
    };
    if action == Change::Add {
        let backup_flags = cluster.json("/status?key=health.backup_flags")?;
        say(invitation(&members, &backup_flags));
        return Ok(());
    }
    let Some(name) = &flags.node else {
        let why = "name the node behind the action; `wallaby members` shows them all";
        return Err(ClientError::Flag(why.to_owned()));
    };
    if !members.iter().any(|member| member["id"] == name.as_str()) {
        let names: Vec<_> = members.iter().map(|member| text(&member["id"])).collect();
        let why = format!("{name:?} is no member; there are {}", names.join(", "));
        return Err(ClientError::Refused(why));
    }
    if action == Change::Promote {
        cluster.order(Method::POST, "/promote", &json!({ "id": name }))?;
        say(format!("{name} has a vote"));
        return Ok(());
    }
    agree(
        flags.yes,
        &format!(
            "{name} will be taken out of the cluster, and serve nobody. Started again with \
             -join it comes back."
        ),
    )?;
    let target = json!({ "id": name, "force": flags.force });
    cluster.order(Method::DELETE, "/remove", &target)?;
    say(format!("{name} is no member any more"));
    Ok(())
}

/// How a node becomes a member: by being started.
fn invitation(members: &[Value], backup_flags: &Value) -> String {
    let addresses = members.iter().map(|member| text(&member["addr"]));
    let addresses: Vec<_> = addresses.filter(|address| !address.is_empty()).collect();
    let mut arguments = vec![addresses.join(",")];
    let backup_flags = backup_flags.as_array().into_iter().flatten();
    arguments.extend(backup_flags.map(|word| shell_quote(&text(word))));
    let credentials = if arguments.len() > 1 {
        "\n\nThe node also needs the object store's credentials, and a copy of each file that \
         these flags name."
    } else {
        ""
    };
    format!(
        "A node becomes a member when it starts. On its machine, with its own name and addresses:\
         \n\n  wallaby serve -node-id NAME -http-addr HOST:4001 -raft-addr HOST:4002 -join {} data\
         \n\nGive it the same -cluster-key and -extensions-path as the others. One that only \
         reads, and has no vote: add -raft-non-voter{credentials}",
        arguments.join(" ")
    )
}

/// Quotes an argument for a POSIX shell if necessary. Archive URLs often contain `?` and `&`.
fn shell_quote(word: &str) -> String {
    let is_plain = |it: char| it.is_ascii_alphanumeric() || "-_./:".contains(it);
    if !word.is_empty() && word.chars().all(is_plain) {
        return word.to_owned();
    }
    format!("'{}'", word.replace('\'', r"'\''"))
}
