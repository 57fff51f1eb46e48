//! Machines as providers deliver them: behind NAT, with only IPv6, or with a smaller kernel.

use super::lab::{Host, Lab, assert_contains, shell, wait_for_text, with_lab};
use crate::harness::{BINARY, get_at};
use domain::base::iana::{Rcode, Rtype};
use domain::base::{Message, MessageBuilder};
use domain::rdata::{A, Aaaa};
use std::fs;
use std::net::{TcpListener, UdpSocket};

/// Hosts 1 and 2 share a private network, and host 3 is on another. Host N has the public address 203.0.113.N, and
/// nothing else crosses between the networks, or comes from the test itself.
const NAT: &str = "table ip provider {
    map hosts {
        type ipv4_addr : ipv4_addr
        elements = { 203.0.113.1 : 10.77.0.1, 203.0.113.2 : 10.77.0.2, 203.0.113.3 : 192.168.5.3 }
    }
    chain arriving { type nat hook prerouting priority -100; dnat to ip daddr map @hosts; }
    chain own { type nat hook output priority -100; dnat to ip daddr map @hosts; drop; }
    chain crossing { type filter hook forward priority 0; ct status dnat accept; drop; }
    chain leaving { type nat hook postrouting priority 100; masquerade; }
}
";

/// Enters the host that has the last digit of the address.
const SSH: &str = r#"#!/bin/sh
mode=$1
while [ "$1" != -- ]; do shift; done
[ "$mode" != -G ] || exec echo "hostname $2"
exec nsenter -t "$(cat "$HOME/pid${2##*.}")" -n -m -u -p "$3"
"#;

/// Runs a program as on a kernel without socket diagnostics, which the direct path needs.
const WITHOUT_DIAGNOSTICS: &str = r#"import ctypes, errno, os, socket, struct, sys
LOAD, IF_EQUAL, RETURN, FAIL, ALLOW, SOCK_DIAG = 0x20, 0x15, 0x06, 0x50000, 0x7FFF0000, 4
call = {"x86_64": 41, "aarch64": 198}[os.uname().machine]
code = b""
for offset, value, skip in (0, call, 5), (16, socket.AF_NETLINK, 3), (32, SOCK_DIAG, 1):
    code += struct.pack("HBBI" * 2, LOAD, 0, 0, offset, IF_EQUAL, 0, skip, value)
code += struct.pack("HBBI" * 2, RETURN, 0, 0, FAIL | errno.EPROTONOSUPPORT, RETURN, 0, 0, ALLOW)
buffer = ctypes.create_string_buffer(code)
SET_SECCOMP, FILTER = 22, 2
assert ctypes.CDLL(None).prctl(SET_SECCOMP, FILTER, struct.pack("HP", 8, ctypes.addressof(buffer))) == 0
os.execv(sys.argv[1], sys.argv[1:])
"#;

/// A host that `node add` accepts, with its own /etc.
fn rent(lab: &Lab, number: u8) -> Host<'_> {
    let host = lab.boot(number);
    host.shell(&format!(
        "echo {} >pid{number}; mkdir -p /run/etc /run/work /run/systemd/system; chmod +x ssh systemctl
         mount -n -t overlay -o lowerdir=/etc,upperdir=/run/etc,workdir=/run/work overlay /etc
         cp --remove-destination resolv.conf /etc; mkdir -p /etc/systemd/system
         mount -n -t tmpfs tmpfs /usr/local/bin; ln -s {BINARY} /usr/local/bin/nodectl",
        host.init
    ));
    host
}

