//! The container runtime: container setup, shims, logs and exec.
//!
//! Here: everything between "run this" and a process in its namespaces. Not here: which
//! containers should run (`agent`), where layers come from (`images`).
//!
//! ```text
//!  node process (tokio)                     shim (one for each container, one thread)
//!  manager::Runtime ── spawn ────────────▶ shim::main: overlay, guards, spec, libcontainer
//!  container::Container ◀─ protocol, Unix socket ─▶ shim::serve: poll loop, logs, reaping
//!  exec::Session ── spawn ───────────────▶ exec::helper: joins the namespaces, confined alike
//! ```
//!
//! Both helpers are this same binary, executed from one sealed memfd ([`exe::SealedExe`]).
//! Start reading at [`manager`] (the node's side), then [`shim`] (the container's side).
//! [`spec`], [`users`], [`seccomp`] and [`ids`] are pure.
#![allow(unsafe_code)]

pub mod boottime;
mod bundle;
pub mod cgroup;
mod cgroup_v1;
mod confine;
pub mod container;
mod cpu_weights;
mod device_filter;
pub mod exe;
pub mod exec;
pub mod exit;
mod forked;
pub mod hidden;
mod hooks;
mod host_paths;
pub mod ids;
mod init;
mod inner_mounts;
mod inside;
pub mod launch;
pub mod logs;
pub mod manager;
mod masks;
mod mounts;
mod nameservers;
pub mod network;
pub mod oci;
mod placed;
pub(crate) mod preflight;
pub mod protocol;
mod reclaim;
mod remove;
mod rootdir;
pub mod seccomp;
mod seccomp_profile;
mod seccomp_table;
pub mod shim;
mod spawn;
pub mod spec;
mod stage;
mod sys;
pub mod users;
mod volume_content;
pub mod volumes;
pub mod wiring;

pub use boottime::BootTime;
pub use container::{Container, State, Stats};
pub(crate) use exe::installed_binary;
pub use exe::{SealedExe, run_from_sealed_copy};
pub use exec::{ExecSession, ExecSpec};
pub use exit::Exit;
pub use launch::{
    Launch, LogLimits, Mount, MountSource, MountedFile, Options, Resources, Stop, UserNamespace,
};
pub use manager::{Config, Error, Runtime};
pub(crate) use remove::remove_all;
pub use sys::end_at_once;
