//! A node's data directory, and the commands that work on it while the node is stopped: enrolment,
//! recovery and address changes. Start with `enrol.rs`.

pub(crate) mod addresses;
pub(crate) mod data_dir;
pub(crate) mod enrol;
pub(crate) mod host_address;
pub(crate) mod joining;
pub(crate) mod machine;
pub(crate) mod recovery;
pub(crate) mod relocate;
pub(crate) mod restore;
pub(crate) mod settings;
