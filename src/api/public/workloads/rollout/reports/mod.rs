//! The facts and notes that replies give about a deploy or a release.

pub(crate) mod anonymous_access;
pub(crate) mod command_output;
pub(crate) mod kills;
pub(crate) mod release_changes;
pub(crate) mod restore_points;
pub(crate) mod socket_io;
