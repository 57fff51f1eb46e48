//! Operating a cluster on separate hosts: accidents, status, networks and backups.

mod accidents;
mod lab;
mod networks;
mod status;
mod upkeep;
