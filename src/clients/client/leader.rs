//! `wallaby leader`: shows the leader, or transfers leadership.

use serde_json::json;
use ureq::http::Method;

use crate::cluster::Cluster;
use crate::cluster_flags::ClusterFlags;
use crate::error::{ClientError, UsageError};
use crate::output::report;
use crate::status::text;

/// The flags of `wallaby leader`.
#[derive(clap::Args)]
pub struct LeaderFlags {
    /// Connection settings.
    #[command(flatten)]
    pub cluster: ClusterFlags,
    /// Action to perform (default: show the leader).
    pub action: Option<LeaderAction>,
    /// ID of the node to transfer leadership to (default: an up-to-date voter).
    pub node: Option<String>,
}

/// An action of `wallaby leader`.
#[derive(Clone, Copy, Debug, Eq, PartialEq, clap::ValueEnum)]
pub enum LeaderAction {
    /// Transfer leadership to another node.
    Move,
}

/// Transfers leadership if requested, then prints the leader.
///
/// # Errors
/// The cluster has no leader, or no node can take over.
pub fn run(flags: &LeaderFlags) -> Result<(), ClientError> {
    let cluster = Cluster::new(&flags.cluster)?;
    if flags.action == Some(LeaderAction::Move) {
        let successor = flags
            .node
            .as_ref()
            .map_or(json!({}), |name| json!({ "id": name }));
        let moved = cluster.send_json(Method::POST, "/leader?wait", &successor);
        if moved.as_ref().is_err_and(ClientError::is_error_response)
            && let Some(mistake) = find_mistake(&cluster, flags.node.as_deref())
        {
            return Err(mistake.into());
        }
        moved?;
    }
    let leader = cluster.json("/leader")?;
    let name = text(&leader["id"]);
    let address = text(&leader["api_addr"]);
    report(format_args!("{name} at {address}"), &leader);
    Ok(())
}

/// Explains a rejected transfer from the members, because the node's message is rqlite's.
fn find_mistake(cluster: &Cluster, successor: Option<&str>) -> Option<UsageError> {
    // A named database may have fewer replicas than the cluster has members.
    let (None, nodes) = cluster.database_and_members().ok()? else {
        return None;
    };
    let nodes = nodes["nodes"].as_array()?;
    let members = Vec::from_iter(nodes.iter().map(|node| text(&node["id"])));
    let voters = nodes.iter().filter(|node| node["voter"] == true).count();
    match successor.map(str::to_owned) {
        Some(name) if !members.contains(&name) => Some(UsageError::UnknownMember { name, members }),
        None if voters == 1 => Some(UsageError::NoOtherVoter),
        _ => None,
    }
}
