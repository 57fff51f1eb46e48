//! A node and its dashboard, for the tests whose cases are the rows of a text file.

use super::{log_in, same_origin};
use crate::harness::{BINARY, Node, text};
use crate::image;
use crate::json_api::Curl;
use std::io::{BufRead, BufReader, Lines};
use std::path::PathBuf;
use std::process::{Child, ChildStdout, Command, Stdio};

pub fn read(name: &str) -> String {
    std::fs::read_to_string(format!("{}/tests/cluster/dashboard/{name}", env!("CARGO_MANIFEST_DIR"))).unwrap()
}

/// The rest of each line that starts with `verb`.
pub fn rows<'a>(table: &'a str, verb: &'a str) -> impl Iterator<Item = &'a str> {
    table.lines().filter_map(move |line| line.strip_prefix(verb)?.strip_prefix(' '))
}

/// A node with the image `base:1`, and a directory for the scripts that use it.
pub struct Workspace {
    _node: Option<Node>,
    socket: PathBuf,
    pub directory: tempfile::TempDir,
}

/// A running `nodectl dashboard`, and a client with a session in it.
pub struct Dashboard {
    child: Child,
    _output: Lines<BufReader<ChildStdout>>,
    pub session: Curl,
}

impl Workspace {
    pub fn start() -> Self {
        let node = Node::start();
        let socket = node.data.join("api.sock");
        Self { _node: Some(node), ..Self::at(socket) }
    }

    /// For a node that the test has started.
    pub fn at(socket: PathBuf) -> Self {
        let directory = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink(BINARY, directory.path().join("nodectl")).unwrap();
        let archive = image::busybox(directory.path(), "base:1", &["sh"]);

        let workspace = Self { _node: None, socket, directory };
        workspace.ok(&format!("nodectl image load {}", archive.display()));
        workspace
    }

    pub fn socket(&self) -> PathBuf {
        self.socket.clone()
    }

    pub fn address(&self) -> String {
        format!("unix://{}", self.socket().display())
    }

    /// Its `nodectl` talks to `address`.
    pub fn shell(&self, script: &str, address: &str) -> Command {
        let directory = self.directory.path();
        let path = format!("{}:{}", directory.display(), std::env::var("PATH").unwrap());
        let mut command = Command::new("sh");
        command.args(["-c", script]).current_dir(directory).stdin(Stdio::null());
        command.env("PATH", path).env("NODECTL_ADDR", address).env("HOME", directory);
        command
    }

    /// The output of a script that must succeed.
    pub fn ok(&self, script: &str) -> String {
        let output = self.shell(script, &self.address()).output().unwrap();
        assert!(output.status.success(), "{script}: {}", text(&output.stderr));
        text(&output.stdout)
    }

    pub fn dashboard(&self, address: &str) -> Dashboard {
        let mut command = self.shell("exec nodectl dashboard --no-open", address);
        let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
        let mut output = BufReader::new(child.stdout.take().unwrap()).lines();
        let url = output.next().expect("a login URL").unwrap();
        let (origin, code) = url.split_once("/ui/login#code=").unwrap();

        let mut dashboard = Dashboard { child, _output: output, session: Curl::new(origin) };
        dashboard.session = same_origin(&dashboard.session.header(&log_in(&dashboard.session, code)));
        dashboard
    }
}

impl Drop for Dashboard {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Encodes cells of the form `FIELD=VALUE`.
pub fn form(cells: &[&str]) -> String {
    let mut form = form_urlencoded::Serializer::new(String::new());
    for cell in cells {
        let (name, value) = cell.split_once('=').unwrap();
        form.append_pair(name, &value.replace("\\n", "\n"));
    }
    form.finish()
}
