//! This machine's services to the cluster: the adapters behind the API's and the agent's traits,
//! health checks, metrics, and the loops that follow the cluster state. Start with `adapters/host.rs`.

pub(crate) mod adapters;
pub(crate) mod health;
pub(crate) mod loops;
mod metrics;
