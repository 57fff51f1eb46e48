//! The agent's launch request ([`Launch`]) and the container configuration sent to the shim.
//!
//! The configuration is written as JSON to the container's run directory. It is read by a shim of the same
//! binary, and by nodes and exec helpers of any later version, so fields are only ever added, with a default.

use crate::host::boottime::BootTime;
use crate::redact::{Content, Variables};
use nodectl_model::ids::{AppName, InstanceId, TenantName};
use nodectl_model::routes::policy::Caller;
use serde::{Deserialize, Serialize};
use std::path::PathBuf;
use std::time::Duration;

/// In [`Launch::hosts`], this stands for the container's own address, which it gets only when it starts.
pub const OWN_ADDRESS: std::net::IpAddr = std::net::IpAddr::V4(std::net::Ipv4Addr::BROADCAST);

/// One container to run.
#[derive(Clone, Debug)]
pub struct Launch {
    pub instance: InstanceId,
    /// Counts in-place restarts; (instance, attempt) is never reused.
    pub attempt: u32,
    /// `app/process.slot`, used for display and for the log path: `shop/web.1`.
    pub name: String,
    pub hostname: String,
    /// Unpacked layers, the top one first. Shared and never written to.
    pub layers: Vec<PathBuf>,
    /// The image's own defaults.
    pub image: oci_spec::image::Config,
    /// Replaces the image's CMD (after its ENTRYPOINT), as Docker does.
    pub command: Option<Vec<String>>,
    /// Overrides the image's environment.
    pub env: Variables,
    pub resources: Resources,
    pub read_only_root: bool,
    /// In any order; one may be inside another.
    pub mounts: Vec<Mount>,
    /// For an instance that must never run twice: when its lease was requested from the servers. The
    /// container is killed soon after unless the lease is renewed.
    pub lease: Option<BootTime>,
    pub user_namespace: UserNamespace,
    pub stop: Stop,
    /// Lines for /etc/hosts beside localhost and the container itself: (address, names).
    pub hosts: Vec<(std::net::IpAddr, String)>,
    pub options: Options,
    /// Its identity for the network policy.
    pub caller: Option<Caller>,
}

/// Optional container features.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Options {
    /// Size of /dev/shm; `None` is 64 MiB.
    pub shm_bytes: Option<u64>,
    /// Run a PID 1 that forwards signals and reaps orphans.
    pub init: bool,
    /// Run no program: PID 1 only keeps the container open for exec, for at most this long.
    pub idle_for: Option<Duration>,
    /// Let commands started with exec use setuid programs. Ignored in the host's user namespace.
    pub allow_setuid: bool,
    /// A task that mounts its volumes beside their instance, and so neither takes nor waits for their lock.
    pub is_guest: bool,
}

/// A mount added to a container on top of its image.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mount {
    /// Absolute path in the container; the image's symlinks are resolved within its root.
    pub path: String,
    pub read_only: bool,
    pub source: MountSource,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MountSource {
    /// A volume's directory: see [`crate::volumes`].
    Volume { folder: PathBuf },
    /// A file or directory of the node. It must be on the node's allow-list, or in one of the container's layers.
    /// The latter is mounted as the container's own copy, or seeds a new volume that has the same path.
    Host { path: PathBuf },
    /// A tmpfs, counted against the container's memory limit.
    Tmpfs { size_bytes: u64, mode: u32 },
    /// A tmpfs with these files, readable by the container's user.
    Files { files: Vec<MountedFile> },
    /// The mount at this path in the container's holder: see [`crate::group`].
    Holder { path: PathBuf },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MountedFile {
    /// A file name without directory components.
    pub name: String,
    pub content: Content,
    /// `None` is 0400, or 0444 in a root container without `user`, to stay readable after `su`.
    #[serde(default)]
    pub mode: Option<u32>,
    /// The owner, as `user[:group]`; `None` is the container's user.
    #[serde(default)]
    pub user: Option<String>,
}

/// Limits; `None` is no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Resources {
    /// The share when the CPU is contended, in thousandths of a core.
    pub cpu_milli: Option<u32>,
    /// The hard CPU cap, in thousandths of a core.
    pub cpu_max_milli: Option<u32>,
    /// Memory; it gets no swap beyond this.
    pub memory_bytes: Option<u64>,
    /// Processes and threads.
    pub pids_max: Option<u32>,
}

