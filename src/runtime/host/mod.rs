//! Host facilities: system calls, clocks, id ranges and the sealed binary.

pub(super) mod apparmor;
pub mod boottime;
pub mod exe;
mod exe_mount;
pub mod ids;
pub(super) mod nameservers;
pub mod preflight;
pub(super) mod sys;

pub use sys::raise_file_limit;
