//! Traffic that bypasses the proxy, between the two services of a project.

use super::harness::{Node, on_own_network, wait_for};
use super::image;
use super::inside::{Inside, containers};
use super::stage::SOON;
use std::io::{ErrorKind, Read, Write};
use std::net::{TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

const TIMEOUT: Option<Duration> = Some(Duration::from_secs(30));

/// Two services, of which `db` listens on port 5000.
pub struct Pair {
    web: Inside,
    listener: TcpListener,
}

/// Both ends of a connection.
pub struct Call([TcpStream; 2]);

impl Pair {
    pub fn deploy(node: &Node) -> Self {
        load_image(node);
        let db = deploy(node, "db", "");
        let listener = db.run(|| TcpListener::bind("0.0.0.0:5000")).unwrap();
        socket2::SockRef::from(&listener).set_read_timeout(TIMEOUT).unwrap();
        Self { web: deploy(node, "web", ""), listener }
    }

    pub fn call(&self) -> Call {
        let near = self.web.connect((self.web.address("db"), 5000).into()).unwrap();
        Call([near, self.listener.accept().unwrap().0])
    }

    pub fn wait_for_direct_call(&self) -> Call {
        wait_for("a direct connection", SOON, || {
            Some(self.call()).filter(Call::is_direct).ok_or_else(String::new)
        })
    }
}

impl Call {
    pub fn is_direct(&self) -> bool {
        self.0[0].local_addr().unwrap().ip() == self.0[1].peer_addr().unwrap().ip()
    }

    pub fn assert_open(&self) {
        let [near, far] = &self.0;
        for (mut from, mut to) in [(near, far), (far, near)] {
            from.write_all(b"x").unwrap();
            to.read_exact(&mut [0]).unwrap();
        }
    }
}

fn load_image(node: &Node) {
    let archive = image::busybox_with_stop_signal(
        node.data.parent().unwrap(),
        "idle:1",
        &["sleep", "900"],
        Some("SIGKILL"),
    );
    node.ok(&["image", "load", archive.to_str().unwrap()]);
}

/// Deploys a service, and enters the network of its new container.
fn deploy(node: &Node, service: &str, keys: &str) -> Inside {
    let manifest = format!(
        "app = 'pair-{service}'\nimage = 'idle:1'\nproject = {{ name = 'pair', names = ['{service}'] }}\n\
         [process.main]\n{keys}\n"
    );
    let path = node.data.with_file_name("pair.toml");
    std::fs::write(&path, manifest).unwrap();

    let before = containers(&node.data, "sleep");
    node.ok(&["deploy", "-f", path.to_str().unwrap()]);
    Inside::of(containers(&node.data, "sleep").into_iter().find(|pid| !before.contains(pid)).unwrap())
}

#[test]
fn direct_connections_outlive_the_node_process_and_end_with_a_revocation() {
    on_own_network(|| {
        let mut node = Node::start();
        let pair = Pair::deploy(&node);
        let mut open = pair.call();
        assert!(open.is_direct());
        let closed = pair.web.connect((pair.web.address("db"), 9).into());
        assert_eq!(closed.unwrap_err().kind(), ErrorKind::ConnectionRefused);

        node.kill();
        open.assert_open();
        pair.call().assert_open();

        node.start_again(&[]);
        pair.wait_for_direct_call();
        open.assert_open();

        node.ok(&["network", "set", "--callers", "declared"]);
        let errors = open.0.each_mut().map(|end| end.read(&mut [0]).unwrap_err().kind());
        assert_eq!(errors, [ErrorKind::ConnectionAborted, ErrorKind::ConnectionReset]);
    });
}

#[test]
fn a_steady_udp_sender_is_heard_after_each_deploy() {
    on_own_network(|| {
        let added =
            std::process::Command::new("ip").args(["address", "add", "192.0.2.1/32", "dev", "lo"]).status();
        assert!(added.unwrap().success());
        let node = Node::start();
        load_image(&node);
        let sender = UdpSocket::bind("192.0.2.1:0").unwrap();
        let send = || sender.send_to(b"hello", "192.0.2.1:514").unwrap();
        send();

        for port in [5140_u16, 5141] {
            let logs = deploy(&node, "logs", &format!("public_udp = '514:{port}'"));
            let server = logs.run(move || UdpSocket::bind(("0.0.0.0", port))).unwrap();
            server.set_nonblocking(true).unwrap();
            let (_, from) = wait_for("a datagram", SOON, || {
                send();
                server.recv_from(&mut [0; 9]).map_err(|error| error.to_string())
            });
            assert_eq!(from, sender.local_addr().unwrap());
        }
    });
}

#[test]
fn a_public_client_on_loopback_does_not_appear_as_a_private_address() {
    on_own_network(|| {
        let node = Node::start();
        load_image(&node);
        let keys = "port = 8080\ncommand = ['sh', '-c', 'httpd -p 8080; exec sleep 900']\n\
                    [[tcp]]\ntarget_port = 25\npublic_port = 2525";
        let server = deploy(&node, "mail", keys).run(|| TcpListener::bind("0.0.0.0:25")).unwrap();
        socket2::SockRef::from(&server).set_read_timeout(TIMEOUT).unwrap();

        let near =
            wait_for("the port", SOON, || TcpStream::connect("127.0.0.1:2525").map_err(|it| it.to_string()));
        let (far, from) = server.accept().unwrap();
        assert!(from.to_string().starts_with("241."), "{from}");
        Call([near, far]).assert_open();
    });
}
