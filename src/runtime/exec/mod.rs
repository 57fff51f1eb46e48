//! Runs an additional process in a container, with the container's confinement.
//!
//! libcontainer's exec leaves the process in the host's user namespace and without filters,
//! so this is ours: [`client`] is the node's end, [`helper`] a short-lived process of this
//! binary that joins the container's groups and namespaces and executes the command there.
//! They talk over a socket: one [`ExecConfig`] with descriptors, then [`Word`]s both ways. Closing
//! the socket kills the process.

mod builtin;
pub mod client;
pub mod command;
pub(crate) mod enter;
pub mod helper;
mod oom;
pub(crate) mod pty;

pub use client::{ExecSession, ExecSpec, OpenError};

/// The command to execute. Sent with its three pipes, unless it gets a terminal.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct ExecConfig {
    #[prost(string, repeated, tag = "1")]
    pub args: Vec<String>,
    /// `NAME=value` entries that override the container's environment.
    #[prost(string, repeated, tag = "2")]
    pub env: Vec<String>,
    /// Empty: the image's.
    #[prost(string, tag = "3")]
    pub user: String,
    /// Empty: the image's.
    #[prost(string, tag = "4")]
    pub cwd: String,
    #[prost(bool, tag = "5")]
    pub terminal: bool,
    #[prost(uint32, tag = "6")]
    pub rows: u32,
    #[prost(uint32, tag = "7")]
    pub columns: u32,
    /// The first process of another container, whose network namespace the command joins; 0 for none.
    #[prost(int32, tag = "8")]
    pub network_pid: i32,
    #[prost(uint64, tag = "9")]
    pub network_start_time: u64,
    /// A health check, which the OOM killer treats as part of the app.
    #[prost(bool, tag = "10")]
    pub is_probe: bool,
}

/// One message in either direction.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Word {
    #[prost(oneof = "Say", tags = "1, 2, 3, 4, 5")]
    pub say: Option<Say>,
}

#[derive(Clone, PartialEq, prost::Oneof)]
pub(crate) enum Say {
    /// Helper: the command is running. A terminal's master descriptor comes with this message.
    #[prost(bool, tag = "1")]
    Started(bool),
    /// Helper: it could not be executed.
    #[prost(string, tag = "2")]
    Failed(String),
    /// Helper: it ended with this status, 128 + n for signals.
    #[prost(int32, tag = "3")]
    Exited(i32),
    /// Node: send it this signal.
    #[prost(int32, tag = "4")]
    Signal(i32),
    /// Helper: the command is missing or not executable.
    #[prost(message, tag = "5")]
    Refused(Refused),
}

/// Why a command can't be executed, with the status that a shell would end with.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Refused {
    #[prost(int32, tag = "1")]
    pub status: i32,
    /// The message text after the container's name: ``has no command `foo` ``.
    #[prost(string, tag = "2")]
    pub why: String,
}
