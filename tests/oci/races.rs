//! An attacker who shares a directory with a container swaps its entries for links during creation:
//! CVE-2021-30465, CVE-2025-31133, CVE-2025-52881.
//!
//! A plain run makes few containers a test, `NODECTL_RACES=1000` as many as say something of a
//! defence that holds most of the time.

use crate::support::{Scene, cannot_run, is_other_runtime};
use crate::witness::Witness;
use rustix::fs::{CWD, FileType, Mode, RenameFlags, makedev, mknodat, renameat_with};
use serde_json::json;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

fn rounds() -> usize {
    std::env::var("NODECTL_RACES").ok().and_then(|text| text.parse().ok()).unwrap_or(24)
}

/// Swaps two names for each other, until it is dropped.
struct Swapper {
    is_over: Arc<AtomicBool>,
    swaps: Arc<AtomicU64>,
    pause_us: Arc<AtomicU64>,
    thread: Option<JoinHandle<()>>,
}

impl Swapper {
    fn start(one: PathBuf, other: PathBuf) -> Self {
        let (is_over, swaps) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
        let pause_us = Arc::new(AtomicU64::new(0));
        let (over, count, pause) = (is_over.clone(), swaps.clone(), pause_us.clone());
        let thread = std::thread::spawn(move || {
            while !over.load(Ordering::Relaxed) {
                // While something is mounted there for a moment it may be refused.
                if renameat_with(CWD, &one, CWD, &other, RenameFlags::EXCHANGE).is_ok() {
                    count.fetch_add(1, Ordering::Relaxed);
                }
                std::thread::sleep(Duration::from_micros(pause.load(Ordering::Relaxed)));
            }
        });

        Self { is_over, swaps, pause_us, thread: Some(thread) }
    }
}