/// The user namespace that the container runs in.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum UserNamespace {
    /// A private range of 65,536 ids; the container's root is unprivileged on the host.
    #[default]
    Private,
    /// The host's user namespace; requires an explicit opt-in.
    Host,
}

/// Graceful shutdown settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stop {
    /// `None` uses the image's stop signal, or else SIGTERM.
    pub signal: Option<i32>,
    /// From the signal to SIGKILL.
    pub grace: Duration,
}

impl Default for Stop {
    fn default() -> Self {
        Self { signal: None, grace: Duration::from_secs(10) }
    }
}

/// Log retention limits for each instance slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogLimits {
    pub file_bytes: u64,
    pub files: u32,
}

impl Default for LogLimits {
    /// The node archives the files and keeps four. The rest hold half a minute of 50,000 lines a second while
    /// it restarts.
    fn default() -> Self {
        Self { file_bytes: 8 << 20, files: 32 }
    }
}

/// The complete configuration of a container, as its shim receives it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ContainerConfig {
    pub format: u32,
    pub instance: u64,
    pub attempt: u32,
    pub name: String,
    pub hostname: String,
    pub layers: Vec<PathBuf>,
    /// Holds `upper` and `work`; on a disk, gone with the container.
    pub scratch: PathBuf,
    pub log_dir: PathBuf,
    pub log_limits: LogLimits,
    pub cgroup: crate::cgroup::CgroupPath,
    pub args: Vec<String>,
    pub env: Variables,
    pub cwd: String,
    /// The image's volume directories, created if the image lacks them.
    #[serde(default)]
    pub volumes: Vec<String>,
    #[serde(default)]
    pub mounts: Vec<Mount>,
    #[serde(default)]
    pub lease: Option<BootTime>,
    #[serde(default)]
    pub options: Options,
    /// `None` in a container that version 0.1 started.
    #[serde(default)]
    pub caller: Option<Caller>,
    /// As in an image: name or id, optionally with `:group`.
    pub user: String,
    pub resources: Resources,
    pub read_only_root: bool,
    /// The first host id of the container's range; `None` is the host's own user namespace.
    pub id_base: Option<u32>,
    /// Set for a member of a group, whose id range and address belong to this holder.
    #[serde(default)]
    pub holder: Option<crate::group::Holder>,
    pub stop_signal: i32,
    pub stop_grace_ms: u64,
    pub resolv_conf: String,
    pub hosts: Vec<(std::net::IpAddr, String)>,
    /// Compiled filters, installed in this order.
    pub seccomp: Vec<crate::seccomp::Program>,
}

impl ContainerConfig {
    /// The container's identity. One that predates tenants is in the default tenant, and is named after its app.
    pub fn identity(&self) -> Caller {
        let caller = self.caller.clone().unwrap_or_else(|| Caller {
            app: self.name.split_once('/').and_then(|(app, _)| AppName::new(app).ok()),
            ..Caller::of_tenant(TenantName::default_tenant())
        });
        Caller { instance: Some(InstanceId(self.instance)), ..caller }
    }
}

/// The format of [`ContainerConfig`] that this binary writes.
pub const ORDER_FORMAT: u32 = 1;

/// Why an image and a launch give no runnable process.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProcessError {
    #[error("the image names no command and the manifest gives none: set `command`")]
    NoCommand,
    #[error("the working directory {0:?} is not an absolute path")]
    Cwd(String),
    #[error("the {0} contains a NUL byte")]
    Nul(&'static str),
}

/// ENTRYPOINT and CMD as Docker combines them: a command of the launch replaces CMD.
///
/// # Errors
/// The resulting command is empty or contains a NUL byte.
pub fn args(
    image: &oci_spec::image::Config,
    command: Option<&[String]>,
) -> Result<Vec<String>, ProcessError> {
    // Docker reads `ENTRYPOINT [""]` as no entrypoint.
    let mut args = image.entrypoint().clone().filter(|words| *words != [""]).unwrap_or_default();
    match command {
        Some(command) => args.extend_from_slice(command),
        None => args.extend(image.cmd().iter().flatten().cloned()),
    }
    if args.is_empty() || args[0].is_empty() {
        return Err(ProcessError::NoCommand);
    }
    if args.iter().any(|arg| arg.contains('\0')) {
        return Err(ProcessError::Nul("command"));
    }

    Ok(args)
}

