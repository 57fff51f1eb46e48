//! Serves the API and the SSH port, and gives the API its access to instances and images.

pub(crate) mod cluster_host;
pub(crate) mod git;
pub(crate) mod local_host;
