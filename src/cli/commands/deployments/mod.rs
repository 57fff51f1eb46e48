//! Commands that create releases and follow their rollouts.

pub(in crate::cli) mod apply;
pub(in crate::cli) mod compose;
pub(in crate::cli) mod deploy;
pub(in crate::cli) mod deploy_end;
pub(in crate::cli) mod deploy_plan;
pub(in crate::cli) mod deploy_screen;
pub(in crate::cli) mod deploy_watch;
pub(in crate::cli) mod plan;
pub(in crate::cli) mod redeploy;
pub(in crate::cli) mod releases;
pub(in crate::cli) mod site;
pub(in crate::cli) mod traffic;
pub(in crate::cli) mod validate;
