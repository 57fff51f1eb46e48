//! `nodectl node doctor`: checks whether this machine can run a node, before or after it has joined.

use crate::network::bridge::chain;
use crate::setup::settings::Settings;
use nodectl_model::cluster::condition::Kind;
use nodectl_model::cluster::members::Timing;
use nodectl_model::cluster::trial;
use nodectl_model::edge::HttpsListen;
use nodectl_model::resources::Bytes;
use nodectl_pki::mesh::probe;
use nodectl_runtime::SealedExe;
use nodectl_runtime::cgroup::{self, Layout};
use nodectl_runtime::host::preflight;
use nodectl_runtime::network;
use nodectl_runtime::volumes::{DiskSpace, is_full, is_low_on_inodes};
use std::fs;
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};

const CONTROLLERS: [&str; 3] = ["cpu", "memory", "pids"];

#[derive(Debug)]
pub struct Options {
    pub data_dir: PathBuf,
    /// Listen addresses to check unless the data directory has its own; HTTP comes last.
    pub ports: Vec<SocketAddr>,
    /// Addresses of a server to reach, in addition to those that the node knows.
    pub server: Vec<SocketAddr>,
}

#[derive(Debug)]
pub struct Check {
    pub name: &'static str,
    pub detail: String,
    /// `None` if the check passed.
    pub fix: Option<&'static str>,
    /// False for a mere warning.
    pub is_failure: bool,
}

impl Check {
    pub(super) fn new(name: &'static str, detail: impl Into<String>) -> Self {
        Self { name, detail: detail.into(), fix: None, is_failure: false }
    }

    pub(super) fn warn_if(self, is_bad: bool, fix: &'static str) -> Self {
        Self { fix: is_bad.then_some(fix), ..self }
    }

    fn fail_if(self, is_bad: bool, fix: &'static str) -> Self {
        Self { is_failure: is_bad, ..self.warn_if(is_bad, fix) }
    }
}

/// Runs every check.
///
/// # Errors
/// The node's settings are damaged.
pub fn run(options: &Options) -> anyhow::Result<Vec<Check>> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let data_dir = &options.data_dir;
    let settings = Settings::is_there(data_dir).then(|| Settings::read(data_dir)).transpose()?;
    let dir = data_dir.ancestors().find(|dir| dir.is_dir()).unwrap_or(Path::new("/"));

    let mut checks = vec![
        kernel(&read("/proc/sys/kernel/osrelease")),
        cgroups(),
        memfd(&read("/proc/sys/vm/memfd_noexec")),
    ];
    let is_root = rustix::process::geteuid().is_root();
    if let Some(check) = trial_mode(data_dir) {
        return Ok(vec![check, disk(dir)]);
    }
    if is_root && let Err(confined) = preflight::check_privileges() {
        checks.push(Check::new("root", confined.problem).fail_if(true, preflight::PRIVILEGES_FIX));
    } else if is_root {
        checks.extend([runtime.block_on(user_namespaces(dir)), container_network(), direct_path()]);
        checks.extend(super::neighbours::network_checks());
        checks.push(binary());
        if crate::keys::is_wrapped(data_dir) {
            checks.extend([runtime.block_on(keys(data_dir)), swap(&read("/proc/swaps"))]);
        }
    } else {
        checks.push(
            Check::new("root", "not running as root, so containers were not checked")
                .fail_if(true, "run it with sudo"),
        );
    }
    let ports =
        settings.as_ref().map_or_else(|| options.ports.clone(), |own| vec![own.listen, own.hop, own.http]);
    let is_running = is_node_running(data_dir);
    checks.extend(ports.iter().map(|address| port(*address, is_running)));
    // A node starts without its default HTTPS port, but not without a chosen one.
    let https = settings.as_ref().map(|own| own.https).unwrap_or_default();
    let https_address = ports.last().and_then(|http| https.address(*http, HttpsListen::PORT));
    if let Some(address) = https_address {
        let check = port(address, is_running);
        checks.push(Check { is_failure: check.is_failure && !https.is_default(), ..check });
    }
    checks.extend(super::neighbours::web_ports(ports.last().copied().into_iter().chain(https_address)));
    let cluster_ports = &ports[..ports.len().saturating_sub(1)];
    let advertised = settings.as_ref().map(|own| own.advertise.ip());
    checks.extend(super::neighbours::cluster_ports(cluster_ports.iter().copied(), advertised));
    if let Some(own) = &settings
        && let Some(text) = super::address::finding(&options.data_dir, own.advertise.ip())
    {
        let fix = nodectl_model::cluster::condition::Kind::AddressChanged.fix();
        checks.push(Check::new("address", format!("the node {text}")).warn_if(true, fix));
    }
    let mut servers: Vec<Vec<String>> =
        settings.iter().flat_map(|own| own.servers.values().cloned()).collect();
    servers.push(options.server.iter().map(ToString::to_string).collect());
    servers.retain(|addresses| !addresses.is_empty());
    checks.extend(runtime.block_on(futures_util::future::join_all(servers.into_iter().map(server))));
    checks.extend([mtu(), clock(), disk(dir)]);
    checks.extend(super::neighbours::software_checks());
    Ok(checks)
}

