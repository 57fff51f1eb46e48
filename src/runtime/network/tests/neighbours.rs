//! Coexistence with other firewalls, as Docker and ufw configure them.

use std::process::Command;

use super::space::{GATEWAY_TCP, HOST_ADDRESS, WORLD_ADDRESS, block_on, leftovers};
use super::*;

/// Runs a program in the host's namespace; `None`, with a message, if it is not installed.
pub(super) fn try_run(host: &Host, program: &'static str, line: &str) -> Option<String> {
    let arguments: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
    let output = host.space.run(move || Command::new(program).args(arguments).output());
    let Ok(output) = output else {
        crate::skipped::skipped(&format!("needs the program {program}"));
        return None;
    };
    assert!(output.status.success(), "{program} {line}: {}", String::from_utf8_lossy(&output.stderr));
    Some(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Bridged packets pass through iptables as well, as they do wherever Docker has run.
fn call_iptables_from_bridges(host: &Host) -> bool {
    let path = "/proc/sys/net/bridge/bridge-nf-call-iptables";
    let set = host.space.run(move || std::fs::write(path, "1")).is_ok();
    if !set {
        crate::skipped::skipped("needs br_netfilter");
    }
    set
}

const DOCKER: [&str; 7] = [
    "-P FORWARD DROP",
    "-N DOCKER-USER",
    "-N DOCKER-ISOLATION",
    "-A FORWARD -j DOCKER-USER",
    "-A FORWARD -j DOCKER-ISOLATION",
    "-A DOCKER-ISOLATION -j RETURN",
    "-A DOCKER-USER -j RETURN",
];
const UFW: [&str; 3] = ["-P INPUT DROP", "-P FORWARD DROP", "-A INPUT -i lo -j ACCEPT"];

fn works(host: &Host, container: &Space, attachment: Attachment) {
    let world: IpAddr = WORLD_ADDRESS.parse().expect("an address");
    let seen = converse(container, &host.world, world, 80).expect("egress");
    assert_eq!(seen.ip().to_string(), HOST_ADDRESS);
    converse(container, &host.space, attachment.gateway, GATEWAY_TCP).expect("the gateway's port");
    converse(container, &host.space, attachment.gateway, 22).expect_err("no other port");
}

fn containers_work_beside(iptables: &'static str, firewall: &[&str]) {
    if !is_root() {
        return;
    }

    let host = Host::new();
    for line in firewall {
        if try_run(&host, iptables, line).is_none() {
            return;
        }
    }

    if firewall == UFW {
        // ufw's rule for responses; without it the host itself receives none.
        try_run(&host, iptables, "-A INPUT -m conntrack --ctstate ESTABLISHED,RELATED -j ACCEPT");
    }
    call_iptables_from_bridges(&host);

    let rules = |host: &Host| try_run(host, iptables, "-S").expect("lists");
    let (rules_before, before) = (rules(&host), leftovers(&host));
    let mut scene = Scene { network: Arc::new(host.open("t")), host, containers: Vec::new() };
    scene.add("1.1");

    let (container, attachment) = &scene.containers[0];
    works(&scene.host, container, *attachment);
    let inserted = rules(&scene.host);
    assert!(inserted.contains("nodectl-t"), "{inserted}");

    // Opened again: the rules are there once. Deleted by someone: a sweep puts them back.
    scene.network = Arc::new(scene.host.open("t"));
    assert_eq!(rules(&scene.host), inserted);

    let first = inserted.lines().find(|line| line.contains("nodectl-t")).expect("ours");
    try_run(&scene.host, iptables, &first.replacen("-A", "-D", 1).replace('"', ""));
    let keep = scene.network.keys();
    scene.host.with(&scene.network, async move |network| network.sweep(&keep).await).expect("sweeps");
    assert_eq!(rules(&scene.host).matches("nodectl-t").count(), inserted.matches("nodectl-t").count());

    works(&scene.host, container, *attachment);
    let host = scene.close();
    assert_eq!(rules(&host), rules_before);
    assert_eq!(leftovers(&host), before);
}

#[test]
fn containers_work_beside_docker_on_nftables() {
    containers_work_beside("iptables-nft", &DOCKER);
}

#[test]
fn containers_work_beside_docker_on_legacy_iptables() {
    containers_work_beside("iptables-legacy", &DOCKER);
}

#[test]
fn containers_work_beside_a_host_firewall_that_drops_input_too() {
    containers_work_beside("iptables-nft", &UFW);
}

/// Keeps the network's rules, as a node does, until it is dropped.
struct Keeper {
    stop: Option<tokio::sync::oneshot::Sender<()>>,
    thread: Option<std::thread::JoinHandle<()>>,
}

impl Keeper {
    fn start(scene: &Scene) -> Keeper {
        let network = Arc::clone(&scene.network);
        let (stop, stopped) = tokio::sync::oneshot::channel();
        // Spawn a new thread in the namespace: the host's thread runs the test's programs.
        let thread = scene.host.space.run(move || {
            std::thread::spawn(move || {
                block_on(async {
                    tokio::select! {
                        kept = network.keep(BTreeSet::new(), drop) => panic!("{kept:?}"),
                        _ = stopped => {}
                    }
                });
            })
        });

        Keeper { stop: Some(stop), thread: Some(thread) }
    }
}

impl Drop for Keeper {
    fn drop(&mut self) {
        self.stop.take();
        _ = self.thread.take().map(std::thread::JoinHandle::join);
    }
}

/// Waits until the container has egress and the firewall's tables are whole.
fn comes_back(scene: &Scene, operation: &str) {
    let (container, _) = &scene.containers[0];
    let world: IpAddr = WORLD_ADDRESS.parse().expect("an address");
    let deadline = std::time::Instant::now() + Duration::from_secs(20);
    while let Err(error) = converse(container, &scene.host.world, world, 80) {
        assert!(std::time::Instant::now() < deadline, "{operation}: {error}");
    }
}

fn rules_are_put_back_after(first: &[&str], then: &[(&'static str, &str)]) {
    if !is_root() {
        return;
    }

    let host = Host::new();
    if try_run(&host, "nft", "list ruleset").is_none() || try_run(&host, "iptables-nft", "-V").is_none() {
        return;
    }

    call_iptables_from_bridges(&host);
    first.iter().for_each(|line| _ = try_run(&host, "iptables-nft", line));
    let mut scene = Scene { network: Arc::new(host.open("t")), host, containers: Vec::new() };
    scene.add("1.1");

    let keeper = Keeper::start(&scene);
    comes_back(&scene, "at first");
    for (program, line) in then {
        try_run(&scene.host, program, line);
    }

    comes_back(&scene, &format!("{then:?}"));
    let (container, attachment) = &scene.containers[0];
    converse(container, &scene.host.space, attachment.gateway, 22).expect_err("the node's ports stay shut");
    drop(keeper);

    let host = scene.close();
    let left = try_run(&host, "nft", "list ruleset").expect("lists");
    assert!(!left.contains("nodectl-t") && !left.contains("ndctl-t"), "{left}");
}

#[test]
fn rules_are_restored_when_docker_starts_after_the_node() {
    rules_are_put_back_after(&[], &DOCKER.map(|line| ("iptables-nft", line)));
}

#[test]
fn rules_are_restored_after_iptables_flush() {
    // Docker's chains remain, but no rule jumps to them.
    rules_are_put_back_after(&DOCKER, &[("iptables-nft", "-F"), ("iptables-nft", "-t nat -F")]);
}

#[test]
fn rules_are_restored_after_nftables_flush() {
    rules_are_put_back_after(&[], &[("nft", "flush ruleset")]);
    rules_are_put_back_after(&UFW, &[("nft", "delete table inet nodectl-t")]);
}

#[test]
fn docker_bridge_created_later_is_added_to_the_block_set() {
    if !is_root() {
        return;
    }

    let scene = Scene::with_containers(1);
    let keeper = Keeper::start(&scene);
    let others = |host: &Host| try_run(host, "nft", "list set inet nodectl-t other_bridges");
    if others(&scene.host).is_none() {
        return;
    }
    for line in ["link add br-0123456789ab type bridge", "link set br-0123456789ab up"] {
        try_run(&scene.host, "ip", line);
    }

    // A program that creates a container bridge also adds rules for it.
    try_run(&scene.host, "nft", "add table ip docker-like");
    let deadline = std::time::Instant::now() + Duration::from_secs(20);
    while !others(&scene.host).is_some_and(|set| set.contains("br-0123456789ab")) {
        assert!(std::time::Instant::now() < deadline, "the bridge is not known");
    }

    drop(keeper);
    scene.close();
}

#[test]
fn no_foreign_firewall_tables_are_created() {
    if !is_root() {
        return;
    }

    let scene = Scene::with_containers(1);
    let legacy = scene.host.space.run(|| std::fs::read_to_string("/proc/thread-self/net/ip_tables_names"));
    assert_eq!(legacy.unwrap_or_default(), "", "no legacy table was conjured up");

    let chains = leftovers(&scene.host);
    let is_ours = |line: &str| line.contains("nodectl-t") || line.contains("nodectl-forwarding");
    let foreign = chains.iter().filter(|line| line.contains("HookedChain") && !is_ours(line));
    assert_eq!(foreign.count(), 0, "{chains:?}");

    let warnings = scene.host.with(&scene.network, async |network| network.diagnose().await).expect("looks");
    assert_eq!(warnings, []);
}

#[test]
fn dropping_nftables_firewall_is_reported_with_a_working_fix() {
    if !is_root() {
        return;
    }

    let scene = Scene::with_containers(1);
    let (container, _) = &scene.containers[0];
    let world: IpAddr = WORLD_ADDRESS.parse().expect("an address");
    let firewall = "add table inet site; add chain inet site passing { type filter hook forward priority 10; policy drop; }";
    if try_run(&scene.host, "nft", firewall).is_none() {
        return;
    }

    converse(container, &scene.host.world, world, 80).expect_err("their chain drops");
    let warnings = scene.host.with(&scene.network, async |network| network.diagnose().await).expect("looks");
    assert_eq!(warnings.len(), 1);

    // The commands in the warning must work verbatim.
    for remedy in warnings[0].message.split("with: nft ").nth(1).expect("a remedy").split(" and: nft ") {
        try_run(&scene.host, "nft", remedy);
    }
    converse(container, &scene.host.world, world, 81).expect("now it passes");
}

#[test]
fn nft_lists_the_expected_rules() {
    if !is_root() {
        return;
    }
    let scene = Scene::with_containers(1);
    let Some(listed) = try_run(&scene.host, "nft", "list ruleset") else { return };

    for expected in [
        "type ifname . ether_addr . ipv4_addr",
        "\"nvt-2\" . 0a:58:0a:d1:00:02 . 10.209.0.2",
        "iifname \"nvt-*\" jump from_container",
        "ip daddr 169.254.0.0/16 reject",
        "masquerade",
    ] {
        assert!(listed.contains(expected), "{expected} is not in\n{listed}");
    }
}

#[test]
fn saved_ruleset_loads_at_the_next_boot() {
    if !super::direct::has_direct_path() {
        return;
    }
    let scene = Scene::with_containers(2);
    let limits = [(scene.address(0), vec!["192.0.2.0/24".parse().unwrap()])].into();
    scene.host.with(&scene.network, async move |network| {
        network.protect_from_flush().await.unwrap();
        network.set_egress(limits).await.unwrap();
        network.set_members([WORLD_ADDRESS.parse().unwrap()].into()).await.unwrap();
    });
    scene.set_paths(|paths| {
        paths.callers.get_mut(&scene.address(0)).unwrap().callees.insert(scene.address(1));
        paths.public_udp.insert(53, SocketAddrV4::new(scene.address(0), 5353));
        paths.guarded_udp.insert(53);
    });
    if try_run(&scene.host, "nft", "add table inet office").is_none() {
        return;
    }
    let file = scene.host.dir.path().join("saved.nft");
    std::fs::write(&file, try_run(&scene.host, "nft", "list ruleset").unwrap()).unwrap();

    // An older kernel hooks no chain into a link that does not exist.
    let booted = Host::new();
    try_run(&booted, "ip", "link add nvt-2 type veth peer name nvt-3");
    try_run(&booted, "nft", &format!("-f {}", file.display()));
    try_run(&booted, "ip", "link delete nvt-2");

    let tables = try_run(&booted, "nft", "list tables").unwrap();
    assert!(tables.contains("table inet office") && tables.contains("table netdev nodectl-t"), "{tables}");
    let network = Arc::new(booted.open("t"));
    let mut scene = Scene { host: booted, network, containers: Vec::new() };
    scene.add("1.1");
    scene.host.with(&scene.network, async |network| network.set_egress(EgressLimits::new()).await).unwrap();
    works(&scene.host, &scene.containers[0].0, scene.containers[0].1);
}

#[test]
fn close_restores_the_previous_ip_forward_setting() {
    if !is_root() {
        return;
    }

    let setting = |host: &Host| {
        host.space.run(|| std::fs::read_to_string("/proc/sys/net/ipv4/ip_forward")).expect("reads")
    };
    for before in ["0", "1"] {
        let host = Host::new();
        host.space.run(move || std::fs::write("/proc/sys/net/ipv4/ip_forward", before)).expect("writes");
        let network = host.open("t");
        assert_eq!(setting(&host).trim(), "1");
        host.space.run(move || block_on(network.close())).expect("closes");
        assert_eq!(setting(&host).trim(), before);
    }
}

#[test]
fn native_nftables_filter_table_does_not_block_startup() {
    if !is_root() {
        return;
    }

    let host = Host::new();
    // A native nftables ruleset that uses iptables' names.
    let firewall = "add table ip filter; add chain ip filter FORWARD { type filter hook forward priority 5; policy drop; }; \
                    add set ip filter s { type ipv4_addr; }; add rule ip filter FORWARD ip saddr @s accept";
    if try_run(&host, "nft", firewall).is_none() {
        return;
    }

    let network = Arc::new(host.open("t"));
    let warnings = host.with(&network, async |network| network.diagnose().await).expect("looks");
    assert!(warnings.iter().any(|warning| warning.message.contains("ip filter FORWARD")), "{warnings:?}");
    Scene { host, network, containers: Vec::new() }.close();
}

#[test]
fn reopen_updates_tables_in_place_and_replaces_incompatible_ones() {
    if !is_root() {
        return;
    }

    let mut scene = Scene::with_containers(1);
    let handles = |host: &Host| -> Option<Vec<String>> {
        let listed = try_run(host, "nft", "-a list ruleset")?;
        Some(listed.lines().filter(|line| line.contains("{ # handle")).map(str::to_owned).collect())
    };
    let Some(before) = handles(&scene.host) else { return };

    try_run(&scene.host, "nft", "flush set bridge nodectl-t ports");
    scene.network = Arc::new(scene.host.open("t"));
    assert_eq!(handles(&scene.host).as_ref(), Some(&before), "the same tables, sets and chains");
    works(&scene.host, &scene.containers[0].0, scene.containers[0].1);

    // As a later version might have it: the same names, but hooked in elsewhere.
    for line in [
        "delete table inet nodectl-t",
        "add table inet nodectl-t",
        "add chain inet nodectl-t forward { type filter hook output priority 3; }",
    ] {
        try_run(&scene.host, "nft", line);
    }

    scene.network = Arc::new(scene.host.open("t"));
    works(&scene.host, &scene.containers[0].0, scene.containers[0].1);
    let host = scene.close();
    assert_eq!(handles(&host), Some(Vec::new()));
}
