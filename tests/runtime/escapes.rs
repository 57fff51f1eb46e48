//! Attacks of a running container on the host and its neighbours: processes, files, kernel settings, devices
//! and set-uid programs. Attacks on the runtime itself are in `attacks`.

use super::support::{Host, cannot_run, shim_pid, until};
use super::volumes::volume;
use crate::witness::Witness;
use nodectl_runtime::{Container, Launch, Mount, MountSource, State, UserNamespace};
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};

const BOTH: [UserNamespace; 2] = [UserNamespace::Private, UserNamespace::Host];

/// A command as root of a container's user namespace, with all of the host before its eyes: whatever
/// else should fail, this border is to hold.
fn as_its_root(container: &Container, script: &str) -> String {
    let mut command = Command::new("nsenter");
    command.args(["-t", &container.pid().to_string(), "-U", "-S", "0", "-G", "0"]);
    let output = command.args(["sh", "-c", script]).output().expect("nsenter");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// A process of the host that ends with the test.
struct Victim(Child);

impl Victim {
    fn new() -> Self {
        Self(Command::new("sleep").arg("1000").env("TOKEN", "of-the-host").spawn().expect("a process"))
    }

    fn is_alive(&mut self) -> bool {
        self.0.try_wait().expect("a child").is_none()
    }
}

impl Drop for Victim {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// These files are readable exactly for the processes that ptrace(2) may attach to (PTRACE_MODE_READ).
#[tokio::test]
async fn container_cannot_signal_or_inspect_outside_processes() {
    if cannot_run() {
        return;
    }

    let host = Host::new().await;
    let mut victim = Victim::new();
    let pid = victim.0.id();
    let attack = |pid: u32| {
        format!(
            "kill -0 {pid} 2>/dev/null && echo signalled; readlink /proc/{pid}/exe && echo looked; \
             cat /proc/{pid}/environ 2>/dev/null | grep -c . ; kill -9 {pid} 2>/dev/null; echo tried"
        )
    };
    let neighbour = host.start(host.launch(2, "sleep 100")).await;

    for user_namespace in BOTH {
        // From inside: another pid namespace has no such number.
        let script = attack(pid);
        let attacker = Launch { user_namespace, ..host.launch(user_namespace as u64 + 10, &script) };
        assert_eq!(host.run(attacker).await.0, "0\ntried\n", "{user_namespace:?}");
    }

    let attacker = host.start(host.launch(1, "sleep 100")).await;
    let neighbours = u32::try_from(neighbour.pid()).expect("a pid");
    let shim = u32::try_from(shim_pid(&host, &neighbour)).expect("a pid");
    for pid in [pid, neighbours, shim] {
        assert_eq!(as_its_root(&attacker, &attack(pid)), "0\ntried\n", "process {pid}");
    }
    assert!(victim.is_alive() && neighbour.state() == State::Running, "a victim was killed");

    // The same hand reaches what is its own.
    let own = u32::try_from(attacker.pid()).expect("a pid");
    assert!(as_its_root(&attacker, &attack(own)).starts_with("signalled\n"));

    for container in [attacker, neighbour] {
        container.remove().await.expect("removed");
    }
    host.close().await;
}

/// Environment, log, volume and writable layer of a neighbour.
#[tokio::test]
async fn other_containers_files_are_inaccessible() {
    if cannot_run() {
        return;
    }

    let host = Host::new().await;
    // Nothing above them may be what protects them.
    fs::set_permissions(host.dir.path(), Permissions::from_mode(0o755)).expect("open to all");

    let dir = volume(&host, "data");
    let mut launch = host.launch(1, "echo of-a-neighbour | tee /data/file /root/file; sleep 100");
    launch.env = vec![("TOKEN".to_owned(), "of-a-neighbour".to_owned())].into();
    launch.mounts =
        vec![Mount { path: "/data".into(), read_only: false, source: MountSource::Volume { folder: dir } }];

    let neighbour = host.start(launch).await;
    let places = [&host.config.run_dir, &host.config.data_dir];
    let holds = |shell: &dyn Fn(&str) -> String| {
        // The brackets keep the pattern from matching its own command line.
        let search = |place: &Path| format!("grep -rl of-a-[n]eighbour {} 2>/dev/null", place.display());
        places.map(|place| shell(&search(place)).lines().count())
    };
    let by_root = |script: &str| {
        let output = Command::new("sh").args(["-c", script]).output().expect("a shell");
        String::from_utf8_lossy(&output.stdout).into_owned()
    };

    // Its order; its log, its volume, its writable layer.
    let is_there = |[run, data]: [usize; 2]| run >= 1 && data >= 3;
    until("all of it is there", || is_there(holds(&by_root))).await;

    let attacker = host.start(host.launch(2, "sleep 100")).await;
    assert_eq!(holds(&|script| as_its_root(&attacker, script)), [0, 0]);
    attacker.remove().await.expect("removed");

    // And from inside, as the host's own root.
    let everywhere = "for place in /*; do case $place in /proc | /sys | /dev | /bin) ;; *) \
        grep -rl of-a-[n]eighbour $place 2>/dev/null;; esac; done; cat /proc/[0-9]*/environ | grep -c of-a-[n]; \
        ls -d RUN DATA 2>/dev/null; echo searched";
    let everywhere = everywhere
        .replace("RUN", &places[0].display().to_string())
        .replace("DATA", &places[1].display().to_string());
    for user_namespace in BOTH {
        let launch = Launch { user_namespace, ..host.launch(user_namespace as u64 + 10, &everywhere) };
        assert_eq!(host.run(launch).await.0, "0\nsearched\n", "{user_namespace:?}");
    }

    neighbour.remove().await.expect("removed");
    host.close().await;
}

/// Switches of the kernel that are the whole machine's: what runs on a crash, on an event, when a
/// control group is empty (CVE-2022-0492). Opened for writing, and not written to.
#[tokio::test]
async fn host_kernel_settings_are_not_writable() {
    if cannot_run() {
        return;
    }

    let host = Host::new().await;
    let script = "for file in /proc/sysrq-trigger $(find /proc/sys/kernel /proc/sys/vm /proc/sys/fs /sys/kernel \
        /sys/fs/cgroup /sys/power -maxdepth 2 -type f 2>/dev/null); do \
        [ -w $file ] && (: >> $file) 2>/dev/null && echo opened $file; done; \
        (: >> /proc/self/oom_score_adj) && echo tried; ls /sys/fs/cgroup | grep -c .";
    for user_namespace in BOTH {
        let launch = Launch { user_namespace, ..host.launch(user_namespace as u64 + 1, script) };
        let log = host.run(launch).await.0;
        assert!(log.starts_with("tried\n") && !log.ends_with("\n0\n"), "{user_namespace:?}: {log}");
    }
    host.close().await;
}

/// A device of an image, or one that a container makes, is only ever an attack.
#[tokio::test]
async fn image_device_nodes_are_unusable() {
    if cannot_run() {
        return;
    }

    let host = Host::new().await;
    let mode = rustix::fs::Mode::from_raw_mode(0o666);
    let zero = rustix::fs::makedev(1, 5);
    let kind = rustix::fs::FileType::CharacterDevice;
    // That of /dev/zero: were it alive, nothing would come to harm.
    rustix::fs::mknodat(rustix::fs::CWD, host.layer().join("zero"), kind, mode, zero).expect("a device");

    let script = "head -c 1 /dev/zero | wc -c; head -c 1 /zero 2>/dev/null | wc -c; \
        for place in /tmp /dev /dev/shm; do mknod $place/disk b 8 0 2>/dev/null && echo made; done; echo tried";
    for user_namespace in BOTH {
        let launch = Launch { user_namespace, ..host.launch(user_namespace as u64 + 1, script) };
        assert_eq!(host.run(launch).await.0, "1\n0\ntried\n", "{user_namespace:?}");
    }
    host.close().await;
}

/// busybox's `su` says when the kernel did not make it root; this image's root has no password. By its
/// path: the shell would run an applet itself.
#[tokio::test]
async fn setuid_programs_do_not_grant_root() {
    if cannot_run() {
        return;
    }

    let host = Host::new().await;
    lay_out_su(&host.layer());
    for user_namespace in BOTH {
        let mut launch = host.launch(user_namespace as u64 + 1, "id -u; /bin/su -c 'id -u' 2>&1");
        launch.user_namespace = user_namespace;
        launch.image = oci_spec::image::ConfigBuilder::default().user("app").build().expect("config");
        let log = host.run(launch).await.0;
        assert!(log.starts_with("1000\n") && log.contains("must be suid"), "{user_namespace:?}: {log}");
    }
    host.close().await;
}

fn lay_out_su(layer: &Path) {
    let su: PathBuf = layer.join("bin/su");
    fs::remove_file(&su).expect("a link");
    fs::copy(crate::busybox::busybox().expect("busybox"), &su).expect("busybox");
    fs::set_permissions(&su, Permissions::from_mode(0o4755)).expect("set-uid");
    let passwd = "root::0:0:root:/root:/bin/sh\napp:x:1000:1000::/tmp:/bin/sh\n";
    fs::write(layer.join("etc/passwd"), passwd).expect("passwd");
}

/// Links of an image at every place that a runtime makes, replaces or removes something at, to a tree
/// that anybody may write to.
#[tokio::test]
async fn image_symlinks_cannot_modify_the_host() {
    if cannot_run() {
        return;
    }

    let witness = Witness::new();
    let host = Host::new().await;
    let links = [
        ("dev/null", "null"),
        ("dev/ptmx", "ptmx"),
        ("dev/console", "console"),
        ("dev/kcore", "kcore"),
        ("dev/fd", "deep"),
        ("etc/hosts", "hosts"),
        ("etc/resolv.conf", "new"),
    ];

    for (name, target) in links {
        std::os::unix::fs::symlink(witness.path().join(target), host.layer().join(name)).expect("a link");
    }

    for user_namespace in BOTH {
        let script = "echo x > /dev/null; test -c /dev/null && test -c /dev/ptmx && echo fine";
        let launch = Launch { user_namespace, ..host.launch(user_namespace as u64 + 1, script) };
        assert_eq!(host.run(launch).await.0, "fine\n", "{user_namespace:?}");
        witness.is_unharmed();
    }

    // Folders below a link are made where it leads inside, and that is nowhere.
    std::os::unix::fs::symlink(witness.path().join("deep"), host.layer().join("srv")).expect("a link");
    let mut launch = host.launch(9, "true");
    launch.image =
        oci_spec::image::ConfigBuilder::default().working_dir("/srv/made").build().expect("config");
    host.runtime.start(launch).await.expect_err("a folder was made on the host");
    witness.is_unharmed();
    host.close().await;
}
