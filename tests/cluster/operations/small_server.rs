//! One rented server: a small disk, little memory, and other software in the way.

use super::lab::{Host, Lab, assert_contains, wait_for_text, with_lab};
use std::fs;

fn write_manifest(lab: &Lab, app: &str, rest: &str) {
    let manifest = format!("app = '{app}'\nimage = 'shop:1'\n[process.web]\nport = 8080\n{rest}");
    fs::write(lab.path("app.toml"), manifest).expect("written");
}

fn used_bytes(host: &Host, node: &str, name: &str) -> u64 {
    host.json(&format!("node show {node}"))["disk"]["used_bytes"][name].as_u64().expect("a size")
}

#[test]
fn build_cache_gives_way_to_builds() {
    with_lab(|lab| {
        let mut host = lab.boot(1);
        host.shell("mkdir app d1; truncate -s 300M disk; mkfs.ext4 -q -m0 disk; mount -n -o loop disk d1");
        host.start("init");
        host.ok("image load image.tar");

        let dockerfile = "FROM shop:1 AS build\nCOPY version /\nRUN busybox head -c 25000000 /dev/zero >/modules\n\
                          FROM shop:1\nCOPY --from=build /version /www/\n";
        fs::write(lab.path("app/Dockerfile"), dockerfile).expect("written");
        for version in 0..12 {
            fs::write(lab.path("app/version"), version.to_string()).expect("written");
            host.ok("image build app -t built:1");
        }

        assert!(used_bytes(&host, "", "build_cache") >= 75_000_000, "only the oldest entries are deleted");
        host.stop();
    });
}

#[test]
fn worker_that_runs_out_of_inodes_deletes_unneeded_images() {
    with_lab(|lab| {
        let server = lab.init("");
        let mut worker = lab.boot(2);
        worker.shell("mkdir d2; truncate -s 200M disk; mkfs.ext4 -q -N 4000 disk; mount -n -o loop disk d2");
        worker.join(&server, "--worker");
        server.ok("node cordon m1");
        server.deploy("shop", "");
        assert!(used_bytes(&server, "m2", "images") > 0);

        server.ok("app rm shop --yes");
        server.ok("image rm shop:1");
        worker.shell("mkdir d2/ballast; cd d2/ballast; seq $(($(stat -f -c %d .) - 700)) | xargs touch");
        wait_for_text("of unneeded images", || worker.log());
        assert_eq!(worker.shell("ls d2/images/manifests"), "");
    });
}

#[test]
fn three_instances_and_a_database_fit_in_one_gigabyte() {
    with_lab(|lab| {
        let mut host = lab.boot(1);
        // The kernel gives containers a /proc only while one is uncovered.
        host.shell("mkdir /run/proc; mount -n -t proc proc /run/proc");
        fs::write(lab.path("meminfo"), "MemTotal: 983040 kB\nMemAvailable: 768000 kB\n").expect("written");
        host.shell("mount -n --bind meminfo /proc/meminfo");
        host.start("init");
        host.ok("image load image.tar");
        write_manifest(lab, "main", "memory = '512MB'");
        host.ok("deploy -f app.toml");

        let app = "count = 3\n[deploy]\ndeadline = '30s'\nrelease_command = 'echo'";
        write_manifest(lab, "shop", &format!("memory = '256MB'\n{app}"));
        assert_contains(&host.fails("deploy -f app.toml"), "2 of shop/web can't be placed");
        assert_contains(&host.fails("deploy -f app.toml --yes"), "the release command did not run");
        host.fails("releases shop");

        write_manifest(lab, "shop", &format!("{app}\n[[job]]\nname = 'mail'\ncommand = 'echo'"));
        host.ok("deploy -f app.toml");
        host.ok("config set -a shop MODE=new");
        // The replaced instances hold their memory until they have stopped.
        host.wait_for("node ls", "704 MB/");
        assert_eq!(host.ok("run -a shop -- echo hello"), "hello\n");
        host.ok("job run mail -a shop");
        host.wait_for("job ls -a shop", "succeeded");
        host.stop();
    });
}

#[test]
fn https_starts_once_its_port_is_free() {
    with_lab(|lab| {
        let mut host = lab.boot(1);
        let other = host.shell("busybox httpd -f -p 0.0.0.0:443 >/dev/null 2>&1 & echo $!");
        wait_for_text(":443", || host.shell("ss -ltn"));
        host.start("init");
        assert_contains(&host.wait_for("cluster show", "cannot serve port 443"), "busybox");

        host.shell(&format!("kill {other}"));
        host.wait_for("events", "port-unavailable is resolved on node m1");
        std::net::TcpStream::connect("10.77.0.1:443").expect("the proxy listens");
        host.stop();
    });
}

