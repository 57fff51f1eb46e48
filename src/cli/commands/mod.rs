//! The commands, grouped by subject.

pub(super) mod apps;
pub(super) mod backups;
pub(super) mod completions;
pub(super) mod databases;
pub(super) mod deployments;
pub(super) mod images;
pub(super) mod man_pages;
pub(super) mod mcp;
pub(super) mod monitoring;
pub(super) mod nodes;
pub(super) mod operations;
pub(super) mod projects;
pub(super) mod regions;
pub(super) mod routing;
pub(super) mod teams;
pub(super) mod version;
