//! Volumes and memory file systems in real containers.

use super::support::{Host, cannot_run, kill_9, until, within};
use nodectl_model::app::volume::{VolumeKey, VolumeRecord};
use nodectl_model::ids::{AppKey, AppName, NodeId, ProcessName, TenantName};
use nodectl_model::time::Timestamp;
use nodectl_runtime::volumes::Volumes;
use nodectl_runtime::{Exit, Launch, Mount, MountSource, Runtime, UserNamespace};
use std::fs;
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::PathBuf;

fn record(name: &str) -> VolumeRecord {
    let app = AppKey { tenant: TenantName::default_tenant(), app: AppName::new("test").expect("a name") };
    VolumeRecord {
        key: VolumeKey { app, name: name.into(), slot: 1 },
        process: ProcessName::new("web").expect("a name"),
        node: NodeId(1),
        created_at: Timestamp::from_unix_ms(1),
        modified: 1,
        former_apps: Vec::new(),
    }
}

pub fn volume(host: &Host, name: &str) -> PathBuf {
    Volumes::new(&host.config.data_dir, NodeId(1)).prepare(&record(name), 1).expect("made")
}

fn mounted(host: &Host, instance: u64, script: &str, name: &str, path: &str) -> Launch {
    let source = MountSource::Volume { folder: volume(host, name) };
    let mounts = vec![Mount { path: path.into(), read_only: false, source }];
    Launch { mounts, ..host.launch(instance, script) }
}

async fn good(host: &Host, launch: Launch) -> String {
    let (log, exit) = host.run(launch).await;
    assert_eq!(exit, Exit::Code(0), "{log}");
    log
}

#[tokio::test]
async fn volume_data_persists_across_containers_with_different_uid_ranges() {
    if cannot_run() {
        return;
    }

    let host = Host::new().await;
    let script =
        "n=$(cat /data/n 2>/dev/null || echo 0); echo $((n + 1)) > /data/n; cat /data/n; stat -c %u /data/n";

    // One that stays has the first range of ids, so the others have others.
    let stays = host.start(host.launch(9, "exec sleep 100")).await;
    for (instance, count) in [(1, "1"), (2, "2")] {
        let log = good(&host, mounted(&host, instance, script, "data", "/data")).await;
        assert_eq!(log.lines().collect::<Vec<_>>(), [count, "0"]);
    }

    let mut in_hosts = mounted(&host, 3, script, "data", "/data");
    in_hosts.user_namespace = UserNamespace::Host;
    assert_eq!(good(&host, in_hosts).await.lines().next(), Some("3"));

    let on_disk = fs::metadata(volume(&host, "data").join("data/n")).expect("written");
    assert_eq!(on_disk.uid(), 0, "stored with the ids of the container");
    stays.remove().await.expect("removed");
    host.close().await;
}

#[tokio::test]
async fn new_volume_is_seeded_from_the_image_and_owned_by_its_user() {
    if cannot_run() {
        return;
    }

    let host = Host::new().await;
    let seed = host.layer().join("srv/seed");
    fs::create_dir_all(&seed).expect("seed");
    fs::write(seed.join("file"), "from the image\n").expect("seed");

    for path in [seed.clone(), seed.join("file")] {
        std::os::unix::fs::chown(path, Some(1000), Some(33)).expect("chown");
    }

    let user = |launch: Launch| {
        let image = oci_spec::image::ConfigBuilder::default().user("app").build().expect("config");
        Launch { image, ..launch }
    };
    let script = "cat /srv/seed/file; stat -c %u:%g /srv/seed /srv/seed/file; echo mine > /srv/seed/file";
    let log = good(&host, user(mounted(&host, 1, script, "seed", "/srv/seed"))).await;
    assert_eq!(log, "from the image\n1000:33\n1000:33\n");

    // Once: later the volume is the truer one.
    let log = good(&host, user(mounted(&host, 2, "cat /srv/seed/file", "seed", "/srv/seed"))).await;
    assert_eq!(log, "mine\n");
    assert_eq!(fs::read_to_string(seed.join("file")).expect("read"), "from the image\n");

    // Where the image has nothing, whoever runs may write.
    let script = "touch /new/place/x && stat -c %u:%g /new/place";
    assert_eq!(good(&host, user(mounted(&host, 3, script, "empty", "/new/place"))).await, "1000:1000\n");
    host.close().await;
}

#[tokio::test]
async fn partially_seeded_volume_is_reseeded() {
    if cannot_run() {
        return;
    }

    let host = Host::new().await;
    let seed = host.layer().join("srv/seed");
    fs::create_dir_all(&seed).expect("seed");
    fs::write(seed.join("file"), "whole\n").expect("seed");

    let half = volume(&host, "data").join("new");
    fs::create_dir_all(half.join("rest")).expect("half");
    fs::write(half.join("file"), "ha").expect("half");

    let log = good(&host, mounted(&host, 1, "cat /srv/seed/file; ls /srv/seed", "data", "/srv/seed")).await;
    assert_eq!(log, "whole\nfile\n");
    host.close().await;
}

