//! The product as users run it: the real binary, real containers, real requests.

mod acme;
mod bombs;
#[path = "../support/busybox.rs"]
mod busybox;
mod certificates;
mod clocks;
mod compatibility;
mod containers;
mod deploys;
mod disks;
mod drains;
mod examples;
mod exclusive;
mod faults;
mod harness;
mod health;
mod https;
mod image;
mod inside;
mod joining;
mod leaders;
mod leaving;
mod linear;
mod load;
mod names;
mod operations;
mod partitions;
mod people;
mod pull;
mod recovery;
mod registry;
mod restarts;
mod secrets;
mod single;
#[path = "../support/skipped.rs"]
mod skipped;
mod slow;
mod snapshots;
mod stage;
mod syncs;
mod volumes;
mod wire;
mod witness;
mod workers;
mod zones;