/// The image's environment, overlaid by the launch's; PATH has a default.
///
/// # Errors
/// A name or value contains a NUL byte.
pub fn env(
    image: &oci_spec::image::Config,
    launch: &[(String, String)],
) -> Result<Vec<(String, String)>, ProcessError> {
    let mut env: Vec<(String, String)> = Vec::new();
    let image = image.env().iter().flatten().map(|entry| {
        let (name, value) = entry.split_once('=').unwrap_or((entry, ""));
        (name.to_owned(), value.to_owned())
    });
    for (name, value) in image.chain(launch.iter().cloned()) {
        if name.contains('\0') || value.contains('\0') {
            return Err(ProcessError::Nul("environment"));
        }
        if name.is_empty() || name.contains('=') {
            continue; // no process could read it
        }
        match env.iter_mut().find(|(known, _)| *known == name) {
            Some(known) => known.1 = value,
            None => env.push((name, value)),
        }
    }

    if !env.iter().any(|(name, _)| name == "PATH") {
        env.push(("PATH".into(), DEFAULT_PATH.into()));
    }
    // Python holds back what it prints to a pipe, and loses that when it is stopped.
    if !env.iter().any(|(name, _)| name == "PYTHONUNBUFFERED") {
        env.push(("PYTHONUNBUFFERED".into(), "1".into()));
    }
    Ok(env)
}

/// Docker's, so that images made without ENV behave the same.
pub const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// The image's working directory; `/` without one.
///
/// # Errors
/// The path is relative or contains a NUL byte.
pub fn cwd(image: &oci_spec::image::Config) -> Result<String, ProcessError> {
    match image.working_dir().as_deref() {
        None | Some("") => Ok("/".into()),
        Some(dir) if dir.contains('\0') => Err(ProcessError::Nul("working directory")),
        Some(dir) if dir.starts_with('/') => Ok(dir.into()),
        Some(dir) => Err(ProcessError::Cwd(dir.into())),
    }
}

/// The image's VOLUME paths. Without a mount in the manifest they are part of the container's root, but apps
/// expect the directories to exist, because Docker creates them.
pub fn volumes(image: &oci_spec::image::Config) -> Vec<String> {
    let volumes = image.volumes().iter().flatten();
    volumes.filter(|path| path.starts_with('/') && !path.contains('\0')).cloned().collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use oci_spec::image::ConfigBuilder;

    fn strings(list: &[&str]) -> Vec<String> {
        list.iter().map(|s| (*s).to_owned()).collect()
    }

    #[test]
    fn a_command_replaces_cmd_and_keeps_entrypoint() {
        let image = ConfigBuilder::default()
            .entrypoint(strings(&["/entry"]))
            .cmd(strings(&["a", "b"]))
            .build()
            .expect("config");
        assert_eq!(args(&image, None), Ok(strings(&["/entry", "a", "b"])));
        assert_eq!(args(&image, Some(&strings(&["c"]))), Ok(strings(&["/entry", "c"])));

        let bare = oci_spec::image::Config::default();
        assert_eq!(args(&bare, None), Err(ProcessError::NoCommand));
        assert_eq!(args(&bare, Some(&strings(&["sh"]))), Ok(strings(&["sh"])));
    }

    #[test]
    fn the_launch_overrides_the_image_environment() {
        let image =
            ConfigBuilder::default().env(strings(&["A=1", "B=x=y", "NOVALUE"])).build().expect("config");
        let merged = env(&image, &[("A".into(), "2".into()), ("C".into(), "3".into())]).expect("env");
        let merged: Vec<String> = merged.into_iter().map(|(n, v)| format!("{n}={v}")).collect();
        assert_eq!(
            merged,
            ["A=2", "B=x=y", "NOVALUE=", "C=3", &format!("PATH={DEFAULT_PATH}"), "PYTHONUNBUFFERED=1"]
        );
        let buffered = env(&image, &[("PYTHONUNBUFFERED".into(), String::new())]).expect("env");
        assert!(buffered.iter().all(|(name, value)| name != "PYTHONUNBUFFERED" || value.is_empty()));
        assert_eq!(env(&image, &[("A".into(), "\0".into())]), Err(ProcessError::Nul("environment")));
    }

    #[test]
    fn a_relative_working_directory_is_refused() {
        let image = ConfigBuilder::default().working_dir("app").build().expect("config");
        assert_eq!(cwd(&image), Err(ProcessError::Cwd("app".into())));
        assert_eq!(cwd(&oci_spec::image::Config::default()), Ok("/".into()));
    }
}
