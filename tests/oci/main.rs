//! The OCI command line against the runtime specification 1.2, clause by clause: this binary, real
//! containers, as root. Each test names the clause that it holds the runtime to.
//!
//! `OCI_RUNTIME=/usr/bin/runc` runs the same tests against another runtime, for comparison
//! (bench/oci_validation.py); the tests of what is ours alone are skipped then.

mod attacks;
#[path = "../support/busybox.rs"]
mod busybox;
mod command_line;
mod config;
mod devices;
mod hooks;
mod lifecycle;
mod links;
mod linux;
mod own_dev;
mod process;
mod propagation;
mod races;
mod seccomp;
#[path = "../support/skipped.rs"]
mod skipped;
mod support;
mod terminals;
#[path = "../support/witness.rs"]
mod witness;
