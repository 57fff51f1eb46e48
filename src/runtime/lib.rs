//! The container runtime: container setup, shims, logs and exec.
//!
//! Covers everything between a launch request and a process in its namespaces. `agent` decides which
//! containers should run, and `images` provides the layers.
//!
//! ```text
//!  node process (tokio)                     shim (one for each container, one thread)
//!  manager::Runtime ── spawn ────────────▶ shim::main: overlay, guards, spec, libcontainer
//!  container::Container ◀─ protocol, Unix socket ─▶ shim::serve: poll loop, logs, reaping
//!  exec::Session ── spawn ───────────────▶ exec::helper: joins the namespaces, confined alike
//! ```
//!
//! Both helpers are this same binary, executed from one read-only mount or sealed memfd ([`SealedExe`]).
//! Start reading at [`manager`] (the node's side), then [`shim`] (the container's side).
//! [`create::spec`], [`rootfs::users`], [`seccomp`] and [`host::ids`] are pure.
#![allow(unsafe_code)]

pub mod cgroup;
pub mod container;
pub mod create;
pub mod exec;
pub mod exit;
pub mod group;
pub mod host;
mod host_process;
mod interpreter;
pub mod launch;
pub mod layers;
pub mod logs;
pub mod manager;
pub mod network;
pub mod oci;
pub mod pause;
mod reclaim;
pub mod redact;
pub mod rootfs;
pub mod seccomp;
pub mod shim;
#[cfg(test)]
#[path = "../../tests/support/skipped.rs"]
mod skipped;
pub mod teardown;
pub mod trial;
mod volume_lock;
pub mod volumes;
pub mod wiring;

pub use container::{Container, State, Stats};
pub use exec::{ExecSession, ExecSpec};
pub use exit::Exit;
pub use host::boottime::BootTime;
pub use host::exe::installed_binary;
pub use host::exe::{SealedExe, run_from_sealed_copy};
pub use host::sys::end_at_once;
pub use launch::{
    Launch, LogLimits, Mount, MountSource, MountedFile, Options, Resources, Stop, UserNamespace,
};
pub use manager::{Config, Error, Runtime};
pub use network::remove_host_network;
pub use reclaim::remove_dead_layers;
pub use rootfs::remove::remove_all;
