//! Connections to the addresses of containers on other nodes.

use super::lab::{Host, assert_contains, with_lab};
use crate::harness::wait_for;
use crate::inside::{Inside, containers};
use crate::stage::SOON;
use std::io::{ErrorKind, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

/// No manifest declares it.
const PORT: u16 = 5000;

/// The network of one container, with a listener.
pub struct Member {
    pub inside: Inside,
    pub address: IpAddr,
    listener: TcpListener,
}

impl Member {
    /// Enters the container that `start` creates on `host`.
    pub fn started_by(host: &Host, start: impl FnOnce()) -> Self {
        let before = containers(&host.data(), "sh -c");
        start();
        let inside = Inside::of(wait_for("a new container", SOON, || {
            containers(&host.data(), "sh -c")
                .into_iter()
                .find(|pid| !before.contains(pid))
                .ok_or_else(String::new)
        }));

        let route = inside.run(|| UdpSocket::bind("0.0.0.0:0")).unwrap();
        route.connect((inside.gateway, 53)).unwrap();
        let listener = inside.run(|| TcpListener::bind(("0.0.0.0", PORT))).unwrap();
        socket2::SockRef::from(&listener).set_read_timeout(Some(Duration::from_secs(2))).unwrap();
        Self { inside, address: route.local_addr().unwrap().ip(), listener }
    }

    /// Waits until `address` leads to `callee`, and returns both ends of the connection.
    pub fn call(&self, address: IpAddr, callee: &Member) -> [TcpStream; 2] {
        let attempt = || -> std::io::Result<[TcpStream; 2]> {
            let mut near = self.inside.connect(SocketAddr::new(address, PORT))?;
            let tag = near.local_addr()?.port().to_be_bytes();
            near.write_all(&tag)?;
            let far = callee.accept_tagged(tag)?;
            let ends = [near, far];
            exchange(&ends).map(|()| ends)
        };
        wait_for("a connection", SOON, || attempt().map_err(|error| error.to_string()))
    }

    /// The source that `callee` sees.
    pub fn seen_by(&self, address: IpAddr, callee: &Member) -> IpAddr {
        self.call(address, callee)[1].peer_addr().unwrap().ip()
    }

    /// Accepts the connection that begins with `tag`. That of an attempt which timed out may be queued before it.
    fn accept_tagged(&self, tag: [u8; 2]) -> std::io::Result<TcpStream> {
        loop {
            let mut stream = self.listener.accept()?.0;
            stream.set_read_timeout(Some(Duration::from_secs(30)))?;
            let mut received = [0; 2];
            if stream.read_exact(&mut received).is_ok() && received == tag {
                return Ok(stream);
            }
        }
    }

    fn assert_refused(&self, to: SocketAddr) {
        let result = self.inside.connect(to).and_then(|mut stream| stream.read(&mut [0]));
        assert_eq!(result.unwrap_err().kind(), ErrorKind::ConnectionReset, "{to}");
    }
}

pub fn exchange([near, far]: &[TcpStream; 2]) -> std::io::Result<()> {
    for (mut from, mut to) in [(near, far), (far, near)] {
        from.write_all(b"x")?;
        to.read_exact(&mut [0])?;
    }
    Ok(())
}

#[test]
fn an_address_reaches_its_container_from_another_node_within_the_policy() {
    with_lab(|lab| {
        let server = lab.init("");
        let worker = lab.join(2, &server, "--worker");
        let keys = "where = { zone = 'z2' }\nvolumes = ['data:/data']";
        let db = Member::started_by(&worker, || server.deploy("db", keys));
        let keys = "where = { zone = 'z1' }\n[network]\negress = []";
        let shop = Member::started_by(&server, || server.deploy("shop", keys));
        assert_ne!(shop.address, db.address);

        assert_eq!(shop.seen_by(db.address, &db), shop.address);
        assert_eq!(db.seen_by(shop.address, &shop), db.address);
        assert_eq!(shop.seen_by(shop.inside.address("1.web.db"), &db), shop.address);
        assert_eq!(db.seen_by(db.inside.address("1.web.db"), &db), db.inside.gateway);
        let IpAddr::V4(address) = db.address else { panic!("containers use IPv4") };
        let [a, b, c, _] = address.octets();
        for bridge_or_unused in [1, 200] {
            shop.assert_refused(SocketAddr::from(([a, b, c, bridge_or_unused], 80)));
        }

        server.ok("tenant add other");
        server.ok("--tenant other image load image.tar");
        let foreign = Member::started_by(&server, || drop(server.ok("--tenant other deploy -f app.toml")));
        foreign.assert_refused(SocketAddr::new(db.address, PORT));
        server.ok("network allow db --from other");
        let open = foreign.call(db.address, &db);
        let unaffected = shop.call(db.address, &db);
        server.ok("network revoke db --from other");
        for mut end in open {
            assert_eq!(end.read(&mut [0]).unwrap_err().kind(), ErrorKind::ConnectionReset);
        }
        exchange(&unaffected).unwrap();
        drop(unaffected);

        let replaced = Member::started_by(&worker, || drop(server.ok("restart db")));
        assert_eq!(shop.seen_by(db.address, &replaced), shop.address);
    });
}

#[test]
#[ignore = "long: just test-full"]
fn a_conflict_at_a_join_is_reported_and_another_pool_ends_it() {
    with_lab(|lab| {
        let server = lab.init("");
        server.wait_for("cluster subnet ls", "m1 10.209.128.0/22");
        let mut worker = lab.boot(2);
        worker.shell("ip route add 10.209.129.0/24 via 10.77.0.254");
        worker.join(&server, "--worker");
        server.wait_for("cluster show || true", "10.209.129.0/24 hides the container subnet 10.209.128.0/22");

        assert_contains(&server.fails("cluster subnet set 100.80.0.0/16"), "--renumber");
        server.ok("cluster subnet set 100.80.0.0/16 --renumber");
        let db = Member::started_by(&worker, || server.deploy("db", "where = { zone = 'z2' }"));
        let shop = Member::started_by(&server, || server.deploy("shop", "where = { zone = 'z1' }"));
        assert_contains(&db.seen_by(shop.address, &shop).to_string(), "100.80.");
        assert!(!server.shell("ip route show table all").contains("209.128."));
    });
}

#[test]
#[ignore = "long: just test-full"]
fn an_address_survives_a_power_cut_and_passes_the_hosts_firewall() {
    with_lab(|lab| {
        if std::process::Command::new("iptables").arg("-V").output().is_err() {
            return crate::skipped::skipped("needs iptables");
        }
        let server = lab.init("");
        let worker = lab.join(2, &server, "--worker");
        let shop = Member::started_by(&server, || server.deploy("shop", "where = { zone = 'z1' }"));
        let keys = "where = { zone = 'z2' }\nvolumes = ['data:/data']";
        let address = Member::started_by(&worker, || server.deploy("db", keys)).address;

        drop(worker);
        let worker = lab.boot(2);
        worker.shell(
            "for link in lo eth0; do iptables -A INPUT -i $link -j ACCEPT; done
             iptables -A INPUT -m conntrack --ctstate ESTABLISHED -j ACCEPT
             iptables -P INPUT DROP; iptables -P FORWARD DROP",
        );
        let db = Member::started_by(&worker, || drop(worker.ok("node run --data-dir d2 >d2.log 2>&1 &")));
        assert_eq!(shop.seen_by(address, &db), shop.address);
        assert_eq!(db.seen_by(shop.address, &shop), address);
    });
}
