//! `wallaby leader`: shows the leader, or transfers leadership.

use serde_json::json;
use ureq::http::Method;

use crate::cluster::Cluster;
use crate::cluster_flags::ClusterFlags;
use crate::error::ClientError;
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
        cluster.send_json(Method::POST, "/leader?wait", &successor)?;
    }
    let leader = cluster.json("/leader")?;
    let name = text(&leader["id"]);
    let address = text(&leader["api_addr"]);
    report(format_args!("{name} at {address}"), &leader);
    Ok(())
}