/// The check that replaces those for containers, while a node in trial mode runs. Without one, the question is
/// whether this machine could run containers.
fn trial_mode(data_dir: &Path) -> Option<Check> {
    // The default directory of `dev --nodes` is beside that of a single node.
    let mut of_cluster = data_dir.as_os_str().to_owned();
    of_cluster.push("-nodes");
    let clusters = [data_dir, Path::new(&of_cluster)].map(|dir| fs::read_dir(dir.join("nodes")));
    let members = clusters.into_iter().flatten().flatten().flatten().map(|entry| entry.path());

    let running = std::iter::once(data_dir.to_owned()).chain(members).find(|dir| is_node_running(dir))?;
    crate::trial::is_recorded(&running)
        .then(|| Check::new("mode", trial::NOTICE).warn_if(true, trial::REMEDY))
}

pub(super) fn read(path: impl AsRef<Path>) -> String {
    fs::read_to_string(path).unwrap_or_default().trim().to_owned()
}

/// Looks at the lock's owner without taking the lock, which could keep a node from starting.
fn is_node_running(data_dir: &Path) -> bool {
    read(data_dir.join("lock")).parse::<u32>().is_ok_and(|pid| read(format!("/proc/{pid}/comm")) == "nodectl")
}

/// The version decides nothing, because distributions backport features. The other checks try them.
fn kernel(release: &str) -> Check {
    Check::new("kernel", format!("Linux {release}"))
}

fn cgroups() -> Check {
    let Ok(layout) = cgroup::layout() else {
        return Check::new("cgroups", "not mounted at /sys/fs/cgroup").fail_if(true, "mount cgroup2 there");
    };

    let has = |name: &str| match layout {
        Layout::V2 => read("/sys/fs/cgroup/cgroup.controllers").split(' ').any(|found| found == name),
        Layout::V1 => Path::new("/sys/fs/cgroup").join(name).is_dir(),
    };
    let missing: Vec<&str> = CONTROLLERS.into_iter().filter(|name| !has(name)).collect();

    let version = if layout == Layout::V2 { "v2" } else { "v1" };
    let detail = match missing.is_empty() {
        true => format!("{version} with {}", CONTROLLERS.join(", ")),
        false => format!("{version} without {}", missing.join(", ")),
    };
    Check::new("cgroups", detail).fail_if(
        !missing.is_empty(),
        "enable the controllers, for example with cgroup_enable=memory on the kernel command line",
    )
}

fn memfd(value: &str) -> Check {
    let shown = if value.is_empty() { "not in this kernel" } else { value };
    Check::new("memfd", format!("vm.memfd_noexec is {shown}")).fail_if(
        value == "2",
        "run `sysctl -w vm.memfd_noexec=1`: upgrades, and hosts that cannot mount the binary, run nodectl from memory",
    )
}

fn binary() -> Check {
    match SealedExe::mount_of_self() {
        Ok(_) => Check::new("binary", "a node runs from a read-only mount of this file"),
        Err(error) => Check::new("binary", format!("a node keeps a copy of this file in memory: {error}")),
    }
}

async fn keys(data_dir: &Path) -> Check {
    let problem = crate::keys::check(data_dir).await.err().map(|error| format!("{error:#}"));
    Check::new("keys", problem.as_deref().unwrap_or("wrapped, and the key service unwraps them"))
        .fail_if(problem.is_some(), "restore the key service: the node cannot start without it")
}

/// Swap in memory is harmless. A device mapper volume may or may not be encrypted.
fn swap(swaps: &str) -> Check {
    let areas = swaps.lines().skip(1).filter_map(|line| line.split_whitespace().next());
    let on_disk: Vec<&str> = areas.filter(|area| !area.starts_with("/dev/zram")).collect();
    let detail = if on_disk.is_empty() { "none on disk".to_owned() } else { on_disk.join(", ") };
    Check::new("swap", detail).warn_if(
        !on_disk.is_empty(),
        "turn swap off unless it is encrypted: unwrapped keys can be written to it",
    )
}

