//! The text of the two systemd units: one for the node process, and one that stands for its workloads.

use super::Part;
use crate::failure::Failure;
use std::path::{Path, PathBuf};

pub const UNIT_PATH: &str = "/etc/systemd/system/nodectl.service";
pub const WORKLOADS_UNIT_PATH: &str = "/etc/systemd/system/nodectl-workloads.service";

/// The drop-ins that let a shutdown take as long as the units may.
pub const SHUTDOWN_PATHS: [&str; 2] = [
    "/etc/systemd/system/reboot.target.d/nodectl.conf",
    "/etc/systemd/system/poweroff.target.d/nodectl.conf",
];
pub(super) const SHUTDOWN_SETTINGS: &str = "# Written by `nodectl node service install`.
[Unit]
# The default of 30 minutes would cut a long grace period short. The node may take 125 minutes to
# stop, and its workloads 65.
JobTimeoutSec=190min
";

/// The node's hidden command that stops its containers and proxy.
pub const TEARDOWN_VERB: &str = "stop-workloads";

/// The unit of the node process.
///
/// # Errors
/// A path cannot be represented in a unit file.
pub(super) fn unit(program: &Path, data_dir: &Path, part: Part) -> Result<String, Failure> {
    let (mounts, program, data_dir) = (mount_paths(data_dir)?, argument(program)?, argument(data_dir)?);
    let (verb, more) = match part {
        Part::Member => ("node run", String::new()),
        Part::Alone(http) => ("dev", format!(" --http {http}")),
    };
    Ok(format!(
        "# Written by `nodectl node service install`.
[Unit]
Description=nodectl node
After=network-online.target nodectl-workloads.service
Wants=network-online.target nodectl-workloads.service
PartOf=nodectl-workloads.service
RequiresMountsFor={mounts}
# A disk that is full, or a port in use, may be better in an hour: never give up.
StartLimitIntervalSec=0

[Service]
Type=notify
ExecStart={program} {verb} --leave-running --data-dir {data_dir}{more}
# Loading a large state takes long, and starting over would not help.
TimeoutStartSec=infinity
# Containers and the proxy keep serving while this unit is restarted or stopped. They stop at
# shutdown, and with: systemctl stop nodectl-workloads
KillMode=process
# The node makes control groups for its containers.
Delegate=yes
Restart=always
RestartSec=1
# As many as the kernel lets one process have: each connection is an open file.
LimitNOFILE=1048576
TasksMax=infinity
# Under memory pressure an instance goes before the node that restarts it.
OOMScoreAdjust=-900

[Install]
WantedBy=multi-user.target
"
    ))
}

/// The unit that stops the workloads at shutdown if the node is not running to do it.
///
/// # Errors
/// A path cannot be represented in a unit file.
pub(super) fn workloads_unit(program: &Path, data_dir: &Path) -> Result<String, Failure> {
    let (mounts, program, data_dir) = (mount_paths(data_dir)?, argument(program)?, argument(data_dir)?);
    Ok(format!(
        "# Written by `nodectl node service install`.
[Unit]
Description=nodectl containers and proxy
# Units stop in reverse order, so containers keep the network and their file systems to the end.
After=network-online.target remote-fs.target
# The node hands over to the others before it stops, and may reach them through a VPN.
After=network.target tailscaled.service wg-quick@wg0.service
RequiresMountsFor={mounts}

[Service]
Type=oneshot
RemainAfterExit=yes
ExecStop={program} {TEARDOWN_VERB} {data_dir}
# The longest grace period is one hour.
TimeoutStopSec=65min
"
    ))
}

/// The data directory of the installed service, if there is one.
pub fn installed_data_dir() -> Option<PathBuf> {
    match std::fs::read_to_string(UNIT_PATH) {
        Ok(unit) => data_dir_of(&unit),
        // Only root can read a unit that version 0.2 wrote.
        Err(error) if error.kind() == std::io::ErrorKind::PermissionDenied => {
            Some(super::DEFAULT_DATA_DIR.into())
        }
        Err(_) => None,
    }
}

