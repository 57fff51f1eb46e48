//! A bundle with a busybox in it, the runtime under test, and what is to be gone afterwards.

use crate::busybox::busybox;
pub use crate::busybox::cannot_run;
use serde_json::{Value, json};
use std::fs::{self, File};
use std::os::unix::fs::{DirBuilderExt, symlink};
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

/// Another runtime to test in place of ours.
const OTHER: &str = "OCI_RUNTIME";

/// For tests of what only our runtime promises.
pub fn is_other_runtime() -> bool {
    let is_other = std::env::var_os(OTHER).is_some();
    if is_other {
        crate::skipped::skipped("checks behaviour that the specification leaves to each runtime");
    }
    cannot_run() || is_other
}

/// A condition that comes true soon; 10 s are a hundred times what it takes.
pub fn eventually(description: &str, mut is_so: impl FnMut() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(10);
    while !is_so() {
        assert!(Instant::now() < deadline, "never: {description}");
        std::thread::sleep(Duration::from_millis(5));
    }
}

/// One container's bundle and what is done with it. All of it goes when this is dropped.
pub struct Scene {
    pub dir: tempfile::TempDir,
    pub config: Value,
    pub id: String,
}

/// The result of one call of the runtime.
pub struct Answer {
    pub is_ok: bool,
    pub stdout: String,
    pub stderr: String,
}

impl Answer {
    #[track_caller]
    pub fn ok(self) -> Self {
        assert!(self.is_ok, "it failed: {}", self.stderr);
        self
    }

    #[track_caller]
    pub fn refused(self) -> String {
        assert!(!self.is_ok, "it was not refused");
        assert!(!self.stderr.is_empty(), "it says no reason");
        self.stderr
    }
}

impl From<Output> for Answer {
    fn from(output: Output) -> Self {
        let text = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).into_owned();
        Answer { is_ok: output.status.success(), stdout: text(output.stdout), stderr: text(output.stderr) }
    }
}

