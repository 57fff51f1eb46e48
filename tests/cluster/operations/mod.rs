//! Operating a cluster on separate hosts: accidents, status, networks and backups.

mod accidents;
mod archives;
mod backups;
mod copies;
mod database_identity;
mod dumps;
mod history;
mod interruptions;
mod joins;
mod keys;
pub mod lab;
mod machines;
mod monitoring;
mod moves;
mod networks;
mod outages;
mod peers;
mod reachability;
mod reboots;
mod rehearsals;
mod rotation;
mod sharing;
mod small_server;
mod status;
mod stored;
mod upkeep;
mod volume_data;
