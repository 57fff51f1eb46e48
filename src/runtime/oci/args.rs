//! The OCI command line as it is typed: runc's verbs and flags, as podman, conmon and the
//! runtime-tools call them (runc(8), and the "OCI Runtime Command Line Interface").

use clap::{Args, Parser, Subcommand};
use std::ffi::OsString;
use std::path::PathBuf;

/// Run containers from OCI bundles, as podman and others ask for it
#[derive(Parser, Debug)]
#[command(name = "nodectl oci", bin_name = "nodectl oci", disable_version_flag = true, max_term_width = 100)]
pub(super) struct Arguments {
    /// Directory for container state
    #[arg(long, global = true, value_name = "DIR", default_value = "/run/nodectl-oci")]
    pub root: PathBuf,
    /// Write errors and warnings to this file as well
    #[arg(long, global = true, value_name = "FILE")]
    pub log: Option<PathBuf>,
    #[arg(long, global = true, value_name = "FORMAT", default_value = "text", value_parser = ["text", "json"])]
    pub log_format: String,
    /// Accepted for compatibility with other runtimes
    #[arg(long, global = true, hide = true, value_name = "LEVEL")]
    pub log_level: Option<String>,
    /// Enable debug logging
    #[arg(long, global = true)]
    pub debug: bool,
    /// Not supported: this runtime manages cgroups directly
    #[arg(long, global = true)]
    pub systemd_cgroup: bool,
    /// Accepted for compatibility; creating containers requires root
    #[arg(long, global = true, hide = true, value_name = "BOOL")]
    pub rootless: Option<String>,
    /// Print this runtime's version and that of the specification
    #[arg(short = 'v', long)]
    pub version: bool,
    #[command(subcommand)]
    pub verb: Option<Verb>,
}

#[derive(Subcommand, Debug)]
pub(super) enum Verb {
    /// Create a container from a bundle without starting its process
    Create(Create),
    /// Start a created container
    Start(Id),
    /// Print the state of a container as JSON
    State(Id),
    /// Send a signal to a container's process
    Kill(Kill),
    /// Delete a stopped container
    Delete(Delete),
    /// Run a command in a running container
    Exec(Box<Exec>),
    /// Create and start a container, wait for it to exit, and delete it
    Run(Run),
    /// List containers
    List(List),
    /// Print the supported features as JSON
    Features,
    /// Write a default config.json
    Spec(Spec),
    /// List the processes of a container
    Ps(Ps),
    /// Suspend all processes in a container
    Pause(Id),
    /// Resume a paused container
    Resume(Id),
    /// Change the limits of a container
    Update(Box<Update>),
}

#[derive(Args, Debug)]
pub(super) struct Id {
    #[arg(value_name = "CONTAINER")]
    pub id: String,
}

#[derive(Args, Clone, Debug)]
pub(super) struct Create {
    /// Bundle directory containing config.json
    #[arg(short, long, value_name = "DIR", default_value = ".")]
    pub bundle: PathBuf,
    /// Write the pid of the container's process to this file
    #[arg(long, value_name = "FILE")]
    pub pid_file: Option<PathBuf>,
    /// A Unix socket that receives the terminal's master
    #[arg(long, value_name = "SOCKET")]
    pub console_socket: Option<PathBuf>,
    /// Do not use pivot_root (for a root filesystem on a ramdisk)
    #[arg(long)]
    pub no_pivot: bool,
    /// Keep the session keyring of the caller
    #[arg(long)]
    pub no_new_keyring: bool,
    /// Number of extra file descriptors to pass, starting at 3
    #[arg(long, value_name = "N", default_value_t = 0)]
    pub preserve_fds: u32,
    #[arg(value_name = "CONTAINER")]
    pub id: String,
}

#[derive(Args, Debug)]
pub(super) struct Run {
    #[command(flatten)]
    pub create: Create,
    /// Return once the process has started
    #[arg(short, long)]
    pub detach: bool,
    /// Keep the container's state after it exits
    #[arg(long)]
    pub keep: bool,
}