impl Scene {
    pub fn new() -> Self {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let dir = tempfile::tempdir().expect("tempdir");
        lay_out_root(&dir.path().join("rootfs"));
        let id = format!("oci-{}-{}", std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed));
        let config = base_config(&id);
        Self { dir, config, id }
    }

    /// The process is a shell with this script.
    pub fn running(script: &str) -> Self {
        let mut scene = Self::new();
        scene.script(script);
        scene
    }

    pub fn script(&mut self, script: &str) {
        self.config["process"]["args"] = json!(["/bin/sh", "-c", script]);
    }

    pub fn rootfs(&self) -> PathBuf {
        self.dir.path().join("rootfs")
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub fn mount(&mut self, mount: Value) {
        self.config["mounts"].as_array_mut().expect("mounts").push(mount);
    }

    /// Its /dev is the root's own then.
    pub fn mount_nothing_at_dev(&mut self) {
        let mounts = self.config["mounts"].as_array_mut().expect("mounts");
        mounts.retain(|mount| !mount["destination"].as_str().is_some_and(|path| path.starts_with("/dev")));
    }

    pub fn namespaces(&mut self) -> &mut Vec<Value> {
        self.config["linux"]["namespaces"].as_array_mut().expect("namespaces")
    }

    /// Names another namespace, or the same kind with a path.
    pub fn namespace(&mut self, kind: &str, path: Option<&str>) {
        self.without_namespace(kind);
        let namespace = match path {
            Some(path) => json!({"type": kind, "path": path}),
            None => json!({"type": kind}),
        };
        self.namespaces().push(namespace);
    }

    pub fn without_namespace(&mut self, kind: &str) {
        self.namespaces().retain(|namespace| namespace["type"] != kind);
    }

    pub fn write_config(&self) {
        let text = serde_json::to_string_pretty(&self.config).expect("JSON");
        fs::write(self.path("config.json"), text).expect("config.json");
    }

    /// A call of the runtime, without its verb and arguments.
    pub fn command(&self) -> Command {
        let mut command = match std::env::var_os(OTHER) {
            Some(other) => Command::new(other),
            None => {
                let mut command = Command::new(env!("CARGO_BIN_EXE_nodectl"));
                command.arg("oci");
                command
            }
        };
        command.arg("--root").arg(self.path("state"));
        command
    }

    /// `run` of this container by a caller who is not quite this process: `wrapper` executes it.
    pub fn run_through(&self, wrapper: &[&str]) -> Answer {
        self.write_config();
        let run = self.command();
        let mut command = Command::new(wrapper[0]);
        command.args(&wrapper[1..]).arg(run.get_program()).args(run.get_args());
        command.args(["run", "--bundle"]).arg(self.dir.path()).arg(&self.id);
        command.output().expect("the wrapper is there").into()
    }

    pub fn call(&self, args: &[&str]) -> Answer {
        self.command().args(args).output().expect("the runtime is there").into()
    }

    /// `verb` of this container.
    pub fn verb(&self, verb: &str) -> Answer {
        self.call(&[verb, &self.id])
    }

    pub fn create(&self) -> Answer {
        self.create_with(&[])
    }

    /// The container keeps what it is given as output: files, so that nobody waits for their end.
    pub fn create_with(&self, options: &[&str]) -> Answer {
        self.write_config();
        let open = |name: &str| File::create(self.path(name)).expect("a file");
        let status = self
            .command()
            .arg("create")
            .arg("--bundle")
            .arg(self.dir.path())
            .args(options)
            .arg(&self.id)
            .stdin(std::process::Stdio::null())
            .stdout(open("out"))
            .stderr(open("err"))
            .status()
            .expect("the runtime is there");

        Answer { is_ok: status.success(), stdout: String::new(), stderr: self.errors() }
    }

    pub fn start(&self) -> Answer {
        self.verb("start")
    }

    pub fn kill(&self, signal: &str) -> Answer {
        self.call(&["kill", &self.id, signal])
    }

    pub fn output(&self) -> String {
        fs::read_to_string(self.path("out")).unwrap_or_default()
    }

    pub fn errors(&self) -> String {
        fs::read_to_string(self.path("err")).unwrap_or_default()
    }

    pub fn state(&self) -> Value {
        let answer = self.verb("state").ok();
        serde_json::from_str(&answer.stdout).expect("state is JSON")
    }

    pub fn status(&self) -> String {
        self.state()["status"].as_str().unwrap_or_default().to_owned()
    }

    pub fn pid(&self) -> i64 {
        self.state()["pid"].as_i64().unwrap_or(0)
    }

    #[track_caller]
    pub fn wait_until(&self, status: &str) {
        let deadline = Instant::now() + Duration::from_secs(10);
        while self.status() != status {
            let (now, errors) = (self.status(), self.errors());
            assert!(Instant::now() < deadline, "it is {now} and not {status}: {errors}");
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    /// Runs it to its end: what it wrote. It is deleted and has left nothing.
    #[track_caller]
    pub fn run(&self) -> String {
        self.create().ok();
        self.start().ok();
        self.wait_until("stopped");
        self.delete();
        self.output()
    }

    #[track_caller]
    pub fn delete(&self) {
        self.verb("delete").ok();
        self.has_left_nothing();
    }

    /// runtime.md, "Delete": what creating made is gone.
    #[track_caller]
    pub fn has_left_nothing(&self) {
        assert_eq!(self.groups(), Vec::<PathBuf>::new(), "control groups are left");
        let mounts = fs::read_to_string("/proc/self/mountinfo").expect("mountinfo");
        let ours = self.dir.path().to_str().expect("UTF-8");
        assert!(!mounts.contains(ours), "a mount is left");
        assert!(!self.path("state").join(&self.id).exists(), "its state is left");
    }

    /// Its control groups, in every hierarchy.
    pub fn groups(&self) -> Vec<PathBuf> {
        let hierarchies = fs::read_dir("/sys/fs/cgroup").into_iter().flatten().flatten();
        let mut places: Vec<PathBuf> = hierarchies.map(|hierarchy| hierarchy.path()).collect();
        places.push("/sys/fs/cgroup".into());
        let groups = places.into_iter().map(|place| place.join(&self.id));
        groups.filter(|group| group.is_dir()).collect()
    }

    /// A file of its control group: of a controller on v1, of the one group on v2.
    pub fn group_file(&self, controller: &str, v1: &str, v2: &str) -> String {
        let group = |place: &str| Path::new(place).join(&self.id);
        let path = match Path::new("/sys/fs/cgroup/cgroup.controllers").exists() {
            true => group("/sys/fs/cgroup").join(v2),
            false => group("/sys/fs/cgroup").join(v1),
        };
        let v1_path = Path::new("/sys/fs/cgroup").join(controller).join(&self.id);
        let path = if path.exists() { path } else { v1_path.join(v1) };
        fs::read_to_string(&path)
            .unwrap_or_else(|error| panic!("{}: {error}", path.display()))
            .trim()
            .to_owned()
    }
}

impl Drop for Scene {
    fn drop(&mut self) {
        if self.path("state").join(&self.id).exists() {
            let _ = self.call(&["delete", "--force", &self.id]);
        }

        for group in self.groups() {
            for pid in fs::read_to_string(group.join("cgroup.procs")).unwrap_or_default().lines() {
                if let Some(pid) = pid.parse().ok().and_then(rustix::process::Pid::from_raw) {
                    let _ = rustix::process::kill_process(pid, rustix::process::Signal::KILL);
                }
            }
            let deadline = Instant::now() + Duration::from_secs(5);
            while fs::remove_dir(&group).is_err() && group.exists() && Instant::now() < deadline {
                std::thread::sleep(Duration::from_millis(5));
            }
        }
    }
}

fn lay_out_root(root: &Path) {
    for dir in ["bin", "etc", "proc", "sys", "dev", "tmp", "root"] {
        fs::DirBuilder::new().recursive(true).mode(0o755).create(root.join(dir)).expect("a folder");
    }
    let busybox = busybox().expect("a busybox");
    fs::copy(&busybox, root.join("bin/busybox")).expect("busybox");

    let list = Command::new(busybox).arg("--list").output().expect("a list");
    for applet in String::from_utf8_lossy(&list.stdout).lines().filter(|name| *name != "busybox") {
        symlink("busybox", root.join("bin").join(applet)).expect("an applet");
    }

    fs::write(root.join("etc/passwd"), "root:x:0:0::/root:/bin/sh\napp:x:1000:1000::/tmp:/bin/sh\n")
        .expect("passwd");
}

/// As `spec` of other runtimes has it: every namespace but the user's, the usual mounts.
fn base_config(id: &str) -> Value {
    let capabilities = json!(["CAP_AUDIT_WRITE", "CAP_KILL", "CAP_NET_BIND_SERVICE"]);
    json!({
        "ociVersion": "1.0.2",
        "process": {
            "terminal": false,
            "user": {"uid": 0, "gid": 0},
            "args": ["/bin/true"],
            "env": ["PATH=/bin", "TERM=xterm"],
            "cwd": "/",
            "capabilities": {
                "bounding": capabilities, "effective": capabilities, "permitted": capabilities,
            },
            "noNewPrivileges": true,
        },
        "root": {"path": "rootfs", "readonly": false},
        "hostname": "box",
        "mounts": [
            {"destination": "/proc", "type": "proc", "source": "proc"},
            {"destination": "/dev", "type": "tmpfs", "source": "tmpfs",
             "options": ["nosuid", "strictatime", "mode=755", "size=65536k"]},
            {"destination": "/dev/pts", "type": "devpts", "source": "devpts",
             "options": ["nosuid", "noexec", "newinstance", "ptmxmode=0666", "mode=0620", "gid=5"]},
            {"destination": "/dev/shm", "type": "tmpfs", "source": "shm",
             "options": ["nosuid", "noexec", "nodev", "mode=1777", "size=65536k"]},
            {"destination": "/sys", "type": "sysfs", "source": "sysfs",
             "options": ["nosuid", "noexec", "nodev", "ro"]},
        ],
        "linux": {
            "cgroupsPath": format!("/{id}"),
            "namespaces": [
                {"type": "pid"}, {"type": "network"}, {"type": "ipc"}, {"type": "uts"}, {"type": "mount"},
            ],
        },
    })
}

/// A descriptor that is sent over a socket.
pub fn receive_fd(socket: &std::os::unix::net::UnixStream) -> std::os::fd::OwnedFd {
    receive_fd_with(socket).0
}

/// With what came beside it.
pub fn receive_fd_with(socket: &std::os::unix::net::UnixStream) -> (std::os::fd::OwnedFd, String) {
    use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, recvmsg};

    let mut space = [std::mem::MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let mut bytes = [0; 4096];
    let mut buffers = [std::io::IoSliceMut::new(&mut bytes)];
    let got = recvmsg(socket, &mut buffers, &mut control, RecvFlags::CMSG_CLOEXEC).expect("a message").bytes;

    let mut messages = control.drain();
    let fds = messages.find_map(|message| match message {
        RecvAncillaryMessage::ScmRights(mut fds) => fds.next(),
        _ => None,
    });
    let fd = fds.expect("a descriptor");
    (fd, String::from_utf8_lossy(&bytes[..got]).into_owned())
}
