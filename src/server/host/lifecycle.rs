//! The life of this node's replicas of the named databases and of the catalog.
//!
//! This directory owns their states, their files and their failing checks. It may use `catalog` and
//! `peers`. [`machine`] makes every transition, [`table`] gives tasks access to it, and [`driver`]
//! carries out its actions through [`opener`] and [`sleep`]. [`scan`] and [`supervisor`] watch the
//! closed and the open replicas, and [`reporter`] describes them to other nodes.

pub(crate) mod directory;
pub(crate) mod driver;
pub(crate) mod eviction;
pub(crate) mod inventory;
pub(crate) mod machine;
pub(crate) mod open_replica;
pub(crate) mod opener;
pub(crate) mod priority;
pub(crate) mod reporter;
pub(crate) mod scan;
pub(crate) mod sleep;
pub(crate) mod supervisor;
pub(crate) mod table;
