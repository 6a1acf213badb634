//! The request and the response of `POST /recover`, which plans and performs a recovery.

use serde::{Deserialize, Serialize};

/// Asks for a plan, or confirms the plan of one database.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct RecoverRequest {
    /// The IDs of the nodes that the operator knows to be stopped.
    pub lost: Vec<String>,
    /// The only database to consider, which may be `default` or `_catalog`.
    pub database: Option<String>,
    /// The copy to take if none has all commits: a node's ID, `archive`, or `survivor` for the
    /// newest replica. In a plan for one `database`, this copy is taken in any case.
    pub from: Option<String>,
    /// Recovers `database` instead of returning a plan.
    pub confirmed: Option<Confirmed>,
    /// Instead, lets a cluster serve again that a mistaken recovery has stopped. The response has
    /// only the members that have resumed, as `survivors`, and the `silent` ones.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub resume: bool,
}

/// The plan to which the operator has agreed.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct Confirmed {
    /// [`DatabasePlan::digest`].
    pub digest: String,
    /// [`Plan::aside`].
    pub aside: u64,
}

/// The state of the nodes, and what a recovery would do.
#[derive(Debug, Default, Deserialize, Serialize)]
pub struct Plan {
    /// The IDs of the members that respond.
    pub survivors: Vec<String>,
    /// The members that do not respond.
    pub silent: Vec<String>,
    /// The members that neither respond nor are named as lost. If there are any, nothing is
    /// planned.
    pub unexplained: Vec<String>,
    /// The survivors that are not full members of the default database.
    pub joining: Vec<String>,
    /// The databases that need a recovery, in the order in which to recover them.
    pub databases: Vec<DatabasePlan>,
    /// Copies that are set aside go to `replaced-NUMBER` in the data directories.
    pub aside: u64,
    /// What the operator should know about a recovery that the request has performed.
    pub notes: Vec<String>,
}

/// What a recovery would do with one database.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub struct DatabasePlan {
    /// The name of the database.
    pub name: String,
    /// Its intact copies.
    pub copies: Vec<CopyPlan>,
    /// What else the operator should know.
    pub note: Option<String>,
    /// Why the database cannot be recovered as requested, and what to do.
    pub obstacle: Option<String>,
    /// Changes whenever the plan would lose other commits.
    pub digest: String,
}

impl DatabasePlan {
    /// Whether the plan only adds missing databases to the catalog.
    #[must_use]
    pub const fn is_completion(&self) -> bool {
        self.copies.is_empty() && self.obstacle.is_none()
    }
}

/// One copy of a database.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct CopyPlan {
    /// The ID of the node, or `None` for the archive.
    pub node: Option<String>,
    /// Whether only the database file is left. Its index and time are then estimates.
    pub lacks_log: bool,
    /// The log index of the last commit, or 0 if there is none.
    pub index: u64,
    /// The time of that commit in RFC 3339, if it is known.
    pub time: Option<String>,
    /// What becomes of the copy.
    pub fate: Fate,
}

/// What a recovery does with the commits of a copy.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Fate {
    /// The database continues from this copy.
    Source,
    /// The source has them too.
    Contained,
    /// The source may lack some.
    Discarded,
    /// No source is chosen.
    Undecided,
}