#[test]
fn closed_ports_and_missing_capabilities_are_named() {
    with_lab(|lab| {
        let host = lab.boot(1);
        host.shell("iptables -A INPUT -p tcp --dport 80 -j ACCEPT; iptables -P INPUT DROP");
        let report = host.ok("node doctor --data-dir d1");
        assert_contains(&report, "firewall closes port 443 to clients");
        assert_contains(&report, "firewall keeps other nodes from port 7400 and port 7401");

        for command in ["dev --leave-running", "init", "node doctor"] {
            let script =
                format!("! setpriv --bounding-set -net_admin \"$NODECTL\" {command} --data-dir d1 2>&1");
            assert_contains(&host.shell(&script), "(CAP_NET_ADMIN)");
        }
        assert!(!host.data().exists());
    });
}

#[test]
fn domain_is_right_only_where_a_proxy_answers() {
    with_lab(|lab| {
        let mut host = lab.boot(1);
        host.shell("echo 10.77.0.254 shop.apps.example.test www.example.test >hosts");
        host.shell("mount -n --bind hosts /etc/hosts");
        host.start("init --https off");
        host.ok("image load image.tar");
        host.deploy("shop", "");
        host.ok("ingress set --domain apps.example.test --acme-directory https://127.0.0.1:14000/dir");
        assert_contains(&host.ok("domain add www.example.test -a shop 2>&1"), "points to 10.77.0.254");

        // As behind a provider's NAT.
        host.shell("iptables -t nat -A OUTPUT -d 10.77.0.254 -p tcp --dport 80 -j DNAT --to 10.77.0.1");
        host.wait_for("domain ls -a shop | grep www.example.test", " ok");
        host.stop();
    });
}

#[test]
fn server_with_only_ipv6_finds_its_address() {
    with_lab(|lab| {
        let mut host = lab.boot(1);
        host.shell("ip -4 addr flush dev eth0; ip addr add fd77::1/64 dev eth0 nodad");
        host.shell("ip -6 route add default via fd77::fe");
        host.start("init");
        assert_contains(&host.ok("node ls"), "[fd77::1]:7400");
        assert_eq!(host.shell("busybox wget -qO- 'http://[fd77::1]/.well-known/nodectl/health'"), "ok\n");
        host.stop();
    });
}

#[test]
fn api_listens_on_both_families_and_a_changed_address_is_reported() {
    with_lab(|lab| {
        let mut host = lab.boot(1);
        host.shell("echo 1 >/proc/sys/net/ipv6/bindv6only");
        host.start("init");
        host.shell("bash -c ': </dev/tcp/::1/7400 && : </dev/tcp/10.77.0.1/7400'");
        host.stop();

        host.shell("ip -4 addr flush dev eth0; ip addr add 10.77.0.9/24 dev eth0");
        host.start("node run");
        host.wait_for("cluster show", "advertises 10.77.0.1, but its host no longer has that address");
        host.stop();
        assert_contains(&host.ok("node doctor --data-dir d1"), "node address --advertise");

        // As behind NAT: the host has never had this address.
        host.ok("node address --data-dir d1 --advertise 10.77.0.254");
        host.start("node run");
        host.wait_for("events", "address-changed is resolved");
        host.stop();
    });
}

#[test]
fn nftables_rules_that_close_ports_or_reject_forwarding_are_named() {
    with_lab(|lab| {
        let host = lab.boot(1);
        let doctor = |hook: &str, policy: &str, rules: &str| {
            let table = format!(
                "table inet wall {{
                     set web {{ type inet_service; flags interval; elements = {{ 22, 400-500 }}; }}
                     chain zone {{ tcp dport 80 ct state {{ new, untracked }} accept; }}
                     chain main {{
                         type filter hook {hook} priority 0; policy {policy}
                         ct state established,related accept; ct status dnat accept; iif lo accept
                         meta l4proto {{ icmp, ipv6-icmp }} accept; udp dport 443 accept
                         {rules}
                     }}
                 }}\n"
            );
            fs::write(lab.path("rules"), table).expect("written");
            host.shell("nft flush ruleset; nft -f rules");
            host.ok("node doctor --data-dir d1")
        };

        for (policy, rules, expected) in [
            ("drop", "ip saddr 10.0.0.0/8 accept", [true, true]),
            ("drop", "tcp dport @web counter accept", [true, false]),
            ("drop", "ct state vmap { invalid : drop, new : jump zone }", [false, true]),
            ("accept", "iifname eth0 jump zone; log reject", [false, true]),
            ("accept", "tcp dport != 443 drop", [true, false]),
            ("accept", "limit rate over 9/second drop; goto zone; counter drop", [false, false]),
        ] {
            let report = doctor("input", policy, rules);
            let is_named = |port| report.contains(&format!("inet wall main tcp dport {port} accept"));
            assert_eq!([80, 443].map(is_named), expected, "{rules}: {report}");
        }

        assert_contains(&doctor("forward", "accept", "reject"), "inet wall main iifname");
        assert!(!doctor("forward", "accept", "iifname eth0 reject").contains("inet wall"));
    });
}
