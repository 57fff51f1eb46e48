//! Data outside volumes: the warnings, the trash, and a new volume that starts with it.

use crate::harness::{Node, on_own_network, text, wait_for};
use crate::image;
use crate::stage::SOON;
use std::process::Command;

const WRITE: &str = r"mkdir -p /shop/uploads /shop/cache; echo photo >/shop/uploads/a; chown 7:8 /shop/uploads/a
                      echo page >/shop/cache/a; printf 'SQLite format 3\0' >/orders.db";

fn output_of(node: &Node, args: &[&str]) -> String {
    let output = node.run(args);
    let all = text(&output.stderr) + &text(&output.stdout);
    assert!(output.status.success(), "{all}");
    all
}

fn shell(node: &Node, script: &str) -> String {
    node.ok(&["exec", "shop/work.1", "--", "sh", "-ec", script])
}

fn wait_for_status(node: &Node, is_expected: impl Fn(&str) -> bool) -> String {
    wait_for("the status", SOON, || {
        let status = node.json(&["status", "shop"])["apps"][0]["warnings"].to_string();
        if is_expected(&status) { Ok(status) } else { Err(status) }
    })
}

#[test]
fn files_outside_a_volume_are_named_kept_in_the_trash_and_moved_to_a_new_volume() {
    on_own_network(|| {
        let dir = tempfile::tempdir().expect("a directory");
        let path = |name: &str| dir.path().join(name).to_str().expect("UTF-8").to_owned();
        let command = ["sh", "-c", "trap exit TERM; echo generated >/config; sleep 9999 & wait"];
        let archive = image::busybox(dir.path(), "shop:1", &command);
        std::fs::write(path("nodectl.toml"), "app = 'shop'\nimage = 'shop:1'\n[process.work]\n")
            .expect("written");
        let node = Node::start();
        node.ok(&["image", "load", archive.to_str().expect("UTF-8")]);
        node.ok(&["deploy", "-f", &path("nodectl.toml")]);
        assert_eq!(wait_for_status(&node, |_| true), "null");

        shell(&node, WRITE);
        let status = wait_for_status(&node, |_| true);
        assert!(status.contains("shop/work.1 has /orders.db and /shop/uploads outside a volume"), "{status}");
        for advice in ["move that data to /data,", "uploads:/shop/uploads", "data:/data"] {
            assert!(status.contains(advice), "{status}");
        }

        let output = output_of(&node, &["config", "set", "A=1", "-a", "shop"]);
        assert!(output.contains("`nodectl volume export shop/files@work.1 files.tar`"), "{output}");
        wait_for_status(&node, |status| status.contains("an earlier work.1 had /orders.db"));
        node.ok(&["volume", "export", "shop/files@work.1", &path("files.tar")]);
        let exported =
            Command::new("tar").args(["-xOf", &path("files.tar"), "--wildcards", "*uploads/a"]).output();
        assert_eq!(text(&exported.expect("tar runs").stdout), "photo\n");

        shell(&node, &WRITE.replace("photo", "later"));
        let settings = ["work.volumes=uploads:/shop/uploads", "work.disposable=/orders.db"];
        let output = output_of(&node, &[&["app", "set", "-a", "shop"][..], &settings].concat());
        assert!(output.contains("starts with the files that work.1 has in /shop/uploads"), "{output}");
        assert!(!output.contains("outside a volume"), "{output}");
        assert_eq!(shell(&node, "cat /shop/uploads/a; stat -c %u:%g /shop/uploads/a"), "later\n7:8\n");

        shell(&node, "mkdir /media; echo film >/media/a");
        let output = output_of(&node, &["app", "rm", "shop", "--yes"]);
        assert!(output.contains("has /media outside a volume. It goes to the trash"), "{output}");
        let manifest = "app = 'shop'\nimage = 'shop:1'\n[process.work]\nvolumes = ['media:/media']\n";
        std::fs::write(path("nodectl.toml"), manifest).expect("written");
        node.ok(&["deploy", "-f", &path("nodectl.toml"), "--yes"]);
        assert_eq!(shell(&node, "ls /media"), "");
        node.ok(&["volume", "export", "shop/files@work.1", &path("last.tar")]);
        let exported =
            Command::new("tar").args(["-xOf", &path("last.tar"), "--wildcards", "*media/a"]).output();
        assert_eq!(text(&exported.expect("tar runs").stdout), "film\n");

        node.ok(&["volume", "rm", "shop/files@work", "--purge"]);
        wait_for("the layers to be deleted", SOON, || {
            let count = std::fs::read_dir(node.data.join("trash")).expect("a trash").count();
            if count == 0 { Ok(()) } else { Err(format!("{count} are left")) }
        });
    });
}
