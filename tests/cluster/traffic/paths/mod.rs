//! Compares what an app observes on every path with what it observes on two plain sockets. The differences must be
//! exactly those that docs/network.md lists.
//!
//! The test holds both ends of most connections, as sockets in the containers' network namespaces.

mod rows;

use crate::harness::{BINARY, wait_for};
use crate::image;
use crate::inside::{Inside, containers};
use crate::stage::{SOON, Stage, with_nodes};
use rows::{Connection, ROWS};
use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::Duration;

/// The test listens here.
const OPEN_PORT: u16 = 5000;
const CLOSED_PORT: u16 = 5001;
/// The container's own server listens here.
const APP_PORT: u16 = 5002;
/// Greets each client, and says goodbye to all of them after the stop signal.
const SERVER: &str = "
trap ': >/tmp/stop; while ls /tmp/open.*; do sleep 0.2; done; exit' TERM
nc -ll -p 5002 -e sh -c ': >/tmp/open.$$; echo hi; until [ -e /tmp/stop ]; do sleep 1; done; echo bye; busybox rm /tmp/open.$$' &
httpd -p 8080
wait";

const PLAIN: &str = "Plain sockets";
const PORT_FORWARD: &str = "`app port-forward`";

/// Observations by row and column.
type Table = BTreeMap<(String, String), String>;

struct Path<'a> {
    /// Several paths may share one.
    column: &'static str,
    /// `None` for the machines' network.
    from: Option<&'a Inside>,
    to: IpAddr,
}

/// A cell of the table, with the address that was dialled.
struct Observation {
    row: &'static str,
    column: &'static str,
    to: IpAddr,
    text: String,
}

#[test]
fn every_path_behaves_like_two_plain_sockets() {
    with_nodes(2, |stage| compare_paths(stage, Duration::from_secs(2)));
}

#[test]
#[ignore = "long: just test-full"]
fn idle_and_busy_connections_outlast_every_timeout_on_every_path() {
    with_nodes(2, |stage| compare_paths(stage, Duration::from_secs(130)));
}

fn compare_paths(stage: &Stage, pause: Duration) {
    let archive = image::busybox(stage.data.parent().unwrap(), "tools:1", &["sleep", "900"]);
    stage.ok_at("node-1", &["image", "load", archive.to_str().unwrap()]);
    deploy(stage, "caller", "everywhere = true\nstop = { signal = 'SIGKILL' }");
    deploy_server(stage, 1);

    let enter = |node: &str, program: &str| -> Vec<Inside> {
        containers(&stage.data.join("nodes").join(node), program).into_iter().map(Inside::of).collect()
    };
    let near = enter("node-1", "sleep").remove(0);
    let far = enter("node-2", "sleep").remove(0);
    let listen = || TcpListener::bind(("0.0.0.0", OPEN_PORT)).unwrap();
    let mut listeners: Vec<TcpListener> = enter("node-1", "sh").iter().map(|it| it.run(listen)).collect();
    stage.inside().enter();
    listeners.push(listen());

    let nodes = stage.addresses();
    let paths = [
        Path { column: PLAIN, from: None, to: [127, 0, 0, 1].into() },
        Path { column: "Direct", from: Some(&near), to: near.address("1.main.server") },
        Path { column: "Direct", from: Some(&near), to: near.address("all.main.server") },
        Path { column: "Local proxy", from: Some(&near), to: near.address("server") },
        Path { column: "Hop", from: Some(&far), to: far.address("server") },
        Path { column: "Hop", from: Some(&far), to: far.address("1.main.server") },
        Path { column: "Hop", from: Some(&far), to: far.address("all.main.server") },
        Path { column: "Public port", from: None, to: nodes["node-1"].into() },
        Path { column: "Public port", from: None, to: nodes["node-2"].into() },
    ];
    let forward = PortForward::start(stage);

    // Until a path greets, its node may lack the newest routes.
    let open: Vec<TcpStream> = paths[1..].iter().map(Path::await_greeting).collect();
    let mut observations = observe_rows(paths.iter().chain([&forward.path]), &listeners, pause);

    let mut plain = paths[0].open(&listeners, pause);
    plain.server.write_all(b"bye\n").unwrap();
    drop(plain.server);
    drop(listeners);
    deploy_server(stage, 2);
    for (path, client) in paths.iter().zip([plain.client].into_iter().chain(open)) {
        observations.push(path.observation("Deploy", rows::receive(&client, b"bye\n")));
    }
    assert_documented(&observations);
}

/// Runs all rows on all paths at the same time, so that they share one pause.
fn observe_rows<'a>(
    paths: impl Iterator<Item = &'a Path<'a>>,
    listeners: &[TcpListener],
    pause: Duration,
) -> Vec<Observation> {
    let mut observations = Vec::new();
    let mut running = Vec::new();
    for path in paths {
        observations.push(path.observation("Closed port", rows::closed_port(path.connect(CLOSED_PORT))));
        for (name, row) in ROWS {
            // Both ends of a forwarded port are on a loopback address.
            if (name, path.column) == ("Source address", PORT_FORWARD) {
                continue;
            }
            let connection = path.open(listeners, pause);
            running.push((path, name, thread::spawn(move || row(connection))));
        }
    }

    for (path, name, thread) in running {
        let text = thread.join().unwrap().unwrap_or_else(|error| error.to_string());
        observations.push(path.observation(name, text));
    }
    observations
}

