//! The paths on which databases are mounted, and which database each belongs to.

pub(crate) mod binding;
pub(crate) mod local_file;
pub(crate) mod mount_point;
pub(crate) mod record;
