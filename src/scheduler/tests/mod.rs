//! Property tests and scripted scenarios.

pub(super) mod properties;
pub(super) mod properties_placement;
pub(super) mod properties_shared;
pub(super) mod scenarios;
pub(super) mod script;
pub(super) mod script_stages;
mod state;