fn assert_documented(observations: &[Observation]) {
    let documented = documented();
    let mut surprises = Vec::new();
    for Observation { row, column, to, text } in observations {
        let plain = observations.iter().find(|it| it.row == *row && it.column == PLAIN).unwrap();
        let cell = if *column != PLAIN && *text == plain.text { "same" } else { text.as_str() };
        let expected = &documented[&((*row).to_owned(), (*column).to_owned())];
        if cell != expected {
            surprises.push(format!("{row}, {column} to {to}: {cell:?}, but the manual says {expected:?}"));
        }
    }
    assert!(surprises.is_empty(), "{}", surprises.join("\n"));
}

fn documented() -> Table {
    let page = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/docs/network.md")).unwrap();
    let lines =
        page.lines().skip_while(|line| !line.contains(PLAIN)).take_while(|line| line.starts_with('|'));
    let lines: Vec<Vec<&str>> = lines.map(|line| line.split('|').map(str::trim).collect()).collect();

    let mut table = Table::new();
    for line in &lines[2..] {
        for (column, cell) in lines[0].iter().zip(line) {
            table.insert((line[1].to_owned(), (*column).to_owned()), (*cell).to_owned());
        }
    }
    table
}

/// Two instances on one node, so that the app's name leads through that node's proxy.
fn deploy_server(stage: &Stage, version: u32) {
    let mut keys = format!(
        "count = 2\nport = 8080\nwhere = {{ zone = 'zone-a' }}\nenv = {{ VERSION = '{version}' }}\n\
         stop = {{ grace = '60s' }}\ncommand = ['sh', '-c', {SERVER:?}]\n"
    );
    for port in [OPEN_PORT, CLOSED_PORT, APP_PORT] {
        keys += &format!("[[tcp]]\ntarget_port = {port}\npublic_port = {port}\n");
    }
    deploy(stage, "server", &keys);
}

fn deploy(stage: &Stage, app: &str, keys: &str) {
    let path = stage.data.with_file_name("paths.toml");
    std::fs::write(&path, format!("app = '{app}'\nimage = 'tools:1'\n[process.main]\n{keys}")).unwrap();
    stage.ok_at("node-1", &["deploy", "-f", path.to_str().unwrap()]);
}

impl Path<'_> {
    fn connect(&self, port: u16) -> io::Result<TcpStream> {
        let offset = if self.column == PORT_FORWARD { PortForward::OFFSET } else { 0 };
        let to = SocketAddr::new(self.to, port + offset);
        let client = self.from.map_or_else(|| TcpStream::connect(to), |inside| inside.connect(to))?;
        client.set_read_timeout(Some(Duration::from_secs(SOON)))?;
        Ok(client)
    }

    fn open(&self, listeners: &[TcpListener], pause: Duration) -> Connection {
        let mut client = self.connect(OPEN_PORT).unwrap();
        let mut server = wait_for(self.column, SOON, || {
            let accepted = listeners.iter().find_map(|listener| {
                socket2::SockRef::from(listener).set_read_timeout(Some(Duration::from_millis(5))).unwrap();
                listener.accept().ok()
            });
            accepted.map(|(server, _)| server).ok_or_else(|| format!("no connection to {}", self.to))
        });
        for end in [&client, &server] {
            end.set_nodelay(true).unwrap();
            end.set_read_timeout(Some(pause + Duration::from_secs(SOON))).unwrap();
            end.set_write_timeout(Some(pause + Duration::from_secs(SOON))).unwrap();
        }

        // The first byte shows that the path is complete.
        server.write_all(b"!").unwrap();
        client.read_exact(&mut [0]).unwrap();
        Connection { client, server, pause }
    }

    fn await_greeting(&self) -> TcpStream {
        wait_for(self.column, SOON, || {
            let greeted = self.connect(APP_PORT).and_then(|mut it| it.read_exact(&mut [0; 3]).map(|()| it));
            greeted.map_err(|error| format!("{}: {error}", self.to))
        })
    }

    fn observation(&self, row: &'static str, text: String) -> Observation {
        Observation { row, column: self.column, to: self.to, text }
    }
}

/// The client's command, through the node that does not run the server.
struct PortForward {
    child: Child,
    path: Path<'static>,
}

impl PortForward {
    /// From a port in the container to the local one.
    const OFFSET: u16 = 1000;

    fn start(stage: &Stage) -> Self {
        let mut command = Command::new(BINARY);
        command.args(["app", "port-forward", "server/main.1", "-o", "json"]);
        command.args([OPEN_PORT, CLOSED_PORT].map(|port| format!("{}:{port}", port + Self::OFFSET)));
        command.env("NODECTL_ADDR", format!("unix://{}", stage.socket("node-2").display()));

        let path = Path { column: PORT_FORWARD, from: None, to: [127, 0, 0, 1].into() };
        let mut forward = Self { child: command.stdout(Stdio::piped()).spawn().unwrap(), path };
        let mut lines = BufReader::new(forward.child.stdout.take().unwrap()).lines();
        lines.nth(1).expect("a line for each port").unwrap();
        forward
    }
}

impl Drop for PortForward {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
