//! Hosts that a test sets up as an operator would. Each has its own network, mount, UTS and PID
//! namespaces, and the address 10.77.0.N on a bridge in the test's network, which has no way out.

use crate::harness::{BINARY, get_at, on_own_network, signal, text, wait_for};
use crate::outputs::Expected;
use crate::stage::SOON;
use serde_json::Value;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};

const TOOLS: [&str; 4] = ["ip", "nft", "nsenter", "unshare"];

pub fn with_lab(test: impl FnOnce(&Lab) + Send + 'static) {
    on_own_network(|| {
        if let Some(tool) = TOOLS.iter().find(|tool| Command::new(tool).arg("-V").output().is_err()) {
            return crate::skipped::skipped(&format!("needs {tool}"));
        }
        shell(
            "ip link add lab address 02:00:00:00:00:fe type bridge; ip addr add 10.77.0.254/24 dev lab; ip link set lab up",
        );
        let lab = Lab { dir: tempfile::tempdir().expect("a folder") };
        fs::write(lab.path("resolv.conf"), "nameserver 10.77.0.254\n").expect("written");
        let server = "trap exit TERM; httpd -f -p 8080 -h /www & wait";
        crate::image::busybox(lab.dir.path(), "shop:1", &["sh", "-c", server]);
        test(&lab);
    });
}

/// Runs a script in the test's own network.
pub fn shell(script: &str) -> String {
    succeeded(script, &Command::new("sh").args(["-ec", script]).output().expect("sh runs"))
}

fn succeeded(description: &str, output: &Output) -> String {
    assert!(output.status.success(), "{description}: {}{}", text(&output.stdout), text(&output.stderr));
    text(&output.stdout)
}

#[track_caller]
pub fn assert_contains(text: &str, wanted: &str) {
    assert!(text.contains(wanted), "{wanted:?} is not in:\n{text}");
}

/// Polls until the text contains `wanted`, and returns it.
pub fn wait_for_text(wanted: &str, mut read: impl FnMut() -> String) -> String {
    wait_for(wanted, SOON, || {
        let text = read();
        if text.contains(wanted) {
            return Ok(text);
        }
        std::thread::sleep(std::time::Duration::from_millis(150));
        Err(text)
    })
}

pub struct Lab {
    dir: tempfile::TempDir,
}

impl Lab {
    /// A file in the working directory that all hosts share.
    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Powers on host `number`, named `mNUMBER`, with the data folder that it had before.
    pub fn boot(&self, number: u8) -> Host<'_> {
        let mut command = Command::new("unshare");
        command.args(["--net", "--uts", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]);
        command.args(["sh", "-c", "echo booted; sleep 3600 & wait"]);

        let mut parent = command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().expect("unshare runs");
        std::io::Read::read_exact(parent.stdout.as_mut().expect("piped"), &mut [0; 7]).expect("it boots");
        let children = fs::read_to_string(format!("/proc/{0}/task/{0}/children", parent.id()));
        let init = children.expect("its children").trim().parse().expect("one child");
        let host = Host { lab: self, number, init, parent, node: None };

        shell(&format!(
            "ip link add v{number} type veth peer name eth0 netns {init}; ip link set v{number} master lab up"
        ));
        host.shell(&format!(
            "mount -n --bind resolv.conf /etc/resolv.conf; mount -n -t tmpfs tmpfs /run; hostname m{number}
             ip link set lo up; ip link set eth0 address 02:00:00:00:00:0{number} up
             ip addr add 10.77.0.{number}/24 dev eth0; ip route add default via 10.77.0.254"
        ));

        host
    }

    /// Host 1 as a new cluster that holds the image `shop:1`.
    pub fn init(&self, flags: &str) -> Host<'_> {
        let mut host = self.boot(1);
        host.start(&format!("init --zone z1 --recovery-key-file key {flags}"));
        host.ok("image load image.tar");
        host
    }

    /// Another host of `server`'s cluster, in the zone `zNUMBER`.
    pub fn join(&self, number: u8, server: &Host, flags: &str) -> Host<'_> {
        let mut host = self.boot(number);
        host.join(server, flags);
        host
    }
}

