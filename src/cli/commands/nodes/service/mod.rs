//! `nodectl service install`: generates and installs the node's systemd unit.

pub mod enable;

use crate::failure::Failure;
use crate::output::{Out, OutputArguments};
use crate::views;
use clap::{Args, Subcommand, ValueHint};
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;

const UNIT_PATH: &str = "/etc/systemd/system/nodectl.service";

#[derive(Subcommand, Debug)]
pub enum ServiceVerb {
    /// Install a systemd unit for the node enrolled by `init --no-run` or `join --no-run`, or for a
    /// standalone node if there is none
    #[command(after_help = "Examples:\n  nodectl service install --print     only show the unit\n  \
     nodectl init --no-run && nodectl service install\n  \
     nodectl service install --http 0.0.0.0:80    a standalone node")]
    Install(ServiceInstallArguments),
}

#[derive(Args, Debug)]
pub struct ServiceInstallArguments {
    /// Print the unit without installing it
    #[arg(long)]
    pub print: bool,
    /// Data directory
    #[arg(long, value_name = "DIR", default_value = "/var/lib/nodectl", value_hint = ValueHint::DirPath)]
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

    let written = write_if_changed(Path::new(UNIT_PATH), &unit)?;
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

/// The unit's text.
///
/// # Errors
/// A path cannot be represented in a unit file.
fn unit(program: &Path, data_dir: &Path, part: Part) -> Result<String, Failure> {
    let (program, data_dir) = (quoted(program)?, quoted(data_dir)?);
    let (verb, more) = match part {
        Part::Member => ("node run", String::new()),
        Part::Alone(http) => ("dev", format!(" --http {http}")),
    };
    Ok(format!(
        "# Written by `nodectl service install`.
[Unit]
Description=nodectl node
After=network-online.target
Wants=network-online.target
# A disk that is full, or a port in use, may be better in an hour: never give up.
StartLimitIntervalSec=0

[Service]
Type=simple
ExecStart={program} {verb} --leave-running --data-dir {data_dir}{more}
# Containers and the proxy outlive the node: a restart, an upgrade or a stop of it ends only the
# node itself, and they go on serving. To end them too: nodectl stop APP, before.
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

/// A path as an argument of ExecStart (systemd.service(5), systemd.syntax(7)).
fn quoted(path: &Path) -> Result<String, Failure> {
    let Some(text) = path.to_str().filter(|text| !text.chars().any(char::is_control)) else {
        return Err(Failure::new(format!("path {path:?} cannot be used in a systemd unit"))
            .hint("use a path without special characters"));
    };
    let escaped = text.replace('\\', "\\\\").replace('"', "\\\"").replace('%', "%%").replace('$', "$$");
    let is_simple = text.bytes().all(|b| b.is_ascii_alphanumeric() || b"/._-+@".contains(&b));
    Ok(if is_simple { escaped } else { format!("\"{escaped}\"") })
}

fn check_machine() -> Result<(), Failure> {
    // The test that sd_booted(3) uses to detect systemd.
    if !Path::new("/run/systemd/system").is_dir() {
        return Err(Failure::new("cannot install the service: this machine does not use systemd").hint(
            "run `nodectl dev` under your own supervisor; `nodectl service install --print` shows the unit",
        ));
    }
    if !rustix::process::geteuid().is_root() {
        return Err(Failure::new(format!("only root may write {UNIT_PATH}"))
            .hint("sudo nodectl service install; with --print it only shows the unit"));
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
        std::fs::write(&temporary, text)?;
        std::fs::rename(&temporary, path)
    };
    write().map_err(|error| {
        _ = std::fs::remove_file(&temporary);
        Failure::new(format!("could not write {}: {error}", path.display()))
    })?;

    Ok(true)
}

fn systemctl(arguments: &str) -> Result<(), Failure> {
    let hint = format!("the unit is written; run `systemctl {arguments}` by hand");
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

    #[test]
    fn paths_are_escaped_for_systemd() {
        assert_eq!(quoted(Path::new("/a b/%n$x\"")).expect("a path"), "\"/a b/%%n$$x\\\"\"");
        assert!(quoted(Path::new("/a\nExecStartPre=x")).is_err());
    }
}
