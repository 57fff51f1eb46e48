//! Background loops that keep the node in step with the cluster state.

pub(crate) mod alerts;
pub(crate) mod counts;
pub(crate) mod egress;
pub(crate) mod git;
pub(crate) mod ingress;
pub(crate) mod leases;
pub(crate) mod replicas;
pub(crate) mod usage;