impl Drop for Lab {
    /// Control groups outlive a power cut, because the hosts share this kernel.
    fn drop(&mut self) {
        for data in fs::read_dir(self.dir.path()).into_iter().flatten().flatten() {
            if let Some(name) = cgroup_name(&data.path()) {
                remove_cgroups(Path::new("/sys/fs/cgroup"), &name);
            }
        }
    }
}

fn cgroup_name(data: &Path) -> Option<String> {
    let identity = fs::read_to_string(data.join("identity")).ok()?;
    let tag = identity.lines().find_map(|line| line.strip_prefix("node ")?.get(..6))?;
    Some(format!("nodectl-{tag}"))
}

/// On cgroup v1, a paused container does not die until it is thawed.
fn thaw_containers(data: &Path) {
    let Some(name) = cgroup_name(data) else { return };
    let groups = fs::read_dir(Path::new("/sys/fs/cgroup/freezer").join(name));
    for group in groups.into_iter().flatten().flatten() {
        let _ = fs::write(group.path().join("freezer.state"), "THAWED");
    }
}

fn remove_cgroups(dir: &Path, name: &str) {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    for entry in entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir())) {
        remove_cgroups(&entry.path(), name);
    }
    if dir.iter().any(|part| part == name) {
        let _ = fs::remove_dir(dir);
    }
}

/// Dropping a host cuts its power.
pub struct Host<'a> {
    lab: &'a Lab,
    number: u8,
    pub init: i32,
    parent: Child,
    node: Option<Child>,
}

