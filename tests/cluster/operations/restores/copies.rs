//! Copies of volumes: what they keep, what they report, whose data they hold, and their cleanup.

use crate::operations::lab::{Host, assert_contains, wait_for_text, with_lab};
use serde_json::json;
use std::fs::File;
use std::os::unix::fs::{FileExt, MetadataExt};

const VOLUME: &str = "volumes = ['data:/data']";

fn wait_for_staged_files(host: &Host, count: usize) {
    let script =
        format!("echo \"[$(find {}/volumes/.staged -name private | wc -l)]\"", host.data().display());
    wait_for_text(&format!("[{count}]"), || host.shell(&script));
}

#[test]
fn holes_attributes_links_and_owners_survive_every_kind_of_copy() {
    with_lab(|lab| {
        let server = lab.init("");
        server.deploy("db", VOLUME);
        let disk = server.data().join("volumes/default/db/data.1/data/disk");
        File::create(&disk).unwrap().write_all_at(b"end", 64 << 20).unwrap();
        std::os::unix::fs::chown(&disk, Some(1000), Some(1001)).unwrap();
        std::fs::hard_link(&disk, disk.with_file_name("link")).unwrap();
        rustix::fs::setxattr(&disk, "user.note", b"a\nb", rustix::fs::XattrFlags::empty()).unwrap();

        assert!(!server.ok("volume export db/data live.tar 2>&1").contains("warning"));
        server.shell(&format!("mkdir out; tar -C out -xf live.tar; cmp out/disk {}", disk.display()));
        server.ok("app stop db");
        server.ok("volume import db/data live.tar --force");
        let worker = lab.join(2, &server, "--worker");
        server.ok("volume move db/data m2");
        let backup = server.json("backups export all");
        assert_eq!((&backup["warnings"], &backup["volumes"][0]["consistent"]), (&json!([]), &json!(true)));
        drop((server, worker));

        let mut restored = lab.boot(3);
        restored.start("cluster restore all --recovery-key-file key");
        let disk = restored.data().join("volumes/default/db/data.1/data/disk");
        wait_for_text("true", || disk.exists().to_string());
        restored.shell(&format!("cmp out/disk {}", disk.display()));
        let metadata = disk.metadata().unwrap();
        assert_eq!((metadata.uid(), metadata.gid(), metadata.nlink()), (1000, 1001, 2));
        assert!(metadata.blocks() * 512 < 8 << 20);
        let mut note = [0; 3];
        rustix::fs::getxattr(&disk, "user.note", &mut note[..]).unwrap();
        assert_eq!(&note, b"a\nb");
    });
}

#[test]
fn backup_lacks_a_missing_volume_only_on_request_and_restore_does_not_empty_it() {
    with_lab(|lab| {
        let server = lab.init("");
        server.deploy("live", VOLUME);
        server.deploy("lost", VOLUME);
        server.ok("app stop lost");
        server.shell("rm -r d1/volumes/default/lost");

        assert_contains(&server.fails("backups export all"), "--skip-missing");
        assert!(!lab.path("all").exists());
        let backup = server.json("backups export all --skip-missing");
        assert_eq!(backup["missing"], json!(["lost/data.1"]));
        let warnings = server.ok("backups export - --skip-missing 2>&1 >/dev/null");
        assert_contains(&warnings, "lacks volume lost/data.1");
        drop(server);

        let mut restored = lab.boot(2);
        assert_contains(
            &restored.start("cluster restore all --recovery-key-file key"),
            "lacks volume lost/data.1",
        );
        restored.wait_for("cluster show", "volume-stranded");
        assert_eq!(restored.json("backups export again --skip-missing")["missing"], json!(["lost/data.1"]));
    });
}

#[test]
fn adopt_takes_only_the_selected_tenants_volume() {
    with_lab(|lab| {
        let server = lab.init("");
        server.deploy("db", VOLUME);
        server.ok("tenant add team");
        for command in ["image load image.tar", "deploy -f app.toml", "app stop db"] {
            server.ok(&format!("--tenant team {command}"));
        }
        server.shell("mkdir old; cp -a d1/volumes old; touch old/volumes/team/db/data.1/data/own");

        let adopt = "--tenant team volume adopt db/data.1 --force --from";
        assert_contains(
            &server.fails(&format!("{adopt} old/volumes/default/db/data.1")),
            "of tenant default",
        );
        server.ok(&format!("{adopt} old"));

        assert_contains(&server.ok("--tenant team volume export db/data.1 - | tar t"), "own");
    });
}

#[test]
fn rejected_and_interrupted_copies_are_deleted() {
    with_lab(|lab| {
        let server = lab.init("");
        server.deploy("db", VOLUME);
        server.ok("app stop db");
        server.shell("head -c 1M /dev/urandom >private; tar -cf in.tar private");
        let import_until = |file: &str| {
            server.shell(&format!(
                "exec >import.log 2>&1
                 {{ cat in.tar; until [ -e {file} ]; do sleep .1; done; }} |
                 \"$NODECTL\" volume import db/data - --force &"
            ));
            wait_for_staged_files(&server, 1);
        };

        import_until("started");
        server.ok("app start db; touch started");
        wait_for_text("error", || server.shell("cat import.log"));
        assert_eq!(server.shell("find d1/volumes -name private"), "");

        server.ok("app stop db");
        import_until("never");
        drop(server);
        let mut server = lab.boot(1);
        server.start("node run");
        wait_for_staged_files(&server, 0);
    });
}
