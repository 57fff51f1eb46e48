//! `nodectl node service`: installs and removes the node's systemd units, whose text is in `unit.rs`.

pub mod enable;
pub mod hint;
pub mod uninstall;
mod unit;

use crate::failure::Failure;
use crate::output::{Out, OutputArguments};
use crate::views;
use clap::{Args, Subcommand, ValueHint};
use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use unit::{SHUTDOWN_PATHS, SHUTDOWN_SETTINGS, WORKLOADS_UNIT_PATH, unit, workloads_unit};
pub(crate) use unit::{UNIT_PATH, data_dir_of, installed_data_dir};

pub(crate) const DEFAULT_DATA_DIR: &str = "/var/lib/nodectl";

#[derive(Subcommand, Debug)]
pub enum ServiceVerb {
    /// Install a systemd unit for the node enrolled by `init --no-run` or `join --no-run`, or for a
    /// standalone node if there is none
    #[command(after_help = "Examples:\n  nodectl node service install --print     only show the unit\n  \
     nodectl init --no-run && nodectl node service install\n  \
     nodectl node service install --http 0.0.0.0:80    a standalone node")]
    Install(ServiceInstallArguments),
    /// Stop the node and its containers, and remove the service, bridge, firewall rules and cgroups
    #[command(
        after_help = "Examples:\n  nodectl node service uninstall                  keeps the data directory\n  \
     nodectl node service uninstall --delete-data    also deletes it, with all volumes"
    )]
    Uninstall(uninstall::ServiceUninstallArguments),
}

#[derive(Args, Debug)]
pub struct ServiceInstallArguments {
    /// Print the unit without installing it
    #[arg(long)]
    pub print: bool,
    /// Data directory
    #[arg(long, value_name = "DIR", default_value = DEFAULT_DATA_DIR, value_hint = ValueHint::DirPath)]
    pub data_dir: PathBuf,
    /// HTTP listen address of a standalone node [default: 127.0.0.1:8080]
    #[arg(long, value_name = "ADDR")]
    pub http: Option<SocketAddr>,
    #[command(flatten)]
    pub output: OutputArguments,
}

pub fn install(args: ServiceInstallArguments) -> anyhow::Result<()> {
    let out = Out::new(args.output);
    let program = std::env::current_exe()
        .map_err(|error| Failure::new(format!("could not find the nodectl executable: {error}")))?;
    if !args.data_dir.is_absolute() {
        return Err(Failure::usage(format!(
            "data directory {} must be an absolute path",
            args.data_dir.display()
        ))
        .into());
    }

    let part = part(&args.data_dir, args.http)?;
    let unit = unit(&program, &args.data_dir, part)?;
    if args.print {
        return show(&out, unit);
    }
    check_machine()?;

    let written = write_units(&program, &args.data_dir, part)?;
    if written {
        systemctl("daemon-reload")?;
    }
    if out.is_json() {
        return out.json(&views::Unit { path: UNIT_PATH.to_owned(), written, unit });
    }
    out.line(format!("{} {UNIT_PATH}", if written { "wrote" } else { "nothing to change in" }))?;

    let data = args.data_dir.display();
    match part {
        Part::Member => out.note(format!("it runs {} as a cluster node, data in {data}", program.display())),
        Part::Alone(http) => {
            out.note(format!("it runs {}, data in {data}, proxy on {http}", program.display()));
            out.note(
                "this is a standalone node; for a cluster node, run `nodectl init \
                 --no-run` or `nodectl join … --no-run` with an empty data directory, then install again",
            );
        }
    }

    if !program.starts_with("/usr") && !program.starts_with("/opt") {
        out.note(
            "the service depends on that path: consider copying the binary to /usr/local/bin \
         and installing from there",
        );
    }

    out.next("systemctl enable --now nodectl, then nodectl status");
    Ok(())
}

fn show(out: &Out, unit: String) -> anyhow::Result<()> {
    if out.is_json() {
        return out.json(&views::Unit { path: UNIT_PATH.to_owned(), written: false, unit });
    }
    out.write(unit.as_bytes())
}

/// The kind of node that the service runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Part {
    /// A cluster member, whose settings are in its data directory.
    Member,
    /// A standalone node, with its HTTP listen address.
    Alone(SocketAddr),
}

/// The default HTTP listen address of a standalone node.
const HTTP: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::LOCALHOST), 8080);

/// Returns `Member` if the data directory holds an enrolled node, otherwise `Alone`.
fn part(data_dir: &Path, http: Option<SocketAddr>) -> Result<Part, Failure> {
    let settings = data_dir.join("node.toml");
    if !settings.exists() {
        return Ok(Part::Alone(http.unwrap_or(HTTP)));
    }

    match http {
        None => Ok(Part::Member),
        Some(_) => Err(Failure::usage(format!(
            "this node's HTTP address is set in {}: change `http` there and omit --http",
            settings.display()
        ))),
    }
}

