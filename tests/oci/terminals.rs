//! A container's terminal shown at the caller's, as by runc(8) where there is no --console-socket.

use crate::support::{Scene, cannot_run, eventually, is_other_runtime};
use nix::pty::{OpenptyResult, Winsize, openpty};
use nix::sys::termios::{LocalFlags, tcgetattr};
use serde_json::json;
use std::fs::File;
use std::io::{Read, Write};
use std::os::fd::{AsFd, AsRawFd};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex};

/// A terminal at which somebody sits, and what it shows.
struct Desk {
    pty: OpenptyResult,
    shows: Arc<Mutex<String>>,
}

impl Desk {
    fn new(rows: u16, columns: u16) -> Desk {
        let size = Winsize { ws_row: rows, ws_col: columns, ws_xpixel: 0, ws_ypixel: 0 };
        let pty = openpty(&size, None).expect("a terminal");
        let shows = Arc::new(Mutex::new(String::new()));

        let mut master = File::from(pty.master.try_clone().expect("a copy"));
        let seen = shows.clone();
        std::thread::spawn(move || {
            let mut piece = [0; 4096];
            while let Ok(length @ 1..) = master.read(&mut piece) {
                seen.lock().unwrap().push_str(&String::from_utf8_lossy(&piece[..length]));
            }
        });

        Desk { pty, shows }
    }

    fn spawn(&self, command: &mut Command) -> Child {
        let stream = || Stdio::from(self.pty.slave.try_clone().expect("a copy"));
        command.stdin(stream()).stdout(stream()).stderr(stream()).spawn().expect("it runs")
    }

    fn wait_for(&self, text: &str) {
        eventually(&format!("{text:?} on the terminal"), || self.shows.lock().unwrap().contains(text));
    }

    fn types(&self, text: &str) {
        let mut master = File::from(self.pty.master.try_clone().expect("a copy"));
        master.write_all(text.as_bytes()).expect("typed");
    }

    fn resize(&self, rows: u16, columns: u16) {
        let size = Winsize { ws_row: rows, ws_col: columns, ws_xpixel: 0, ws_ypixel: 0 };
        // SAFETY: TIOCSWINSZ reads a winsize, which lives through the call.
        let told =
            unsafe { libc::ioctl(self.pty.master.as_fd().as_raw_fd(), libc::TIOCSWINSZ, &raw const size) };
        assert_eq!(told, 0);
    }

    fn echoes(&self) -> bool {
        let flags = tcgetattr(&self.pty.slave).expect("its settings").local_flags;
        flags.contains(LocalFlags::ECHO | LocalFlags::ICANON)
    }
}

const SCRIPT: &str = "tty; stty size; read line; echo \"got $line\"; \
    until [ \"$(stty size)\" = '31 91' ]; do sleep 0.1; done; head -c 100000 /dev/zero | tr '\\0' x; echo; echo end; exit 7";

fn somebody_works_at(desk: &Desk, child: &mut Child) {
    desk.wait_for("/dev/pts/0\r\n19 73\r\n");
    assert!(!desk.echoes(), "what is typed is for the terminal inside alone");

    desk.types("hello\r");
    desk.wait_for("hello\r\ngot hello\r\n");
    desk.resize(31, 91);

    // The kernel tells those whose controlling terminal it is; this one has none.
    // SAFETY: plain integers; it is not yet waited for.
    eventually("its end", || {
        unsafe { libc::kill(child.id() as i32, libc::SIGWINCH) };
        child.try_wait().expect("it is a child").is_some()
    });
    assert_eq!(child.wait().expect("it has ended").code(), Some(7));

    desk.wait_for("\r\nend\r\n");
    assert_eq!(desk.shows.lock().unwrap().matches('x').count(), 100_000, "nothing is lost at its end");
    assert!(desk.echoes(), "the terminal is as it was");
}

#[test]
fn run_attaches_the_container_tty() {
    if cannot_run() {
        return;
    }

    let mut scene = Scene::running(SCRIPT);
    scene.config["process"]["terminal"] = json!(true);
    scene.write_config();

    let desk = Desk::new(19, 73);
    let mut command = scene.command();
    let mut run = desk.spawn(command.args(["run", "--bundle"]).arg(scene.dir.path()).arg(&scene.id));
    somebody_works_at(&desk, &mut run);
    scene.has_left_nothing();
}

