//! Restore drills, and `restore --from` a directory. `examples/shop.rs` restores real databases from S3.

use crate::harness::{HTTP, Node, get, on_own_network, text, wait_for};
use crate::image;
use crate::outputs::Expected;
use crate::stage::SOON;
use serde_json::Value;
use std::fs;
use std::path::{Path, PathBuf};

const ADDRESSES: [&str; 6] = ["--listen", "127.0.0.1:7400", "--hop", "127.0.0.1:7401", "--http", HTTP];

/// A one-node cluster that backs up to `store`. App `notes` serves its volume, and `cache` is opted out.
struct Original {
    node: Node,
    store: String,
    key_file: String,
    directory: tempfile::TempDir,
}

impl Original {
    fn start() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let path = |name: &str| directory.path().join(name).to_str().unwrap().to_owned();
        let (store, key_file) = (path("store"), path("key"));
        let init = ["init", "--name", "old", "--recovery-key-file", &key_file];
        let node = Node::start_as(&[&init[..], &ADDRESSES].concat());

        let in_drill = |script: &str| format!("#!/bin/sh\n[ -n \"$NODECTL_DRILL\" ] || exit 0\n{script}\n");
        let scripts = [
            ("uptests/note", in_drill("wget -qO- http://$1:$2/note")),
            ("uptests/offline", in_drill("! busybox grep eth0 /proc/net/dev")),
        ];
        let serve = "echo \"drill=$NODECTL_DRILL\" >/data/index.html; exec httpd -f -p 8080 -h /data";
        let archive =
            image::busybox_with_scripts(directory.path(), "notes:1", &["sh", "-c", serve], &scripts);
        node.ok(&["image", "load", archive.to_str().unwrap()]);

        for (app, backup) in [("notes", "{ retention = '7d' }"), ("cache", "false")] {
            let manifest = format!(
                "app = '{app}'\nimage = 'notes:1'\n[process.web]\nport = 8080\nhealth = '/'\n\
                 uptests = '/uptests'\nvolumes = [{{ name = 'data', path = '/data', backup = {backup} }}]\n"
            );
            fs::write(path("nodectl.toml"), manifest).unwrap();
            node.ok(&["deploy", "-f", &path("nodectl.toml")]);
        }

        node.ok(&["backups", "set", "--store", &store]);
        node.ok(&["backups", "run"]);
        Self { node, store, key_file, directory }
    }

    fn back_up_note(&self, note: &str) {
        self.node.ok(&["exec", "notes", "--", "sh", "-c", &format!("echo {note} >/data/note")]);
        self.node.ok(&["backups", "run", "notes"]);
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// Runs `restore --no-run`, and returns whether it succeeded and all that it printed.
    fn restore(&self, store: &str, key_file: &str, into: &Path) -> (bool, String) {
        let restore = [
            "cluster",
            "restore",
            "--from",
            store,
            "--recovery-key-file",
            key_file,
            "--no-run",
            "--data-dir",
        ];
        let output = self.node.run(&[&restore[..], &[into.to_str().unwrap()], &ADDRESSES].concat());
        (output.status.success(), text(&output.stdout) + &text(&output.stderr))
    }
}

fn page(path: &str) -> Result<String, String> {
    let response = get("notes.localhost", path).map_err(|error| error.to_string())?;
    if response.status == 200 { Ok(response.body_text()) } else { Err(response.body_text()) }
}

fn wait_for_text(node: &Node, words: &[&str], expected: &str) {
    Expected::Output(expected).wait(SOON, || node.run(words));
}

#[test]
fn drill_runs_offline_on_a_copy_and_alerts_until_the_backup_has_the_data() {
    on_own_network(|| {
        let original = Original::start();
        let node = &original.node;

        let failed = node.run(&["backups", "drill", "notes", "-o", "json"]);
        assert_eq!(failed.status.code(), Some(1), "{failed:?}");
        let report: Value = serde_json::from_slice(&failed.stdout).unwrap();
        assert_eq!(report["drills"][0]["message"], "uptest note exited with status 1", "{report}");
        wait_for_text(node, &["alert", "ls"], "drill-failed");

        original.back_up_note("first");
        let report = node.json(&["backups", "drill", "notes"]);
        assert_eq!(report["drills"][0]["uptests"], 2, "{report}");
        assert_eq!(node.json(&["backups", "drill", "notes", "--last"])["drills"], report["drills"]);

        assert_eq!(page("/").unwrap(), "drill=\n", "the drill wrote to the live volume");
        wait_for("the scratch volumes to be deleted", SOON, || {
            if node.data.join("volumes/.scratch").exists() { Err("they exist".into()) } else { Ok(()) }
        });

        let losses = node.json(&["cluster", "simulate", "--lose", "old"])["volumes"].clone();
        assert_eq!(
            (&losses[0]["volume"], &losses[0]["backup_age_ms"]),
            (&"cache/data.1".into(), &Value::Null)
        );
        assert!(losses[1]["backup_age_ms"].is_u64() && losses[1]["recovery_ms"].is_u64(), "{losses}");
        assert_eq!(losses[1]["drill_failed"], false, "{losses}");
    });
}

#[test]
fn restore_from_a_store_uses_the_newest_backups_and_takes_the_store_over() {
    on_own_network(|| {
        let mut original = Original::start();
        original.back_up_note("newer-than-the-state");
        assert!(original.node.interrupt().success());
        let mut restored = Node::stopped();

        let (other_key, empty) = (original.path("other-key"), original.path("empty"));
        fs::write(&other_key, nodectl_proto::backup::RecoveryKey::generate().to_text()).unwrap();
        fs::create_dir(&empty).unwrap();
        for (store, key_file, reason) in [
            (original.store.as_str(), other_key.to_str().unwrap(), "wrong recovery key"),
            (empty.to_str().unwrap(), original.key_file.as_str(), "holds no backup"),
        ] {
            let (succeeded, output) = original.restore(store, key_file, &restored.data);
            assert!(!succeeded && output.contains(reason), "{output}");
            assert!(!restored.data.exists(), "{reason}: nothing is created");
        }

        let (succeeded, output) = original.restore(&original.store, &original.key_file, &restored.data);
        assert!(succeeded && output.contains("volume cache/data.1 has no usable backup"), "{output}");

        // As if it had been interrupted just before its last step.
        fs::remove_file(restored.data.join("node.toml")).unwrap();
        fs::create_dir(restored.data.join("restore")).unwrap();
        let early = original.node.run(&["node", "run", "--data-dir", restored.data.to_str().unwrap()]);
        assert!(text(&early.stderr).contains("unfinished restore"), "{early:?}");
        let (succeeded, output) = original.restore(&original.store, &original.key_file, &restored.data);
        assert!(succeeded && output.contains("continuing"), "{output}");

        restored.start_by(&["node", "run"]);
        assert_eq!(wait_for("the note", SOON, || page("/note")), "newer-than-the-state\n");
        wait_for_text(&restored, &["status", "cache"], "is missing from its node's disk");
        restored.ok(&["backups", "run", "notes"]);
        assert!(restored.interrupt().success());

        original.node.start_by(&["node", "run"]);
        let refused = original.node.run(&["backups", "run", "notes"]);
        assert!(!refused.status.success(), "the old cluster wrote to the store: {refused:?}");
        original.node.ok(&["backups", "set", "--take-over"]);
        original.node.ok(&["backups", "run", "notes"]);
    });
}
