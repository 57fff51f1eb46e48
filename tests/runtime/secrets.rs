//! Files with secrets in real containers.

use super::support::{Host, cannot_run};
use nodectl_runtime::{Exit, Launch, Mount, MountSource, MountedFile, UserNamespace};
use std::path::Path;

const PLANTED: &str = "planted-hunter2";

fn with_files(host: &Host, instance: u64, script: &str) -> Launch {
    let file = |name: &str, content: &[u8]| MountedFile {
        name: name.into(),
        content: content.to_vec().into(),
        mode: Some(0o400),
        user: None,
    };
    let files = vec![file("db", PLANTED.as_bytes()), file("a.key", &[b'x'; 60_000])];
    let mounts =
        vec![Mount { path: "/run/secrets".into(), read_only: true, source: MountSource::Files { files } }];
    let env = vec![("PASSWORD".to_owned(), PLANTED.to_owned())];
    Launch { mounts, env: env.into(), ..host.launch(instance, script) }
}

fn as_app(launch: Launch) -> Launch {
    let image = oci_spec::image::ConfigBuilder::default().user("app").build().expect("config");
    Launch { image, ..launch }
}

fn holds(dir: &Path, wanted: &[u8]) -> bool {
    let Ok(entries) = std::fs::read_dir(dir) else { return false };
    entries.flatten().any(|entry| match entry.file_type() {
        Ok(kind) if kind.is_dir() => holds(&entry.path(), wanted),
        Ok(kind) if kind.is_file() => std::fs::read(entry.path())
            .is_ok_and(|bytes| bytes.windows(wanted.len()).any(|part| part == wanted)),
        _ => false,
    })
}

#[tokio::test]
async fn secret_files_are_read_only_and_private_to_the_container_user() {
    if cannot_run() {
        return;
    }

    let host = Host::new().await;
    let script = "cat /run/secrets/db; echo; wc -c < /run/secrets/a.key; stat -c %a:%u:%g /run/secrets/db; \
                  for f in db new; do echo x > /run/secrets/$f || echo refused; done; \
                  rm /run/secrets/db || echo refused; echo $PASSWORD";
    let expected =
        |user: &str| format!("{PLANTED}\n60000\n400:{user}\nrefused\nrefused\nrefused\n{PLANTED}\n");
    let said = |log: &str| {
        log.lines().filter(|line| !line.contains(": ")).fold(String::new(), |all, line| all + line + "\n")
    };
    let (log, exit) = host.run(with_files(&host, 1, script)).await;
    assert_eq!((said(&log), exit), (expected("0:0"), Exit::Code(0)));

    let (log, exit) = host.run(as_app(with_files(&host, 2, script))).await;
    assert_eq!((said(&log), exit), (expected("1000:1000"), Exit::Code(0)));

    let mut in_hosts = as_app(with_files(&host, 3, script));
    in_hosts.user_namespace = UserNamespace::Host;
    let (log, exit) = host.run(in_hosts).await;
    assert_eq!((said(&log), exit), (expected("1000:1000"), Exit::Code(0)));
    host.close().await;
}

#[tokio::test]
async fn secrets_are_absent_from_disk_and_debug_output() {
    if cannot_run() {
        return;
    }

    let host = Host::new().await;
    let launch = with_files(&host, 1, "exec sleep 100");
    assert!(!format!("{launch:?}").contains(PLANTED));

    let container = host.start(launch).await;
    assert!(!holds(&host.config.data_dir, PLANTED.as_bytes()));
    assert!(holds(&host.config.run_dir, PLANTED.as_bytes()), "the order has the environment, in memory");

    container.remove().await.expect("removed");
    assert!(!holds(&host.config.run_dir, PLANTED.as_bytes()), "gone with it");
    host.close().await;
}
