//! `nodectl node doctor`'s checks of the other software on a host: firewalls, sysctl files, network managers, SELinux
//! and git. Each problem is a warning, because the node starts regardless.

use super::doctor::{Check, read};
use super::link_managers;
use crate::setup::host_address;
use nix::ifaddrs::{InterfaceAddress, getifaddrs};
use nodectl_runtime::network::{self, IpVersion, Origin, Warning};
use std::collections::BTreeMap;
use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::Command;

/// Needs root.
pub(super) fn network_checks() -> Vec<Check> {
    let problems = match network::inspect_host() {
        Ok(problems) => problems,
        Err(error) => {
            let check = Check::new("firewall", format!("cannot read the host's rules: {error}"));
            return vec![check.warn_if(true, "check `nft list ruleset`")];
        }
    };

    let mut files = config_files(Path::new("/"), "sysctl.d", "conf");
    files.push("/etc/sysctl.conf".into());
    let files = files.into_iter().map(|path| (read(&path), path));
    let mut checks =
        vec![firewall(&problems.firewall), forwarding(&problems.forwarding, disables_forwarding(files))];
    if !problems.vpn.is_empty() {
        checks.push(Check::new("vpn", join(&problems.vpn)).warn_if(true, "follow that advice"));
    }
    checks
}

/// A warning if the host's firewall closes one of the listeners. [`network_checks`] reports unreadable rules.
pub(super) fn web_ports(listeners: impl Iterator<Item = SocketAddr>) -> Option<Check> {
    let (ports, fixes) = closed_ports(listeners, Origin::Internet, default_version())?;
    let check = Check::new("inbound", format!("the host's firewall closes {ports} to clients: {fixes}"));
    Some(check.warn_if(true, "follow that advice, unless this node should serve no visitors"))
}

/// As [`web_ports`], for the listeners that other nodes and the CLI use. `advertised` is `None` before the node exists.
pub(super) fn cluster_ports(
    listeners: impl Iterator<Item = SocketAddr>,
    advertised: Option<IpAddr>,
) -> Option<Check> {
    let origin = advertised.map_or(Origin::Node, origin_of_nodes);
    let version = advertised.map_or_else(default_version, IpVersion::of);
    let (ports, fixes) = closed_ports(listeners, origin, version)?;
    let check = Check::new("cluster", format!("the host's firewall keeps other nodes from {ports}: {fixes}"));
    Some(check.warn_if(true, "follow that advice, unless this is the only node and you run the CLI on it"))
}

/// The IP version over which the host is reached from the internet.
fn default_version() -> IpVersion {
    host_address::of_default_route().map_or(IpVersion::V4, IpVersion::of)
}

/// If no interface is known to have the address, other nodes may arrive on any.
fn origin_of_nodes(advertised: IpAddr) -> Origin {
    let has_address = |interface: &InterfaceAddress| {
        interface.address.is_some_and(|address| match advertised {
            IpAddr::V4(ip) => address.as_sockaddr_in().is_some_and(|it| it.ip() == ip),
            IpAddr::V6(ip) => address.as_sockaddr_in6().is_some_and(|it| it.ip() == ip),
        })
    };
    let interface = getifaddrs().into_iter().flatten().find(has_address);
    interface.map_or(Origin::Node, |it| Origin::of_nodes_calling(&it.interface_name))
}

/// The closed ports and the advice for them, both as text.
fn closed_ports(
    listeners: impl Iterator<Item = SocketAddr>,
    origin: Origin,
    version: IpVersion,
) -> Option<(String, String)> {
    let mut closed = Vec::new();
    let mut fixes = Vec::new();
    for port in listeners.filter(|it| !it.ip().is_loopback()).map(|it| it.port()) {
        if let Ok(Some(advice)) = network::closed_port_advice(port, origin, version) {
            closed.push(format!("port {port}"));
            fixes.push(advice);
        }
    }
    (!closed.is_empty()).then(|| (closed.join(" and "), fixes.join("; ")))
}

pub(super) fn software_checks() -> [Check; 3] {
    [link_managers::check(Path::new("/")), selinux(&read("/sys/fs/selinux/enforce")), git()]
}