async fn user_namespaces(dir: &Path) -> Check {
    if is_full(dir) {
        return Check::new("userns", "not checked, because the disk is full");
    }
    let problem = preflight::why_no_user_namespaces(dir).await.unwrap_or_else(|error| Some(chain(error)));
    Check::new("userns", problem.as_deref().unwrap_or("user namespaces and idmapped mounts work"))
        .fail_if(problem.is_some(), Kind::NoUserNamespaces.fix())
}

fn container_network() -> Check {
    let problem = preflight::try_network().err().map(chain);
    Check::new("network", problem.as_deref().unwrap_or("bridges and nftables work"))
        .fail_if(problem.is_some(), "load the kernel modules bridge, veth and nf_tables")
}

fn direct_path() -> Check {
    match network::probe_direct_path() {
        Ok(()) => Check::new("direct", "containers on this node can connect to each other without the proxy"),
        Err(error) => Check::new(
            "direct",
            format!("containers connect through the proxy, and only by TCP: {error}"),
        )
        .warn_if(
            true,
            "use a kernel with CONFIG_NFT_FWD_NETDEV, CONFIG_NF_CT_NETLINK and CONFIG_INET_DIAG_DESTROY",
        ),
    }
}

fn port(address: SocketAddr, is_node_running: bool) -> Check {
    match TcpListener::bind(address) {
        Ok(_) => Check::new("port", format!("{address} is free")),
        Err(error) if is_node_running && error.kind() == std::io::ErrorKind::AddrInUse => Check::new("port", format!("{address} is in use, and the node is running")),
        Err(error) => Check::new("port", format!("cannot listen on {address}: {error}"))
            .fail_if(true, "stop the program that uses it (see `ss -ltnp`), or choose another address with --listen, --hop, --http or --https"),
    }
}

async fn server(addresses: Vec<String>) -> Check {
    let is_open = probe::is_open(&addresses, probe::timeout_for(Timing::Lan)).await;
    Check::new(
        "server",
        format!("{} is {}", addresses.join(" or "), if is_open { "reachable" } else { "unreachable" }),
    )
    .fail_if(!is_open, "check that the server runs, and that firewalls allow that TCP port")
}

fn mtu() -> Check {
    match network::container_mtu() {
        Ok(Some(mtu)) => Check::new("mtu", format!("containers get MTU {mtu}, following the uplink")),
        Ok(None) => {
            Check::new("mtu", "no uplink").warn_if(true, "add a route if containers must reach other hosts")
        }
        Err(error) => {
            Check::new("mtu", format!("cannot read the routes: {error}")).warn_if(true, "check `ip route`")
        }
    }
}

fn clock() -> Check {
    let is_synchronized = preflight::is_clock_synchronized().unwrap_or(false);
    Check::new("clock", if is_synchronized { "synchronized" } else { "not known to be synchronized" })
        .warn_if(
            !is_synchronized,
            "run an NTP client, for example with `timedatectl set-ntp true`: certificates depend on the time",
        )
}

fn disk(dir: &Path) -> Check {
    const FIX: &str = "free some space, or choose another directory with --data-dir";
    const FIX_IF_FULL: &str = "start the node, which deletes the files of dead containers and runs on a full disk; \
        then delete what `nodectl node show` lists as largest, or enlarge the disk";
    let space = match DiskSpace::of(dir) {
        Ok(space) => space,
        Err(error) => {
            return Check::new("disk", format!("cannot measure {}: {error}", dir.display()))
                .fail_if(true, FIX);
        }
    };

    let lacks_inodes = is_low_on_inodes(dir, false);
    let inodes = if lacks_inodes { ", but too few inodes (see `df -i`)" } else { "" };
    let check = Check::new("disk", format!("{} free in {}{inodes}", Bytes(space.free_bytes), dir.display()));
    if is_full(dir) {
        let has_node = dir.join("identity").exists();
        return check.fail_if(true, if has_node { FIX_IF_FULL } else { FIX });
    }
    check.warn_if(space.is_low(false) || lacks_inodes, FIX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forbidden_memfds_are_reported() {
        assert_eq!(["", "0", "1", "2"].map(|value| memfd(value).is_failure), [false, false, false, true]);
    }

    #[test]
    fn only_swap_on_a_disk_is_a_warning() {
        let warns = |areas: &str| swap(&format!("Filename Type Size Used Priority\n{areas}")).fix.is_some();
        assert_eq!(
            ["", "/dev/zram0 partition 1 0 5", "/swapfile file 1 0 -2"].map(warns),
            [false, false, true]
        );
    }
}