#[derive(Args, Debug)]
pub(super) struct Kill {
    /// Signal all processes in the container
    #[arg(short, long)]
    pub all: bool,
    #[arg(value_name = "CONTAINER")]
    pub id: String,
    /// A name (TERM, SIGTERM, RTMIN+1) or a number
    #[arg(default_value = "TERM", value_name = "SIGNAL")]
    pub signal: String,
}

#[derive(Args, Debug)]
pub(super) struct Delete {
    /// Kill the container first, and ignore a missing container
    #[arg(short, long)]
    pub force: bool,
    #[arg(value_name = "CONTAINER")]
    pub id: String,
}

#[derive(Args, Debug)]
pub(super) struct Exec {
    /// JSON process specification to run instead of a command
    #[arg(short, long, value_name = "FILE")]
    pub process: Option<PathBuf>,
    /// Allocate a terminal
    #[arg(short, long)]
    pub tty: bool,
    /// Return once the process has started
    #[arg(short, long)]
    pub detach: bool,
    #[arg(long, value_name = "FILE")]
    pub pid_file: Option<PathBuf>,
    #[arg(long, value_name = "SOCKET")]
    pub console_socket: Option<PathBuf>,
    #[arg(long, value_name = "DIR")]
    pub cwd: Option<String>,
    /// NAME=VALUE
    #[arg(short, long, value_name = "ENV")]
    pub env: Vec<String>,
    /// UID[:GID]
    #[arg(short, long, value_name = "UID[:GID]")]
    pub user: Option<String>,
    #[arg(short = 'g', long = "additional-gids", value_name = "GID")]
    pub additional_gids: Vec<u32>,
    /// Add a capability
    #[arg(short, long = "cap", value_name = "CAP")]
    pub cap: Vec<String>,
    #[arg(long)]
    pub no_new_privs: bool,
    /// Run in this sub-cgroup of the container
    #[arg(long, value_name = "PATH", default_value = "/")]
    pub cgroup: String,
    /// Allow a paused container; the command runs once it resumes
    #[arg(long)]
    pub ignore_paused: bool,
    #[arg(long, value_name = "N", default_value_t = 0)]
    pub preserve_fds: u32,
    #[arg(value_name = "CONTAINER")]
    pub id: String,
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "COMMAND")]
    pub command: Vec<String>,
}

#[derive(Args, Debug)]
pub(super) struct List {
    #[arg(short, long, default_value = "table", value_parser = ["table", "json"])]
    pub format: String,
    /// Print only IDs
    #[arg(short, long)]
    pub quiet: bool,
}

#[derive(Args, Debug)]
pub(super) struct Ps {
    #[arg(short, long, default_value = "table", value_parser = ["table", "json"])]
    pub format: String,
    #[arg(value_name = "CONTAINER")]
    pub id: String,
    /// Options of ps(1) [default: -ef]
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    pub options: Vec<OsString>,
}

#[derive(Args, Debug)]
pub(super) struct Spec {
    /// Bundle directory to write to
    #[arg(short, long, value_name = "DIR", default_value = ".")]
    pub bundle: PathBuf,
}

#[derive(Args, Debug)]
pub(super) struct Update {
    /// linux.resources as JSON, or - for standard input; other options override it
    #[arg(short, long, value_name = "FILE")]
    pub resources: Option<PathBuf>,
    /// Memory limit in bytes
    #[arg(long)]
    pub memory: Option<i64>,
    /// Soft memory limit in bytes
    #[arg(long)]
    pub memory_reservation: Option<i64>,
    /// Memory plus swap limit in bytes
    #[arg(long)]
    pub memory_swap: Option<i64>,
    #[arg(long = "cpu-share")]
    pub cpu_shares: Option<u64>,
    /// CPU time per period in microseconds
    #[arg(long)]
    pub cpu_quota: Option<i64>,
    /// CPU period in microseconds
    #[arg(long)]
    pub cpu_period: Option<u64>,
    #[arg(long)]
    pub cpuset_cpus: Option<String>,
    #[arg(long)]
    pub cpuset_mems: Option<String>,
    #[arg(long)]
    pub pids_limit: Option<i64>,
    #[arg(value_name = "CONTAINER")]
    pub id: String,
}
