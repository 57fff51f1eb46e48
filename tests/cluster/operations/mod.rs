//! Operating a cluster on separate hosts: accidents, status, networks and backups.

mod accidents;
mod archives;
mod backups;
mod copies;
mod dumps;
mod keys;
pub mod lab;
mod networks;
mod peers;
mod rehearsals;
mod status;
mod upkeep;
