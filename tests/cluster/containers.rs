//! Docker's and Heroku's conventions, through the command line.

use crate::harness::{Node, on_own_network, text, wait_for};
use crate::image;
use serde_json::{Value, json};
use std::fs;
use std::os::unix::fs::PermissionsExt;

const SERVE: &str = "httpd -f -p 8080 -h /www";

/// Loads a busybox web server with further image configuration.
pub fn load(node: &Node, name: &str, extra: Value) {
    let mut config = json!({"Env": ["PATH=/bin"], "Cmd": ["sh", "-c", SERVE], "StopSignal": "SIGKILL"});
    config.as_object_mut().unwrap().extend(extra.as_object().unwrap().clone());
    let archive = image::busybox_with_config(node.data.parent().unwrap(), name, &config);
    node.ok(&["image", "load", archive.to_str().unwrap()]);
}

pub fn deploy(node: &Node, manifest: &str) -> Result<String, String> {
    run(node, &["deploy", "-f", &write(node, "nodectl.toml", manifest)])
}

pub fn set_secret(node: &Node, name: &str) {
    let value = fs::File::open(write(node, "secret", "hunter2")).unwrap();
    let output = node.command(&["secret", "set", name]).stdin(value).output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

fn write(node: &Node, name: &str, content: &str) -> String {
    let path = node.data.with_file_name(name);
    fs::write(&path, content).unwrap();
    path.to_str().unwrap().to_owned()
}

/// Both output streams, by whether the command succeeded.
fn run(node: &Node, args: &[&str]) -> Result<String, String> {
    let output = node.run(args);
    let both = text(&output.stdout) + &text(&output.stderr);
    if output.status.success() { Ok(both) } else { Err(both) }
}

fn shell(node: &Node, script: &str) -> String {
    node.ok(&["exec", "-a", "shop/web", "sh", "-c", script])
}

fn web(keys: &str) -> String {
    format!("app = 'shop'\nimage = 'shop:1'\n[process.web]\n{keys}")
}

#[track_caller]
fn assert_contains(output: &str, part: &str) {
    assert!(output.contains(part), "no {part:?} in:\n{output}");
}

#[test]
fn process_keys_override_the_image() {
    on_own_network(|| {
        let node = Node::start();
        load(&node, "shop:1", json!({"Entrypoint": ["/missing"]}));
        set_secret(&node, "key");
        let keys = format!(
            "entrypoint = []
            command = '{SERVE}'
            user = 'app'
            working_dir = '/srv/app'
            shm_size = '128m'
            env = {{ WORKERS = 4 }}
            secrets = ['key', {{ name = 'key', path = '/run/secrets/own', user = '7:app', mode = '0440' }}]
            health = {{ command = 'cat /bin/busybox >/dev/stderr && cat /bin/busybox', timeout = '20s' }}
            [env]
            KEY = {{ secret = 'key' }}
            [deploy]
            release_command = 'echo migrated'"
        );
        deploy(&node, &web(&keys)).unwrap();
        assert_eq!(
            shell(&node, "cat /dev/stdin && echo $(id -u) $PWD $WORKERS >/dev/stdout"),
            "1000 /srv/app 4\n"
        );
        assert_contains(&shell(&node, "busybox df -k /dev/shm"), "131072");
        assert_eq!(shell(&node, "busybox stat -c %a:%u:%g /run/secrets/*"), "400:1000:1000\n440:7:1000\n");
        assert_eq!(shell(&node, "echo >>/etc/hosts || echo denied"), "denied\n");
        assert_contains(&run(&node, &["config", "get", "KEY", "-a", "shop"]).unwrap_err(), "is a secret");
        node.ok(&["exec", "-u", "0", "shop", "sh", "-c", "echo 127.0.0.1 me >>/etc/hosts"]);

        deploy(&node, &web(&format!("entrypoint = '{SERVE}'\nsecrets = ['key']"))).unwrap();
        assert_eq!(shell(&node, "busybox su app -c 'cat /run/secrets/key'"), "hunter2");
    });
}

#[test]
fn an_init_reaps_orphans_forwards_signals_and_reports_the_exit_status() {
    on_own_network(|| {
        let node = Node::start();
        load(&node, "shop:1", json!({}));
        deploy(&node, &web(&format!("init = true\ncommand = '{SERVE}'"))).unwrap();
        assert_eq!(
            shell(&node, "cat /proc/1/comm; cat /proc/1/environ || echo denied"),
            "nodectl-init\ndenied\n"
        );
        let orphan = shell(&node, "sleep 0.1 >/dev/null 2>&1 & echo $!");
        let is_gone = format!("test ! -e /proc/{orphan}");
        wait_for("the orphan's removal", 60, || run(&node, &["exec", "shop", "sh", "-c", &is_gone]));

        // As PID 1, httpd would ignore SIGTERM. The exec may end with the container.
        node.run(&["exec", "shop", "kill", "1"]);
        wait_for("exit status 128 + SIGTERM", 60, || {
            let status = node.json(&["status", "shop"]).to_string();
            if status.contains("status 143") { Ok(()) } else { Err(status) }
        });
    });
}

#[test]
fn a_new_image_keeps_the_apps_volume_and_environment() {
    on_own_network(|| {
        let node = Node::start();
        load(&node, "shop:1", json!({"Volumes": {"/data/": {}}}));
        load(&node, "shop:2", json!({"Env": ["PATH=/bin", "IMAGE=2"]}));
        let nodectl = |line: &str| run(&node, &line.split(' ').collect::<Vec<_>>()).unwrap();
        assert_contains(&nodectl("plan --image shop:1"), "volume anon-data at /data");
        assert!(!nodectl("deploy --image shop:1 -v data:/data -e A=1").contains("anon-data"));
        shell(&node, "echo kept >/data/file");

        let file = write(&node, ".env", "PORT=3000\r\nexport B=two words\r\n");
        node.ok(&["config", "import", &file, "-a", "shop"]);
        assert_eq!(node.ok(&["config", "get", "B", "-a", "shop"]), "two words\n");
        assert_contains(&run(&node, &["config", "get", "C", "-a", "shop"]).unwrap_err(), "C is not set");

        nodectl("deploy --image shop:2 --name shop -e C=3");
        assert_eq!(shell(&node, "echo $IMAGE $A $B $C $(cat /data/file)"), "2 1 two words 3 kept\n");
        assert_contains(&run(&node, &["scale", "web=2", "-a", "shop"]).unwrap_err(), "shared = true");
        node.ok(&[
            "app",
            "set",
            "-a",
            "shop",
            "web.volumes=[{ name = 'data', path = '/data', shared = true }]",
        ]);
        assert_contains(&nodectl("scale web=2 -a shop"), "depend on the one machine");
        wait_for("web.2 to have the file", 60, || run(&node, &["exec", "shop/web.2", "cat", "/data/file"]));
        assert_contains(&nodectl("ps -a shop"), "web.1");
        assert_contains(&nodectl("volume ls -a shop"), "data.1");
        assert_contains(&nodectl("volume show data.1 -a shop"), "/data");
        nodectl("app rm -a shop");
    });
}

#[test]
fn files_in_the_images_volume_outlast_a_variable_and_a_deploy() {
    on_own_network(|| {
        let node = Node::start();
        load(&node, "shop:1", json!({"Volumes": {"/www": {}}, "WorkingDir": "/www"}));
        assert_contains(&deploy(&node, &web("")).unwrap_err(), "would hide the code");

        load(&node, "shop:1", json!({"Volumes": {"/srv/pages": {}, "/tmp": {}}, "WorkingDir": "/srv/pages"}));
        deploy(&node, &web("")).unwrap();
        shell(&node, "echo welcome >/srv/pages/home; touch /tmp/scratch");
        node.ok(&["config", "set", "TITLE=Notes", "-a", "shop"]);
        deploy(&node, &web("memory = '64MB'")).unwrap();
        assert_eq!(shell(&node, "cat /srv/pages/home; ls /tmp"), "welcome\n");
    });
}

#[test]
fn probes_follow_the_route_the_manifest_and_the_image() {
    on_own_network(|| {
        let node = Node::start();
        let record = "printf '#!/bin/sh\\nenv >>/tmp/seen; echo; echo\\n' >/www/cgi-bin/who";
        let config = json!({
            "Cmd": ["sh", "-c", format!("{record}; exec {SERVE}")],
            "Healthcheck": {"Test": ["CMD-SHELL", "echo image check >>/tmp/seen"]},
        });
        load(&node, "shop:1", config);

        for (keys, expected) in [
            ("health = '/cgi-bin/who'\n[[route]]\nhost = 'a.example'", "HTTP_HOST=a.example"),
            ("port = 81\nhealth = { http = '/cgi-bin/who', port = 8080, host = 'b' }", "HTTP_HOST=b"),
            ("health = { http = '/cgi-bin/who', headers = { User-Agent = 'c' } }", "HTTP_USER_AGENT=c"),
            ("health = 'image'", "image check"),
        ] {
            deploy(&node, &web(keys)).unwrap();
            assert_contains(&shell(&node, "cat /tmp/seen"), expected);
        }

        let failure = deploy(&node, &web("port = 81\nhealth = { grace = '0s' }")).unwrap_err();
        assert_contains(&failure, "HEALTHCHECK is ignored");
        assert_contains(&failure, "raise health.grace");
    });
}

#[test]
fn host_paths_need_the_nodes_permission() {
    on_own_network(|| {
        let node = Node::start();
        load(&node, "shop:1", json!({}));
        let media = node.data.with_file_name("media");
        fs::create_dir(&media).unwrap();
        let file = write(&node, "shop.conf", "setting\n");
        let manifest = web(&format!("volumes = ['{}:/media', '{file}:/etc/shop.conf:ro']", media.display()));
        assert_contains(&deploy(&node, &manifest).unwrap_err(), "allowed-host-paths");

        fs::write(node.data.join("allowed-host-paths"), format!("{}\n{file}:ro\n", media.display())).unwrap();
        deploy(&node, &manifest).unwrap();
        assert_eq!(
            shell(&node, "cat /etc/shop.conf >/media/copy; echo >/etc/shop.conf || echo denied"),
            "denied\n"
        );
        assert_eq!(fs::read_to_string(media.join("copy")).unwrap(), "setting\n");
    });
}

#[test]
fn imported_compose_services_find_each_other_by_name() {
    on_own_network(|| {
        let node = Node::start();
        load(&node, "shop:1", json!({}));
        load(&node, "redis:7", json!({"Cmd": ["httpd", "-f", "-p", "6379", "-h", "/www"]}));

        let compose = "services:
          shop: { image: 'shop:1', ports: ['80:8080'], depends_on: [cache, api] }
          api: { image: 'shop:1', command: httpd -f -h /www, expose: [80] }
          cache: { image: 'redis:7', volumes: ['data:/data'] }";
        let import = ["project", "convert", &write(&node, "compose.yaml", compose)];
        for manifest in node.json(&import)["manifests"].as_array().unwrap() {
            node.ok(&["deploy", "-f", manifest["path"].as_str().unwrap()]);
        }

        assert_eq!(
            shell(&node, "wget -qO- http://cache:6379/ http://api/"),
            "hello from busybox\n".repeat(2)
        );
        assert_contains(&run(&node, &import).unwrap_err(), "--force");
    });
}

#[test]
fn converted_manifests_have_no_password_and_the_printed_commands_deliver_it() {
    on_own_network(|| {
        let node = Node::start();
        load(&node, "shop:1", json!({}));
        write(&node, ".env", "DB_PASSWORD=hunter2hunter2\n");
        let compose = "services:
          shop:
            image: shop:1
            ports: ['80:8080']
            command: [httpd, -f, -p, '8080', -h, /www, -r, '${DB_PASSWORD}']
            environment: { MODE: plain, DSN: 'postgres://app:${DB_PASSWORD}@db/app' }";

        let output = node.ok(&["project", "convert", &write(&node, "compose.yaml", compose)]);
        let manifest = fs::read_to_string(node.data.with_file_name("shop.nodectl.toml")).unwrap();
        assert_contains(&manifest, "MODE = \"plain\"");
        assert!(!manifest.contains("hunter2") && !output.contains("hunter2"), "{manifest}{output}");

        for line in output.lines().filter_map(|line| line.strip_prefix("  ")) {
            let words: Vec<&str> = line.split(' ').collect();
            match words[..] {
                ["rm", "-r", directory] => {
                    assert_eq!(fs::metadata(directory).unwrap().permissions().mode() & 0o777, 0o700);
                    fs::remove_dir_all(directory).unwrap();
                }
                ["nodectl", ref args @ .., "<", file] => {
                    let stored = node.command(args).stdin(fs::File::open(file).unwrap()).output().unwrap();
                    assert!(stored.status.success(), "{stored:?}");
                }
                _ => drop(node.ok(&words[1..])),
            }
        }

        assert_eq!(shell(&node, "echo $DSN"), "postgres://app:hunter2hunter2@db/app\n");
        assert_contains(&shell(&node, "cat /proc/[0-9]*/cmdline"), "-r\0hunter2hunter2\0");
    });
}