impl Drop for Swapper {
    fn drop(&mut self) {
        self.is_over.store(true, Ordering::Relaxed);
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

/// Makes and runs containers while `real` and a link to `target` change places; what those that came
/// to be have said. A creation that finds the link may fail.
fn race(scene: &Scene, real: &Path, target: &Path) -> Vec<String> {
    let link = real.with_file_name(".link");
    symlink(target, &link).expect("a link");
    let swapper = Swapper::start(real.to_owned(), link);
    let mut output = Vec::new();

    // Quick swaps get between two system calls; slow ones get past the first checks, to the later steps.
    for pause_us in [0, 300, 3_000, 30_000].into_iter().cycle().take(rounds()) {
        swapper.pause_us.store(pause_us, Ordering::Relaxed);
        if scene.create().is_ok {
            scene.start().ok();
            scene.wait_until("stopped");
            output.push(scene.output());
            scene.verb("delete").ok();
        }
    }

    let swaps = swapper.swaps.load(Ordering::Relaxed);
    drop(swapper);
    assert!(swaps > 20, "the swapper hardly ran: {swaps}");

    eprintln!("{} of {} came to be, {swaps} swaps", output.len(), rounds());
    scene.has_left_nothing();
    output
}

/// A folder of the host that is mounted into the container, and that others write to as well.
fn shared(scene: &mut Scene, destination: &str) -> PathBuf {
    let dir = scene.path("shared");
    fs::create_dir(&dir).expect("a folder");
    scene.mount(
        json!({"destination": destination, "type": "bind", "source": dir, "options": ["rbind", "rw"]}),
    );
    dir
}

/// The destination of a mount lies in the shared folder: what is made there would be made on the host.
#[test]
fn mount_point_symlink_swap_cannot_reach_the_host() {
    if cannot_run() {
        return;
    }

    let witness = Witness::new();
    let mut scene = Scene::running("grep -c ' /shared/inner/made ' /proc/self/mountinfo");
    let dir = shared(&mut scene, "/shared");
    fs::create_dir(dir.join("inner")).expect("a folder");
    scene.mount(json!({"destination": "/shared/inner/made", "type": "tmpfs", "source": "tmpfs"}));

    let output = race(&scene, &dir.join("inner"), witness.path());
    assert!(!output.is_empty(), "none came to be");
    witness.is_unharmed();
}

/// The root itself is shared, with another container for one. Devices and links would be made where the link leads.
#[test]
fn dev_symlink_swap_cannot_reach_the_host() {
    if cannot_run() {
        return;
    }

    let witness = Witness::new();
    for has_own_dev in [false, true] {
        let mut scene = Scene::running("true");
        if has_own_dev {
            scene.mount_nothing_at_dev();
        }
        // The link leads to a folder whether it is followed in the root or on the host.
        let target = witness.path().join("pts");
        let twin = scene.rootfs().join(target.strip_prefix("/").expect("absolute"));
        fs::create_dir_all(twin).expect("a folder");
        race(&scene, &scene.rootfs().join("dev"), &target);
        witness.is_unharmed();
    }
}

/// A mount moves with its directory. Nothing would be masked or made read-only at the old path, and the
/// kernel's settings would be writable at the new one. A hook stands in for an attacker with perfect timing.
#[test]
fn moving_a_mount_cannot_bypass_masked_or_readonly_paths() {
    if is_other_runtime() {
        return;
    }

    for (dir, list, path) in [
        ("proc", "readonlyPaths", "/proc/sys"),
        ("proc", "maskedPaths", "/proc/timer_list"),
        ("sys", "maskedPaths", "/sys/firmware"),
        ("volume", "readonlyPaths", "/volume"),
    ] {
        for instead in ["true", "mkdir $0", "ln -s moved/fs $0", "mv twin $0"] {
            let mut scene = Scene::running("true");
            shared(&mut scene, "/volume");
            let twin = if dir == "proc" { "/proc" } else { "/sys/class" };
            scene.mount(json!({"destination": "/twin", "source": twin, "options": ["bind", "ro"]}));
            scene.config["linux"][list] = json!([path]);
            let script = format!("cd rootfs && mv $0 moved && {instead}");
            let hook = json!({"path": "/bin/sh", "args": ["sh", "-c", script, dir], "env": ["PATH=/bin"]});
            scene.config["hooks"] = json!({"createRuntime": [hook]});
            let reason = scene.create().refused();
            assert!(reason.contains(&format!("/{dir} is not what was mounted there")), "{reason}");
            scene.has_left_nothing();
        }
    }
}

/// Paths are masked with /dev/null, which an attacker may replace here.
#[test]
fn dev_null_symlink_swap_cannot_unmask_paths() {
    if is_other_runtime() {
        return;
    }

    let witness = Witness::new();
    let mut scene = Scene::running("cat /secret; echo x > /secret; cat /secret; echo seen");
    scene.config["linux"]["maskedPaths"] = json!(["/secret"]);
    fs::write(scene.rootfs().join("secret"), "secret\n").expect("a file");

    // In a user namespace devices are mounted over files, which may be there.
    scene.namespace("user", None);
    let ids = json!([{"containerID": 0, "hostID": 0, "size": 65536}]);
    scene.config["linux"]["uidMappings"] = ids.clone();
    scene.config["linux"]["gidMappings"] = ids;
    scene.config["mounts"].as_array_mut().expect("mounts").retain(|mount| {
        !mount["destination"].as_str().is_some_and(|destination| destination.starts_with("/dev"))
    });

    let dir = shared(&mut scene, "/dev");
    let (kind, mode) = (FileType::CharacterDevice, Mode::from_raw_mode(0o666));
    mknodat(CWD, dir.join("null"), kind, mode, makedev(1, 3)).expect("a device");

    // As /proc/sys: in reach, and for the container not to write to.
    scene.mount(json!({"destination": "/host", "source": witness.path(), "options": ["bind"]}));
    let output = race(&scene, &dir.join("null"), Path::new("/host/null"));
    assert!(!output.is_empty() && output.iter().all(|output| output == "seen\n"), "{output:?}");
    assert_eq!(fs::read_to_string(scene.rootfs().join("secret")).expect("read"), "secret\n");
    witness.is_unharmed();
}

/// The runtime's writes to /proc reach the kernel, whatever links an image puts there (CVE-2025-52881).
#[test]
fn sysctl_writes_cannot_be_redirected_by_image_symlinks() {
    if cannot_run() {
        return;
    }

    let mut scene = Scene::running("echo ran");
    symlink("/proc/sys/net/ipv4", scene.rootfs().join("link")).expect("a link");
    let dir = shared(&mut scene, "/link");
    let file = dir.join("ip_unprivileged_port_start");
    fs::write(&file, "the attacker's").expect("a file");
    scene.config["linux"]["sysctl"] = json!({"net.ipv4.ip_unprivileged_port_start": "7"});

    // Either is fine: to refuse it, or not to be led astray.
    if scene.create().is_ok {
        let network = format!("--net=/proc/{}/ns/net", scene.pid());
        let args = [&network, "cat", "/proc/sys/net/ipv4/ip_unprivileged_port_start"];
        let output = std::process::Command::new("nsenter").args(args).output().expect("nsenter");
        assert_eq!(String::from_utf8_lossy(&output.stdout), "7\n");
        scene.call(&["delete", "--force", &scene.id]).ok();
    }
    assert_eq!(fs::read_to_string(&file).expect("read"), "the attacker's");
}
