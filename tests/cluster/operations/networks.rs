//! Hosts as they really are: with names, IPv6, small MTUs, private DNS zones and systemd.

use super::lab::{assert_contains, with_lab};
use crate::harness::wait_for;
use crate::stage::SOON;
use domain::base::iana::{Rcode, Rtype};
use domain::base::{Message, MessageBuilder};
use domain::rdata::A;
use socket2::{Domain, Socket, Type};
use std::net::SocketAddr;

/// The hosts' name server. It knows `db.corp.internal`, as host 1.
fn serve_dns() {
    let socket = std::net::UdpSocket::bind("10.77.0.254:53").unwrap();
    std::thread::spawn(move || {
        let mut buffer = [0; 1500];
        while let Ok((length, from)) = socket.recv_from(&mut buffer) {
            let query = Message::from_octets(&buffer[..length]).unwrap();
            let question = query.sole_question().unwrap();
            let is_known = question.qname().to_string().eq_ignore_ascii_case("db.corp.internal");
            let rcode = if is_known { Rcode::NOERROR } else { Rcode::NXDOMAIN };
            let mut response = MessageBuilder::new_vec().start_answer(&query, rcode).unwrap();
            if is_known && question.qtype() == Rtype::A {
                response.push((question.qname(), 60, A::from_octets(10, 77, 0, 1))).unwrap();
            }
            socket.send_to(&response.finish(), from).unwrap();
        }
    });
}

#[test]
fn dns_subnet_and_mtu_follow_the_host_configuration() {
    with_lab(|lab| {
        serve_dns();
        std::fs::write(lab.path("resolv.conf"), "nameserver 10.77.0.254\nsearch corp.internal\n").unwrap();
        let server = lab.init("");
        let mut worker = lab.boot(2);
        worker.shell("ip link set eth0 mtu 1450");
        let join = format!("join --token {} --zone z2", server.token("worker"));
        assert_contains(&worker.try_start(&format!("{join} other.corp.internal")), "could not resolve");
        assert_contains(
            &worker.try_start(&format!("{join} db --container-subnet 10.77.0.0/16")),
            "overlaps 10.77.0.0/24",
        );
        worker.start(&format!("{join} db --container-subnet 172.20.4.0/24"));
        worker.ok(&format!("login db.corp.internal:7400 --token {}", server.token("operator")));

        server.deploy("shop", "where = { zone = 'z2' }");
        let interface = server.ok("exec shop/web.1 -- busybox ip addr show eth0");
        assert_contains(&interface, "mtu 1450");
        assert_contains(&interface, "inet 172.20.4.");
        for name in ["db.corp.internal", "db"] {
            let fetch =
                format!("exec shop/web.1 -- wget -qO- --header 'Host: shop.localhost' http://{name}/");
            server.wait_for(&fetch, "hello from busybox");
        }
    });
}

#[test]
fn nodes_that_advertise_ipv6_listen_on_it() {
    with_lab(|lab| {
        if !std::path::Path::new("/proc/sys/net/ipv6").exists() {
            return crate::skipped::skipped("needs IPv6");
        }

        let (mut server, mut worker) = (lab.boot(1), lab.boot(2));
        super::lab::shell("ip addr add fd77::fe/64 dev lab nodad");
        server.shell("ip addr add fd77::1/64 dev eth0 nodad");
        worker.shell("ip addr add fd77::2/64 dev eth0 nodad");
        server.start("init --advertise fd77::1");
        server.ok("image load image.tar");
        std::fs::write(lab.path("token"), server.token("worker")).unwrap();
        worker.start("join fd77::1 --token - --zone z2 < token");
        server.deploy("shop", "where = { zone = 'z2' }");
        server.page("shop", "/");
        assert_eq!(crate::harness::get_at("[fd77::1]:80", "shop.localhost", "/").unwrap().status, 200);
    });
}

#[test]
fn app_sees_the_address_of_a_public_tcp_client_on_any_node() {
    with_lab(|lab| {
        let server = lab.init("");
        let _worker = lab.join(2, &server, "--worker");
        server.deploy("mail", "where = { zone = 'z2' }\n[[tcp]]\ntarget_port = 8080\npublic_port = 2525");

        // The first client's connection crosses a hop.
        for (client, node) in [("10.77.0.201", "10.77.0.1:2525"), ("10.77.0.202", "10.77.0.2:2525")] {
            super::lab::shell(&format!("ip addr add {client}/24 dev lab"));
            let source = SocketAddr::new(client.parse().unwrap(), 0);
            let destination: SocketAddr = node.parse().unwrap();
            let _connection = wait_for("the public port", SOON, || {
                let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
                socket.bind(&source.into()).unwrap();
                socket.connect(&destination.into()).map(|()| socket).map_err(|error| error.to_string())
            });
            server.wait_for("exec mail/web.1 -- busybox netstat -tn", &format!("{client}:"));
        }
    });
}

/// Makes a host look as if systemd ran it, with a `systemctl` that starts the unit's command.
const FAKE_SYSTEMD: &str = r#"
mkdir -p /run/systemd/system /run/bin; mount -n -t tmpfs none /etc/systemd/system
cat > /run/bin/systemctl <<'END'
#!/bin/sh
echo "$*" >> /run/systemctl.log
[ "$1" != enable ] || $(sed -n 's/^ExecStart=//p' /etc/systemd/system/nodectl.service) > /dev/null 2>&1 &
END
chmod +x /run/bin/systemctl; PATH=/run/bin:$PATH
"#;

#[test]
fn init_and_join_can_hand_the_node_to_systemd() {
    with_lab(|lab| {
        if !std::path::Path::new("/etc/systemd/system").is_dir() {
            return crate::skipped::skipped("needs /etc/systemd/system");
        }
        let (server, worker) = (lab.boot(1), lab.boot(2));
        assert_contains(&server.fails("init --service --data-dir d1"), "does not use systemd");
        assert!(!server.data().exists());

        let printed = server.shell(&format!("{FAKE_SYSTEMD} $NODECTL init --service --data-dir d1"));
        assert_eq!(server.shell("cat /run/systemctl.log"), "daemon-reload\nenable --now nodectl\n");
        let join =
            printed.lines().filter_map(|line| line.trim().strip_prefix("nodectl join")).nth(1).unwrap();
        worker.shell(&format!("{FAKE_SYSTEMD} $NODECTL join {join} --service --data-dir d2"));
        server.wait_for("node ls", "m2 up");
    });
}