impl Host<'_> {
    pub fn data(&self) -> PathBuf {
        self.lab.path(&format!("d{}", self.number))
    }

    /// A shell script on this host, in which `$NODECTL` is the binary. `NODECTL_LAB_BINARY` selects
    /// another, to see a test fail on an older version.
    fn command(&self, script: &str) -> Command {
        let home = self.lab.dir.path();
        let mut command = Command::new("nsenter");
        command.args([
            "-t",
            &self.init.to_string(),
            "-n",
            "-m",
            "-u",
            "-p",
            "sh",
            "-ec",
            &format!("cd; {script}"),
        ]);

        command.env_clear().env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin").env("HOME", home);
        command.env("NODECTL", std::env::var_os("NODECTL_LAB_BINARY").unwrap_or(BINARY.into()));
        command
            .env("NODECTL_ADDR", format!("unix://{}/api.sock", self.data().display()))
            .stdin(Stdio::null());

        command
    }

    pub fn shell(&self, script: &str) -> String {
        succeeded(script, &self.command(script).output().expect("nsenter runs"))
    }

    /// Standard output of a nodectl command that must succeed.
    pub fn ok(&self, arguments: &str) -> String {
        self.shell(&format!("\"$NODECTL\" {arguments}"))
    }

    /// All output of a nodectl command that must fail.
    pub fn fails(&self, arguments: &str) -> String {
        self.shell(&format!("! \"$NODECTL\" {arguments} 2>&1"))
    }

    pub fn json(&self, arguments: &str) -> Value {
        serde_json::from_str(&self.ok(&format!("{arguments} -o json"))).expect("JSON")
    }

    /// Repeats a nodectl command until it succeeds and its standard output, with single spaces, contains `wanted`.
    pub fn wait_for(&self, arguments: &str, wanted: &str) -> String {
        Expected::Output(wanted).wait(SOON, || self.run_with_single_spaces(arguments))
    }

    /// Repeats a nodectl command until it fails and its standard error contains `wanted`.
    pub fn wait_for_error(&self, arguments: &str, wanted: &str) -> String {
        Expected::Error(wanted).wait(SOON, || self.run_with_single_spaces(arguments))
    }

    fn run_with_single_spaces(&self, arguments: &str) -> Output {
        let mut output = self.command(&format!("\"$NODECTL\" {arguments}")).output().expect("nsenter runs");
        output.stdout.dedup_by(|next, previous| *next == b' ' && *previous == b' ');
        output
    }

    /// Runs a node in the background.
    pub fn spawn(&mut self, arguments: &str) {
        let log = File::create(self.data().with_extension("log")).expect("a log");
        let mut command = self.command(&format!("exec \"$NODECTL\" {arguments} --data-dir d{}", self.number));
        self.node =
            Some(command.stdout(log.try_clone().expect("a copy")).stderr(log).spawn().expect("it runs"));
    }

    /// Runs a node until it is ready or has ended, and returns its output so far.
    pub fn try_start(&mut self, arguments: &str) -> String {
        self.spawn(arguments);
        wait_for("the node to start", SOON, || match self.has_ended() || self.log().contains("ready: ") {
            true => Ok(self.log()),
            false => Err(self.log()),
        })
    }

    pub fn start(&mut self, arguments: &str) -> String {
        let log = self.try_start(arguments);
        assert_contains(&log, "ready: ");
        log
    }

    pub fn token(&self, kind: &str) -> String {
        let role = if kind == "operator" { " --role administrator" } else { "" };
        self.json(&format!("user token add --kind {kind}{role}"))["token"]
            .as_str()
            .expect("a token")
            .to_owned()
    }

    pub fn join(&mut self, server: &Host, flags: &str) -> String {
        let token = server.token("server");
        self.start(&format!("join 10.77.0.{} --token {token} --zone z{} {flags}", server.number, self.number))
    }

    pub fn log(&self) -> String {
        fs::read_to_string(self.data().with_extension("log")).unwrap_or_default()
    }

    fn has_ended(&mut self) -> bool {
        self.node.as_mut().is_none_or(|node| node.try_wait().expect("a child").is_some())
    }

    /// Waits until the node ends by itself, and returns its output.
    pub fn wait_for_exit(&mut self) -> String {
        wait_for("the node to end", SOON, || if self.has_ended() { Ok(self.log()) } else { Err(self.log()) })
    }

    /// Stops the node cleanly.
    pub fn stop(&mut self) {
        self.shell(&format!("kill $(cat d{}/lock)", self.number));
        self.wait_for_exit();
    }

    /// Deploys `shop:1` as `app`, with further lines for its web process.
    pub fn deploy(&self, app: &str, process: &str) {
        let manifest = format!(
            "app = '{app}'\nimage = 'shop:1'\n[process.web]\nport = 8080\nmemory = '32MB'\n{process}\n"
        );
        fs::write(self.lab.path("app.toml"), manifest).expect("written");
        self.ok("deploy -f app.toml");
    }

    /// Waits until this host's proxy serves the page, and returns it.
    pub fn page(&self, app: &str, path: &str) -> String {
        let (address, host) = (format!("10.77.0.{}:80", self.number), format!("{app}.localhost"));
        wait_for("the page", SOON, || match get_at(&address, &host, path) {
            Ok(page) if page.status == 200 => Ok(page.body_text()),
            other => Err(format!("{other:?}")),
        })
    }

    pub fn runs_containers(&self) -> bool {
        // Not by process name: a starting node briefly runs `shim --probe`, which has no container.
        self.shell("cat /proc/[0-9]*/cmdline || true").contains("nodectl\0shim\0/")
    }
}

impl Drop for Host<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("-- host {}\n{}", self.number, self.log());
        }
        let _ = Command::new("ip").args(["link", "del", &format!("v{}", self.number)]).output();
        signal(self.init, libc::SIGKILL);
        let _ = self.node.as_mut().map(Child::wait);
        while matches!(self.parent.try_wait(), Ok(None)) {
            thaw_containers(&self.data());
            std::thread::sleep(std::time::Duration::from_millis(10));
        }
    }
}
