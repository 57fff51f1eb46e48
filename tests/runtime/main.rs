//! Containers for real: this binary's shims, an image of a static busybox, as root.
//! Each test has its own folders and tag; a leak counter looks at the host before and after.

mod attacks;
#[path = "../support/busybox.rs"]
mod busybox;
mod cpu_weights;
mod escapes;
mod faults;
mod leases;
mod lifecycle;
mod memory;
mod node_killed;
mod orphans;
mod pause;
mod secrets;
mod shared;
#[path = "../support/skipped.rs"]
mod skipped;
mod support;
mod teardown;
mod volumes;
#[path = "../support/witness.rs"]
mod witness;