/// Where all of the host's /dev is the container's, its terminal is one of the host's.
#[test]
fn tty_works_with_host_dev_mounted() {
    if cannot_run() {
        return;
    }

    let mut scene = Scene::running("busybox tty; echo well > $(busybox tty); exit 3");
    scene.config["process"]["terminal"] = json!(true);
    scene.mount(
        json!({"destination": "/dev", "type": "bind", "source": "/dev", "options": ["rbind", "rslave"]}),
    );
    scene.write_config();

    let desk = Desk::new(19, 73);
    let mut command = scene.command();
    let mut run = desk.spawn(command.args(["run", "--bundle"]).arg(scene.dir.path()).arg(&scene.id));
    assert_eq!(run.wait().expect("it ends").code(), Some(3));

    desk.wait_for("well\r\n");
    assert!(desk.shows.lock().unwrap().starts_with("/dev/pts/"));
    scene.has_left_nothing();
}

/// An image may have anything at /dev/console, where the terminal is mounted: nobody waits for its pipe, and nobody
/// opens its device.
#[test]
fn tty_is_mounted_over_any_existing_dev_console() {
    if is_other_runtime() || cannot_run() {
        return;
    }
    use rustix::fs::{CWD, FileType, Mode, makedev, mknodat};

    let mut scene = Scene::running("stat -c 'it is %t' /dev/console");
    scene.mount_nothing_at_dev();
    let options = json!(["newinstance", "ptmxmode=0666"]);
    scene.mount(json!({"destination": "/dev/pts", "type": "devpts", "source": "devpts", "options": options}));
    scene.config["process"]["terminal"] = json!(true);
    scene.write_config();

    let console = scene.rootfs().join("dev/console");
    let make = |kind: FileType, device: u64| {
        mknodat(CWD, &console, kind, Mode::from_raw_mode(0o600), device).expect("root may");
    };
    for found in ["nothing", "a pipe", "a device", "a link", "a file"] {
        match found {
            "a pipe" => make(FileType::Fifo, 0),
            // A number for experiments (admin-guide/devices.txt).
            "a device" => make(FileType::CharacterDevice, makedev(60, 1)),
            "a link" => std::os::unix::fs::symlink("/etc/hosts", &console).expect("a link"),
            "a file" => std::fs::write(&console, "mine").expect("a file"),
            _ => {}
        }

        let desk = Desk::new(19, 73);
        let mut command = scene.command();
        let mut run = desk.spawn(command.args(["run", "--bundle"]).arg(scene.dir.path()).arg(&scene.id));
        eventually(&format!("the end, with {found}"), || run.try_wait().expect("it is a child").is_some());
        desk.wait_for("it is 88\r\n");
        let _ = std::fs::remove_file(&console);
    }
    assert!(!scene.rootfs().join("etc/hosts").exists());
}

#[test]
fn exec_attaches_the_command_tty() {
    if cannot_run() {
        return;
    }

    let scene = Scene::running("sleep 100");
    scene.create().ok();
    scene.start().ok();

    let desk = Desk::new(19, 73);
    let mut exec = desk.spawn(scene.command().args(["exec", "--tty", &scene.id, "sh", "-c", SCRIPT]));
    somebody_works_at(&desk, &mut exec);

    // Whom the command leaves behind holds nobody up.
    let left = "trap '' HUP; sleep 50 & echo left";
    let mut exec = desk.spawn(scene.command().args(["exec", "--tty", &scene.id, "sh", "-c", left]));
    assert!(exec.wait().expect("it ends").success());

    desk.wait_for("left\r\n");
    scene.kill("KILL").ok();
    scene.wait_until("stopped");
    scene.delete();
}

/// Nobody would copy between the terminals.
#[test]
fn detached_tty_requires_a_console_socket() {
    if cannot_run() {
        return;
    }

    let mut scene = Scene::running("true");
    scene.config["process"]["terminal"] = json!(true);
    scene.write_config();

    let dir = scene.dir.path().to_str().expect("UTF-8").to_owned();
    for verb in [&["run", "--detach"][..], &["create"]] {
        let mut all = verb.to_vec();
        all.extend(["--bundle", &dir, &scene.id]);
        let reason = scene.call(&all).refused();
        assert!(reason.contains("--console-socket"), "{verb:?}: {reason}");
    }
}