/// Creates the service's group and writes its units. Returns false if they were up to date.
fn write_units(program: &Path, data_dir: &Path, part: Part) -> Result<bool, Failure> {
    create_group();

    let workloads = write_if_changed(Path::new(WORKLOADS_UNIT_PATH), &workloads_unit(program, data_dir)?)?;
    let node = write_if_changed(Path::new(UNIT_PATH), &unit(program, data_dir, part)?)?;
    let mut is_changed = workloads || node;
    for path in SHUTDOWN_PATHS {
        is_changed |= write_if_changed(Path::new(path), SHUTDOWN_SETTINGS)?;
    }
    Ok(is_changed)
}

/// The node opens its socket to this group when it starts. Without the group, only root can use it.
fn create_group() {
    let group = nodectl_base::shared_socket::GROUP;
    let created = Command::new("groupadd").args(["--system", "--force", group]).output();
    if !created.is_ok_and(|output| output.status.success()) {
        crate::confirm::warn(&[format!(
            "could not create the group {group}, so commands on this machine need sudo"
        )]);
    }
}

/// The test that sd_booted(3) uses.
fn has_systemd() -> bool {
    Path::new("/run/systemd/system").is_dir()
}

fn check_machine() -> Result<(), Failure> {
    if !has_systemd() {
        return Err(Failure::new("cannot install the service: this machine does not use systemd").hint(
            "run `nodectl dev` under your own supervisor; `nodectl node service install --print` shows the unit",
        ));
    }
    if !rustix::process::geteuid().is_root() {
        return Err(Failure::new(format!("only root may write {UNIT_PATH}"))
            .hint("sudo nodectl node service install; with --print it only shows the unit"));
    }

    Ok(())
}

/// Writes the file atomically. Returns false if it already had this content.
fn write_if_changed(path: &Path, text: &str) -> Result<bool, Failure> {
    if std::fs::read_to_string(path).is_ok_and(|before| before == text) {
        return Ok(false);
    }

    let mut temporary = PathBuf::from(path).into_os_string();
    temporary.push(".new");
    let write = || -> io::Result<()> {
        if let Some(directory) = path.parent().filter(|it| !it.exists()) {
            std::fs::create_dir(directory)?;
            std::fs::set_permissions(directory, std::fs::Permissions::from_mode(0o755))?;
        }
        std::fs::write(&temporary, text)?;
        // Enrolment leaves a private umask, but other users' commands read the unit too.
        std::fs::set_permissions(&temporary, std::fs::Permissions::from_mode(0o644))?;
        std::fs::rename(&temporary, path)
    };
    write().map_err(|error| {
        _ = std::fs::remove_file(&temporary);
        Failure::new(format!("could not write {}: {error}", path.display()))
    })?;

    Ok(true)
}

fn systemctl(arguments: &str) -> Result<(), Failure> {
    let hint = format!("see `journalctl -u nodectl -e`, then run `systemctl {arguments}` by hand");
    match Command::new("systemctl").args(arguments.split(' ')).output() {
        Ok(output) if output.status.success() => Ok(()),
        Ok(output) => {
            let message = String::from_utf8_lossy(&output.stderr).trim().to_owned();
            Err(Failure::new(format!("systemctl {arguments} failed: {message}")).hint(hint))
        }
        Err(error) => Err(Failure::new(format!("could not run systemctl: {error}")).hint(hint)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_unit_lets_containers_outlive_the_node() {
        let text = unit(Path::new("/usr/bin/nodectl"), Path::new("/var/lib/nodectl"), Part::Alone(HTTP));
        let text = text.expect("a unit");
        for line in [
            "KillMode=process",
            "Type=notify",
            "RequiresMountsFor=/var/lib/nodectl",
            "Delegate=yes",
            "StartLimitIntervalSec=0",
            "ExecStart=/usr/bin/nodectl dev --leave-running --data-dir /var/lib/nodectl --http 127.0.0.1:8080",
        ] {
            assert!(text.lines().any(|l| l == line), "{line}\n{text}");
        }
    }

    #[test]
    fn unit_for_an_enrolled_node_uses_node_run() {
        let dir = tempfile::tempdir().expect("a folder");
        assert_eq!(part(dir.path(), None).expect("a part"), Part::Alone(HTTP));
        std::fs::write(dir.path().join("node.toml"), "").expect("settings");
        assert_eq!(part(dir.path(), None).expect("a part"), Part::Member);
        assert!(part(dir.path(), Some(HTTP)).is_err(), "its settings say where it listens");
        let text = unit(Path::new("/usr/bin/nodectl"), Path::new("/srv/n"), Part::Member).expect("a unit");
        let line = "ExecStart=/usr/bin/nodectl node run --leave-running --data-dir /srv/n";
        assert!(text.lines().any(|l| l == line), "{text}");
    }
}
