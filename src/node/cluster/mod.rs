//! A node's membership in its cluster: its data directory, enrolment, certificates, recovery, and
//! the source of its state. Start with `enrol.rs`, then `member.rs`.

pub(crate) mod addresses;
pub(crate) mod backups;
pub(crate) mod data_dir;
pub(crate) mod enrol;
pub(crate) mod identity;
pub(crate) mod leading;
pub(crate) mod machine;
pub(crate) mod member;
pub mod publish;
pub(crate) mod recovery;
pub(crate) mod renewal;
pub(crate) mod settings;
pub(crate) mod state_source;
pub(crate) mod transfer;
pub(crate) mod worker;
