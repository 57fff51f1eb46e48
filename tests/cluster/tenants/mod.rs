//! Several teams in one cluster.

mod access;
mod audit;
mod copies;
mod dependencies;
mod dependency_requests;
mod directory;
mod egress;
mod environments;
mod hosts;
mod images;
mod neighbours;
mod network;
mod trusts;
mod users;
