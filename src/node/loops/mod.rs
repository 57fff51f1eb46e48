//! Background loops that keep the node in step with the cluster state.

pub(super) mod counts;
pub(super) mod git;
pub(super) mod ingress;
pub(super) mod leases;
pub mod publish;
pub(super) mod replicas;