#[tokio::test]
async fn mounts_are_nodev_nosuid_and_optionally_read_only() {
    if cannot_run() {
        return;
    }

    let host = Host::new().await;
    let mut launch = mounted(
        &host,
        1,
        "grep -E ' /(data|kept|tmp/mem) ' /proc/self/mounts | cut -d' ' -f2,4 | cut -d, -f1-4 | sort; \
         touch /data/x 2>/dev/null || echo refused; touch /kept/x /tmp/mem/x && stat -c %a /tmp/mem",
        "data",
        "/data",
    );
    launch.mounts[0].read_only = true;
    launch.read_only_root = true;

    let kept = MountSource::Volume { folder: volume(&host, "kept") };
    launch.mounts.push(Mount { path: "/kept".into(), read_only: false, source: kept });
    let memory = MountSource::Tmpfs { size_bytes: 1 << 20, mode: 0o1777 };
    launch.mounts.push(Mount { path: "/tmp/mem".into(), read_only: false, source: memory });

    let log = good(&host, launch).await;
    for (path, how) in [("/data", "ro"), ("/kept", "rw"), ("/tmp/mem", "rw")] {
        let line = log.lines().find(|line| line.starts_with(&format!("{path} "))).unwrap_or_default();
        for option in [how, "nosuid", "nodev"] {
            assert!(line.contains(option), "{path} lacks {option}: {log}");
        }
    }

    assert!(log.contains("refused") && log.ends_with("1777\n"), "{log}");
    host.close().await;
}

#[tokio::test]
async fn tmpfs_is_size_limited_and_counts_toward_container_memory() {
    if cannot_run() {
        return;
    }

    let host = Host::new().await;
    let memory = |size_bytes| Mount {
        path: "/mem".into(),
        read_only: false,
        source: MountSource::Tmpfs { size_bytes, mode: 0o1777 },
    };

    let mut launch = host.launch(1, "dd if=/dev/zero of=/mem/x bs=1M count=4 2>&1 | tail -1; ls -s /mem");
    launch.mounts = vec![memory(1 << 20)];
    let (log, _) = host.run(launch).await;
    assert!(log.contains("1024 x"), "{log}");

    let mut launch = host.launch(2, "exec dd if=/dev/zero of=/mem/x bs=1M count=200");
    launch.mounts = vec![memory(300 << 20)];
    launch.resources.memory_bytes = Some(32 << 20);

    let (_, exit) = host.run(launch).await;
    assert!(matches!(exit, Exit::OutOfMemory { .. }), "{exit:?}");
    host.close().await;
}

#[tokio::test]
async fn image_symlinks_cannot_redirect_mounts_to_host_or_kernel_paths() {
    if cannot_run() {
        return;
    }

    let host = Host::new().await;
    let outside = host.dir.path().join("outside");
    fs::create_dir(&outside).expect("outside");
    fs::create_dir(host.layer().join("srv")).expect("srv");

    let links = [("up", "../../../../srv"), ("proc-link", "/proc"), ("dev-link", "dev/shm"), ("all", "/")];
    for (name, to) in links {
        symlink(to, host.layer().join(name)).expect("link");
    }

    symlink(&outside, host.layer().join("out")).expect("link");
    let log = good(&host, mounted(&host, 1, "echo 1 > /up/x; ls /srv", "up", "/up")).await;
    assert_eq!(log, "x\n", "it is the image's own /srv");

    for (instance, path) in (2..).zip(["/proc-link", "/dev-link", "/all", "/out"]) {
        let launch = mounted(&host, instance, "true", "evil", path);
        let refused = host.runtime.start(launch).await.expect_err(path);
        assert!(refused.to_string().contains(path), "{refused}");
    }

    assert_eq!(fs::read_dir(&outside).expect("outside").count(), 0);
    host.close().await;
}

#[tokio::test]
async fn a_second_container_cannot_mount_a_volume_even_after_a_node_restart() {
    if cannot_run() {
        return;
    }
    let host = Host::new().await;
    let launch = |instance| mounted(&host, instance, "exec sleep 100", "data", "/data");

    // Of two concurrent starts, one wins.
    let (first, second) = tokio::join!(host.runtime.start(launch(1)), host.runtime.start(launch(2)));
    let (holder, refusal) = match (first, second) {
        (Ok(holder), Err(refusal)) | (Err(refusal), Ok(holder)) => (holder, refusal.to_string()),
        other => panic!("{other:?}"),
    };
    assert!(refusal.contains(&format!("volume data.1 is still mounted by {}", holder.name())), "{refusal}");

    // A new node process knows only the run directories.
    let restarted = Runtime::open(host.config.clone()).await.expect("opened");
    let refusal = restarted.start(launch(3)).await.expect_err("the volume is in use").to_string();
    assert!(refusal.contains(holder.name()), "{refusal}");
    good(&host, mounted(&host, 4, "true", "other", "/data")).await;

    // The holder's exit frees the volume, even before it is removed.
    holder.kill().await;
    restarted.start(launch(5)).await.expect("the volume is free").remove().await.expect("removed");
    holder.remove().await.expect("removed");
    host.close().await;
}

#[tokio::test]
async fn a_volume_survives_the_death_of_its_container_and_of_its_shim() {
    if cannot_run() {
        return;
    }

    let host = Host::new().await;
    let script = "echo $$ >> /data/lives; sync; exec sleep 100";
    for instance in [1, 2] {
        let container = host.start(mounted(&host, instance, script, "data", "/data")).await;
        let lives = volume(&host, "data").join("data/lives");
        until("it has written", || {
            fs::read_to_string(&lives).is_ok_and(|text| text.lines().count() == instance as usize)
        })
        .await;
        match instance {
            1 => kill_9(container.pid()),
            _ => kill_9(super::support::shim_pid(&host, &container)),
        }
        within(container.wait()).await;
        container.remove().await.expect("removed");
    }

    let log = good(&host, mounted(&host, 3, "cat /data/lives", "data", "/data")).await;
    assert_eq!(log.lines().count(), 2);
    host.close().await;
}