#[test]
fn machines_behind_nat_on_two_networks_form_one_cluster() {
    with_lab(|lab| {
        let home = lab.path("").display().to_string();
        for (name, text) in [("nat", NAT), ("ssh", SSH), ("systemctl", include_str!("../../ssh/systemctl"))] {
            fs::write(lab.path(name), text).unwrap();
        }
        shell(&format!(
            "ip addr add 203.0.113.254/24 dev lab; ip addr add 192.168.5.254/24 dev lab; nft -f {home}nat
             cd /proc/sys/net; echo 1 >ipv4/ip_forward; echo 0 | tee ipv4/conf/*/send_redirects
             [ ! -d bridge ] || echo 0 >bridge/bridge-nf-call-iptables"
        ));
        let [first, second, third] = [1, 2, 3].map(|number| rent(lab, number));
        third.shell("ip addr flush dev eth0; ip addr add 192.168.5.3/24 dev eth0; ip route add default via 192.168.5.254");

        let workstation = |arguments: &str| {
            shell(&format!(
                "env -i HOME={home} PATH={home}:/usr/sbin:/usr/bin {BINARY} --context lab {arguments} 2>&1 || true"
            ))
        };
        for number in 1..=3 {
            let added =
                workstation(&format!("node add 203.0.113.{number} --timing wan --data-dir {home}d{number}"));
            assert_contains(&added, &format!("is now node m{number} (voter)"));
            assert!(!added.contains("cannot be reached"), "{added}");
        }
        assert_contains(
            &workstation("user token add --kind operator --role viewer"),
            "nodectl login 203.0.113.",
        );
        let metrics = workstation("user token add --kind metrics");
        assert!(metrics.contains(":7400/metrics") && !metrics.contains(":7400,"), "{metrics}");

        first.ok("image load image.tar");
        for (app, node, entrance) in [("shop", "m3", "203.0.113.1:80"), ("blog", "m1", "203.0.113.3:80")] {
            first.deploy(app, &format!("where = {{ node = '{node}' }}"));
            let page = || get_at(entrance, &format!("{app}.localhost"), "/").map(|page| page.body_text());
            wait_for_text("hello from busybox", || format!("{:?}", page()));
        }

        assert_contains(&workstation("node add 203.0.113.2 --advertise 10.77.0.22"), "is not known to lead");
        second.shell("ip addr add 10.77.0.22/24 dev eth0");
        second.ok("node label m2 detected-address-");
        assert_contains(
            &workstation("node add 203.0.113.2 --advertise 10.77.0.22 --zone b"),
            "--zone b is not applied",
        );

        drop(first);
        wait_for_text("10.77.0.22:7400 (public 203.0.113.2)", || workstation("node ls"));
    });
}

/// Gives every name an IPv4 address, and the test's IPv6 address.
fn serve_dual_stack_names() {
    let socket = UdpSocket::bind("[2001:db8::fe]:53").unwrap();
    std::thread::spawn(move || {
        let mut buffer = [0; 1500];
        while let Ok((length, from)) = socket.recv_from(&mut buffer) {
            let query = Message::from_octets(&buffer[..length]).unwrap();
            let question = query.sole_question().unwrap();
            let mut response = MessageBuilder::new_vec().start_answer(&query, Rcode::NOERROR).unwrap();
            if question.qtype() == Rtype::A {
                response.push((question.qname(), 60, A::from_octets(10, 77, 0, 254))).unwrap();
            } else {
                response.push((question.qname(), 60, Aaaa::new("2001:db8::fe".parse().unwrap()))).unwrap();
            }
            socket.send_to(&response.finish(), from).unwrap();
        }
    });
}

#[test]
fn an_ipv6_only_machine_advertises_and_resolves_ipv6() {
    with_lab(|lab| {
        if !std::path::Path::new("/proc/sys/net/ipv6").exists() {
            return crate::skipped::skipped("needs IPv6");
        }
        let mut host = lab.boot(1);
        shell("ip addr add 2001:db8::fe/64 dev lab nodad");
        host.shell(
            "ip -4 addr flush dev eth0; ip addr add 100.65.9.1/32 dev eth0
             echo 2 >/proc/sys/net/ipv6/conf/eth0/use_tempaddr; ip addr add 2001:db8::1/64 dev eth0 nodad mngtmpaddr
             ip route add default via 2001:db8::fe; echo nameserver 2001:db8::fe >resolv.conf",
        );
        wait_for_text("temporary", || host.shell("ip -6 addr show dev eth0 -tentative"));
        serve_dual_stack_names();
        let _server = TcpListener::bind("[2001:db8::fe]:7400").unwrap();

        host.start("init");
        host.wait_for("node ls", "[2001:db8::1]:7400");
        host.wait_for("node doctor both.example.test --data-dir d1", "[2001:db8::fe]:7400 is reachable");
    });
}

#[test]
fn doctor_reads_the_ipv6_firewall_of_an_ipv6_only_machine() {
    with_lab(|lab| {
        if !std::path::Path::new("/proc/sys/net/ipv6").exists() {
            return crate::skipped::skipped("needs IPv6");
        }
        let host = lab.boot(1);
        host.shell(
            "ip -4 addr flush dev eth0; ip link set eth0 mtu 1460; ip addr add 2001:db8::1/64 dev eth0 nodad
             ip route add default via 2001:db8::fe
             iptables -P INPUT DROP; ip6tables -P INPUT DROP; ip6tables -A INPUT -p tcp --dport 80 -j ACCEPT
             nft 'add table inet host; add chain inet host input { type filter hook input priority 0; policy drop; }
                  add rule inet host input meta nfproto ipv6 ip6 nexthdr tcp tcp dport { 80, 443, 7400 } accept
                  add rule inet host input meta nfproto ipv4 tcp dport 7401 accept'",
        );
        let report = host.ok("node doctor --data-dir d1");
        assert_contains(&report, "containers get MTU 1460");
        assert_contains(&report, "closes port 443 to clients: run `ip6tables -I INPUT -p tcp --dport 443 ");
        assert_contains(&report, "keeps other nodes from port 7400 and port 7401");

        host.shell("ip6tables -P INPUT ACCEPT");
        let report = host.ok("node doctor --data-dir d1");
        assert_contains(&report, "keeps other nodes from port 7401: run `nft insert rule inet host input ");
        assert!(!report.contains("to clients"), "{report}");
    });
}

#[test]
fn logins_name_the_public_ipv6_address_of_a_node_with_a_private_ipv4_one() {
    with_lab(|lab| {
        let mut host = lab.boot(1);
        host.start("init --label detected-address=2001:db8::1");
        assert_contains(&host.ok("user token add --kind operator --role viewer"), "[2001:db8::1]:7400");
    });
}

#[test]
fn a_rule_for_a_vpn_opens_the_cluster_ports_only_at_its_own_address() {
    with_lab(|lab| {
        let mut host = lab.boot(1);
        host.start("init");
        host.stop();
        host.shell("iptables -A INPUT -i tailscale0 -j ACCEPT; iptables -P INPUT DROP");
        let doctor = || host.ok("node doctor --data-dir d1");
        assert_contains(&doctor(), "keeps other nodes from port 7400 and port 7401");

        host.shell(
            "ip link add tailscale0 up type veth peer name tunnel; ip addr add 100.70.0.1/32 dev tailscale0",
        );
        host.ok("node address --advertise 100.70.0.1 --data-dir d1");
        let report = doctor();
        assert_contains(&report, "to clients");
        assert!(!report.contains("keeps other nodes"), "{report}");
    });
}

#[test]
fn container_addresses_follow_the_policy_without_the_direct_path() {
    with_lab(|lab| {
        let host = lab.boot(1);
        fs::write(lab.path("limit.py"), WITHOUT_DIAGNOSTICS).unwrap();
        host.shell("python3 limit.py \"$NODECTL\" init --data-dir d1 >d1.log 2>&1 &");
        wait_for_text("ready: ", || host.log());
        host.ok("image load image.tar");
        host.deploy("queue", "");
        host.deploy("shop", "[network]\ncallers = 'declared'");
        assert_contains(&host.log(), "no direct path");

        host.wait_for("exec shop -- wget -qO- http://all.web.queue.internal:8080", "hello from busybox");
        let address = host.ok("exec shop -- busybox hostname -i");
        assert_contains(
            &host.fails(&format!("exec queue -- wget -qO- http://{}:8080", address.trim())),
            "reset",
        );
    });
}
