//! A volume has one writer, and its instance is not stopped or moved to where it cannot start.

use crate::harness::{text, wait_for};
use crate::image;
use crate::stage::{SOON, with_nodes};

/// Leaves /data/overlap behind if it starts while another instance has the volume.
const LOCKS: &str = "mkdir /data/lock || touch /data/overlap; trap 'sleep 1; rm -r /data/lock; exit' TERM; \
                     sleep 1000 & wait";

#[test]
fn volumes_follow_a_rename_and_move_only_together_to_a_usable_node() {
    with_nodes(2, |stage| {
        let dir = tempfile::tempdir().expect("a directory");
        let ok = |words: &[&str]| stage.ok_at("node-1", words);
        let archive = image::busybox(dir.path(), "db:1", &["sh", "-c", LOCKS]);
        ok(&["image", "load", archive.to_str().expect("UTF-8")]);
        let files = || {
            wait_for("pg to have its volume", SOON, || {
                let output = stage.at("node-1", &["exec", "db/pg.1", "--", "ls", "/data"]);
                Some(text(&output.stdout)).filter(|files| files.contains("lock")).ok_or(text(&output.stderr))
            })
        };

        ok(&["node", "cordon", "node-2"]);
        for process in ["postgres", "pg"] {
            let path = dir.path().join("nodectl.toml");
            let volumes = r#"volumes = ["data:/data", "wal:/wal"]"#;
            let manifest = format!("app = \"db\"\nimage = \"db:1\"\n[process.{process}]\n{volumes}\n");
            std::fs::write(&path, manifest).expect("written");
            ok(&["deploy", "-f", path.to_str().expect("UTF-8")]);
        }
        assert_eq!(files().trim(), "lock");

        ok(&["node", "drain", "node-1"]);
        ok(&["restart", "db"]);
        wait_for("a restart beside the volumes", SOON, || {
            let events = ok(&["events", "db"]);
            (events.matches("v2 placed on node-1").count() == 2).then_some(()).ok_or(events)
        });
        assert_eq!(files().trim(), "lock");
        let reason = ok(&["why", "db"]);
        assert!(reason.contains("stays there") && reason.contains("volume move"), "{reason}");

        ok(&["app", "stop", "db"]);
        ok(&["node", "uncordon", "node-1"]);
        let refused = stage.at("node-1", &["volume", "move", "db/data.1", "node-2"]);
        assert!(
            !refused.status.success() && text(&refused.stderr).contains("node-2 is cordoned"),
            "{refused:?}"
        );

        ok(&["node", "uncordon", "node-2"]);
        ok(&["volume", "move", "db/data.1", "node-2"]);
        let listed = ok(&["volume", "ls"]);
        assert_eq!(listed.matches("node-2").count(), 2, "{listed}");
        ok(&["app", "start", "db"]);
        assert_eq!(files().trim(), "lock");
    });
}