/// The files of a configuration directory in the order in which they apply. One in /etc replaces its namesake
/// in /run or /usr.
pub(super) fn config_files(root: &Path, directory: &str, extension: &str) -> Vec<PathBuf> {
    let mut files = BTreeMap::new();
    for base in ["lib", "usr/lib", "usr/local/lib", "run", "etc"] {
        let entries = fs::read_dir(root.join(base).join(directory)).into_iter().flatten().flatten();
        files.extend(entries.map(|entry| (entry.file_name(), entry.path())));
    }
    files.into_values().filter(|path| path.extension().is_some_and(|found| found == extension)).collect()
}

fn join(problems: &[Warning]) -> String {
    Vec::from_iter(problems.iter().map(|problem| problem.message.as_str())).join("; ")
}

fn firewall(problems: &[Warning]) -> Check {
    if !problems.is_empty() {
        return Check::new("firewall", join(problems))
            .warn_if(true, "follow that advice, and write any new rule into your firewall's file by hand");
    }

    match Path::new("/run/firewalld").is_dir() {
        true => {
            Check::new("firewall", "firewalld is installed; the node keeps its bridge in the trusted zone")
        }
        false => Check::new("firewall", "no other firewall is known to block containers"),
    }
}

fn forwarding(problems: &[Warning], disabled_by: Option<PathBuf>) -> Check {
    match disabled_by {
        _ if !problems.is_empty() => Check::new("forward", join(problems))
            .warn_if(true, "make that change, and remove the contrary setting from /etc/sysctl.d"),
        Some(file) => Check::new("forward", format!("{} turns IP forwarding off", file.display())).warn_if(
            true,
            "remove that setting: after a sysctl reload, containers have no egress unless the node is running",
        ),
        None => Check::new("forward", "no sysctl file turns IP forwarding off"),
    }
}

/// The file with the last setting of IP forwarding, if it turns it off.
fn disables_forwarding(files: impl Iterator<Item = (String, PathBuf)>) -> Option<PathBuf> {
    let mut found = None;
    for (text, path) in files {
        for (key, value) in text.lines().filter_map(|line| line.split_once('=')) {
            let key = key.trim().trim_start_matches('-').replace('/', ".");
            if matches!(key.as_str(), "net.ipv4.ip_forward" | "net.ipv4.conf.all.forwarding") {
                found = (value.trim() == "0").then(|| path.clone());
            }
        }
    }

    found
}

fn selinux(enforce: &str) -> Check {
    let detail = match enforce {
        "1" => "SELinux is enforcing, but nodectl has no policy for it and does not label containers",
        "0" => "SELinux is permissive",
        _ => "SELinux is disabled",
    };
    Check::new("selinux", detail).warn_if(
        enforce == "1",
        "if the node or a container does not start, look for denials with `ausearch -m avc`, or run `setenforce 0`",
    )
}

fn git() -> Check {
    let output = Command::new("git").arg("--version").output().ok().filter(|output| output.status.success());
    match output {
        Some(output) => Check::new("git", String::from_utf8_lossy(&output.stdout).trim()),
        None => Check::new("git", "git is not installed")
            .warn_if(true, "install git on every server that should accept deploys by `git push`"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_forwarding_setting_decides() {
        for (first, second, expected) in [
            ("net.ipv4.ip_forward = 0", "#net.ipv4.ip_forward=1", Some("first")),
            ("net.ipv4.ip_forward=0", "net.ipv4.ip_forward = 1", None),
            ("net.ipv4.ip_forward=1", "-net/ipv4/conf/all/forwarding=0", Some("second")),
            ("net.ipv6.conf.all.forwarding=0", "", None),
        ] {
            let files = [(first.to_owned(), "first".into()), (second.to_owned(), "second".into())];
            assert_eq!(
                disables_forwarding(files.into_iter()),
                expected.map(PathBuf::from),
                "{first} {second}"
            );
        }
    }

    #[test]
    fn only_enforcing_selinux_is_a_warning() {
        assert_eq!(["", "0", "1"].map(|value| selinux(value).fix.is_some()), [false, false, true]);
    }
}