pub fn data_dir_of(unit: &str) -> Option<PathBuf> {
    let command = unit.lines().rev().find_map(|line| line.trim().strip_prefix("ExecStart="))?;
    let words = shlex::split(command)?;
    let mut words = words.iter().flat_map(|word| match word.strip_prefix("--data-dir=") {
        Some(path) => vec!["--data-dir", path],
        None => vec![word.as_str()],
    });

    let path = words.find(|word| *word == "--data-dir").and_then(|_| words.next());
    Some(path.unwrap_or(super::DEFAULT_DATA_DIR).replace("%%", "%").replace("$$", "$").into())
}

/// The directory and, since systemd does not follow symbolic links, its real location.
fn mount_paths(data_dir: &Path) -> Result<String, Failure> {
    let real = data_dir.ancestors().find_map(|existing| {
        let rest = data_dir.strip_prefix(existing).ok()?;
        Some(existing.canonicalize().ok()?.components().chain(rest.components()).collect::<PathBuf>())
    });
    match real.filter(|real| real != data_dir) {
        Some(real) => Ok(format!("{} {}", quoted(data_dir)?, quoted(&real)?)),
        None => quoted(data_dir),
    }
}

/// A path in a command line, where systemd also expands variables (systemd.service(5)).
pub(super) fn argument(path: &Path) -> Result<String, Failure> {
    Ok(quoted(path)?.replace('$', "$$"))
}

/// A path as one word of a setting (systemd.syntax(7)).
fn quoted(path: &Path) -> Result<String, Failure> {
    let Some(text) = path.to_str().filter(|text| !text.chars().any(char::is_control)) else {
        return Err(Failure::new(format!("path {path:?} cannot be used in a systemd unit"))
            .hint("use a path without special characters"));
    };
    let escaped = text.replace('\\', "\\\\").replace('"', "\\\"").replace('%', "%%");
    let is_simple = text.bytes().all(|b| b.is_ascii_alphanumeric() || b"/._-+@".contains(&b));
    Ok(if is_simple { escaped } else { format!("\"{escaped}\"") })
}

#[cfg(test)]
mod tests {
    use super::super::HTTP;
    use super::*;

    #[test]
    fn paths_are_escaped_for_systemd() {
        assert_eq!(argument(Path::new("/a b/%n$x\"")).expect("a path"), "\"/a b/%%n$$x\\\"\"");
        assert_eq!(mount_paths(Path::new("/a b/%n$x")).expect("a path"), "\"/a b/%%n$x\"");
        assert!(argument(Path::new("/a\nExecStartPre=x")).is_err());
    }

    #[test]
    fn data_directory_is_read_back_from_a_unit() {
        for dir in ["/srv/n", "/a b/%n$x\"\\'#"].map(Path::new) {
            for part in [Part::Member, Part::Alone(HTTP)] {
                let text = unit(Path::new("/usr/bin/nodectl"), dir, part).expect("a unit");
                assert_eq!(data_dir_of(&text).as_deref(), Some(dir));
            }
        }

        assert_eq!(data_dir_of("ExecStart=/bin/nodectl node run --data-dir=/d"), Some("/d".into()));
        assert_eq!(data_dir_of("ExecStart=/bin/nodectl node run"), Some("/var/lib/nodectl".into()));
        assert_eq!(data_dir_of(""), None);
    }

    #[test]
    fn unit_waits_for_the_mount_behind_a_symbolic_link() {
        let dir = tempfile::tempdir().expect("a directory");
        let (disk, link) = (dir.path().join("disk"), dir.path().join("link"));
        std::fs::create_dir(&disk).expect("created");
        std::os::unix::fs::symlink(&disk, &link).expect("linked");

        let paths = mount_paths(&link.join("new")).expect("paths");
        assert!(paths.contains("/link/new ") && paths.ends_with("/disk/new"), "{paths}");
    }
}
