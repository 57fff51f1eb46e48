//! Projects on two nodes: short names, mounted files and shared volumes.

use super::harness::{text, wait_for};
use super::image;
use super::stage::{SOON, with_nodes};

/// Serves /www on two ports that no manifest declares.
const SERVES: &str = "trap exit TERM; httpd -p 80 -h /www; httpd -p 9000 -h /www; sleep 1000 & wait";
const SHARED: &str = r#"volumes = [{ name = "uploads", path = "/data", shared = true }]"#;

#[test]
fn projects_keep_their_own_names_files_and_volumes() {
    with_nodes(2, |stage| {
        let dir = tempfile::tempdir().expect("a directory");
        let ok = |words: &[&str]| stage.ok_at("node-1", words);
        let archive = image::busybox(dir.path(), "tools:1", &["sh", "-c", SERVES]);
        ok(&["image", "load", archive.to_str().expect("UTF-8")]);

        let deploy = |project: &str, service: &str, page: &str, keys: &str| {
            let manifest = format!(
                "app = '{project}-{service}'\nimage = 'tools:1'\n\
                 project = {{ name = '{project}', names = ['{service}'] }}\n\
                 [process.main]\nfiles = ['./page:/www/index.html:ro']\n{keys}\n"
            );
            let path = dir.path().join("nodectl.toml");
            std::fs::write(dir.path().join("page"), page).expect("written");
            std::fs::write(&path, manifest).expect("written");
            ok(&["deploy", "-f", path.to_str().expect("UTF-8")]);
        };
        let prints = |app: &str, script: &str, expected: &str| {
            wait_for(&format!("{script} to print {expected}"), SOON, || {
                let output = stage.at("node-1", &["exec", "-a", app, "--", "sh", "-c", script]);
                (text(&output.stdout).trim() == expected).then_some(()).ok_or(format!("{output:?}"))
            });
        };

        ok(&["node", "cordon", "node-1"]);
        deploy("shop", "db", "shop v1", SHARED);
        deploy("blog", "db", "blog", SHARED);
        ok(&["node", "uncordon", "node-1"]);
        deploy("shop", "worker", "", SHARED);
        ok(&["node", "cordon", "node-2"]);
        deploy("shop", "web", "", "");
        deploy("blog", "web", "", "");
        ok(&["node", "uncordon", "node-2"]);

        prints("shop-web", "wget -qO- http://db/", "shop v1");
        prints("blog-web", "wget -qO- http://db:9000/", "blog");
        prints("shop-worker", "echo >/data/photo; ls /data", "photo");
        prints("blog-db", "ls /data", "");

        deploy("shop", "db", "shop v2", SHARED);
        prints("shop-web", "wget -qO- http://db/", "shop v2");
        ok(&["rollback", "-a", "shop-db"]);
        prints("shop-web", "wget -qO- http://db/", "shop v1");
        prints("shop-db", "ls /data", "photo");
    });
}
