//! Hosts, names and the connections between apps.

mod dependencies;
mod dependency_requests;
mod dns;
mod host_claims;
mod internal_names;
mod network_policy;
mod outside;
