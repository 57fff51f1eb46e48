//! The commands, grouped by subject.

pub(super) mod apps;
pub(super) mod completions;
pub(super) mod deployments;
pub(super) mod images;
pub(super) mod monitoring;
pub(super) mod nodes;
pub(super) mod routing;
pub(super) mod version;
