//! Pulls from the reference registry (Debian's docker-registry), which each test starts.

use super::harness::{Disk, Node, get, on_own_network, text, wait_for};
use super::image;
use super::stage::{SOON, with_nodes};
pub use crate::traffic::https::has_tools as has_programs;
use std::io::Write;
use std::net::{IpAddr, TcpStream, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};

const PASSWORD: &str = "correct horse: battery";

/// An archive of an image whose home page is `page`.
pub fn web_image(dir: &Path, name: &str, page: &str) -> String {
    let script = format!("echo -n {page} >/www/index.html; trap exit TERM; httpd -f -p 8080 -h /www & wait");
    image::busybox(dir, name, &["sh", "-c", &script]).display().to_string()
}

pub fn skopeo(arguments: &[&str]) -> String {
    let output = Command::new("skopeo")
        .env("NO_PROXY", "*")
        .arg("--insecure-policy")
        .args(arguments)
        .output()
        .unwrap();
    assert!(output.status.success(), "skopeo {arguments:?}: {}", text(&output.stderr));
    text(&output.stdout)
}

struct Registry {
    process: Child,
    host: String,
    dir: tempfile::TempDir,
}

impl Registry {
    /// A private one has a self-signed certificate and requires the login of `ann`.
    fn start(address: IpAddr, is_private: bool) -> Registry {
        let dir = tempfile::tempdir().unwrap();
        let write = |name: &str, content: String| std::fs::write(dir.path().join(name), content).unwrap();
        let host = format!("{address}:5000");
        let mut config = format!(
            "version: 0.1\nstorage: {{filesystem: {{rootdirectory: data}}}}\nhttp:\n  addr: {host}\n"
        );
        if is_private {
            let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
            let mut params = rcgen::CertificateParams::new([address.to_string()]).unwrap();
            params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
            write("cert.pem", params.self_signed(&key).unwrap().pem());
            write("key.pem", key.serialize_pem());
            write("users", format!("ann:{}\n", bcrypt::hash(PASSWORD, 4).unwrap()));
            config += "  tls: {certificate: cert.pem, key: key.pem}\nauth: {htpasswd: {realm: test, path: users}}\n";
        }
        write("config.yml", config);

        let process = Command::new("docker-registry")
            .args(["serve", "config.yml"])
            .current_dir(&dir)
            .stdout(std::fs::File::create(dir.path().join("access.log")).unwrap())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        let registry = Registry { process, host, dir };
        wait_for("the registry", SOON, || {
            TcpStream::connect(&registry.host).map_err(|error| error.to_string())
        });

        registry
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Pushes an image that serves `page`, and returns its digest.
    fn push(&self, name: &str, page: &str, format: &str) -> String {
        skopeo(&[
            "copy",
            "--dest-tls-verify=false",
            &format!("--format={format}"),
            &format!("--dest-creds=ann:{PASSWORD}"),
            &format!("--digestfile={}", self.path("digest").display()),
            &format!("docker-archive:{}", web_image(self.dir.path(), "source:1", page)),
            &format!("docker://{}/{name}", self.host),
        ]);

        std::fs::read_to_string(self.path("digest")).unwrap()
    }
}

impl Drop for Registry {
    fn drop(&mut self) {
        _ = self.process.kill();
        _ = self.process.wait();
    }
}

fn assert_fails(output: Output, expected: &str) {
    assert_eq!(output.status.code(), Some(1), "{expected}: {}", text(&output.stdout));
    assert!(text(&output.stderr).contains(expected), "{expected}: {}", text(&output.stderr));
}

fn wait_for_page(expected: &str) {
    wait_for(expected, SOON, || {
        let page = get("shop.localhost", "/").map_err(|error| error.to_string())?.body_text();
        if page == expected { Ok(()) } else { Err(page) }
    });
}

#[test]
fn project_update_asks_the_registry_and_any_new_image_is_backed_up_first() {
    if !has_programs(&["docker-registry", "skopeo"]) {
        return;
    }
    on_own_network(|| {
        let node = Node::start();
        let registry = Registry::start([127, 0, 0, 1].into(), false);
        crate::templates::turn_on_backups(&node);
        let template = "services:\n  web:\n    image: 127.0.0.1:5000/shop:${TAG:-latest}\n    environment: [SERVICE_URL_WEB_8080]";
        crate::templates::add(&node, &[("shop.yaml", template)]);
        let backups = || node.json(&["project", "backups", "shop"])["backups"].as_array().unwrap().len();
        let page = || get("shop-web.localhost", "/").unwrap().body_text();
        registry.push("shop:latest", "first", "oci");
        node.ok(&["deploy", "--template", "shop"]);
        node.ok(&["project", "update", "shop"]);
        assert_eq!(backups(), 0);

        registry.push("shop:latest", "second", "oci");
        node.ok(&["project", "update", "shop"]);
        assert_eq!((page().as_str(), backups()), ("second", 1));

        registry.push("shop:3", "third", "oci");
        node.ok(&["project", "set", "shop", "TAG=3"]);
        assert_eq!((page().as_str(), backups()), ("third", 2));
    });
}

#[test]
fn deploy_pulls_a_missing_image_and_follows_its_tag() {
    if !has_programs(&["docker-registry", "skopeo"]) {
        return;
    }
    on_own_network(|| {
        let (node, registry) = (Node::start(), Registry::start([127, 0, 0, 1].into(), false));
        let name = "127.0.0.1:5000/library/shop:1";
        let first = registry.push("library/shop:1", "first", "v2s2");
        node.ok(&["deploy", "--image", name]);
        wait_for_page("first");

        let second = registry.push("library/shop:1", "second", "oci");
        node.ok(&["deploy", "--image", name]);
        wait_for_page("second");
        assert!(node.ok(&["deploy", "--image", name, "--pull"]).contains("no changes"));
        assert!(node.ok(&["image", "pull", &format!("{name}@{first}")]).contains(&format!("  {first}")));
        assert_fails(
            node.run(&["deploy", "--image", &format!("{name}0")]),
            "tag 10 of library/shop was not found",
        );

        // The first mirror lacks the image. A loaded image wins over both.
        let mirrors = ["--mirror=127.0.0.1:5000/empty", "--mirror=http://127.0.0.1:5000"];
        node.ok(&["image", "registry", "set", "docker.io", mirrors[0], mirrors[1]]);
        node.ok(&["image", "load", &web_image(registry.dir.path(), "shop:1", "loaded")]);
        node.ok(&["deploy", "--image", "shop:1"]);
        wait_for_page("loaded");
        assert!(node.ok(&["image", "pull", "shop:1"]).contains(&second));

        let saved = registry.path("saved.tar").display().to_string();
        node.ok(&["image", "save", "shop:1", "-o", &saved]);
        assert!(skopeo(&["inspect", &format!("oci-archive:{saved}")]).contains(&second));
        skopeo(&[
            "copy",
            &format!("docker-archive:{saved}"),
            &format!("dir:{}", registry.path("copy").display()),
        ]);
    });
}

/// A directory with the apps `shop` and `db`, which run the same tag. Only `db` has a volume.
fn write_apps(dir: &Path, shop_keys: &str) -> String {
    for (app, keys) in [("shop", shop_keys), ("db", "volumes = ['data:/data']")] {
        let manifest =
            format!("app = '{app}'\nimage = '127.0.0.1:5000/box'\n[process.web]\nport = 8080\n{keys}");
        std::fs::write(dir.join(format!("{app}.toml")), manifest).unwrap();
    }
    dir.display().to_string()
}

fn page_of(node: &Node, app: &str) -> String {
    node.ok(&["exec", "-a", app, "--", "cat", "/www/index.html"])
}

#[test]
fn apply_and_compose_move_the_tag_of_an_app_with_a_volume_only_with_pull() {
    if !has_programs(&["docker-registry", "skopeo"]) {
        return;
    }
    on_own_network(|| {
        let node = Node::start();
        let registry = Registry::start([127, 0, 0, 1].into(), false);
        let dir = tempfile::tempdir().unwrap();
        let apps = write_apps(dir.path(), "");
        let compose = registry.path("compose.yaml").display().to_string();
        let services = "name: site\nservices:
          web: { image: 127.0.0.1:5000/box, expose: [8080] }
          db: { image: 127.0.0.1:5000/box, expose: [8080], volumes: ['rows:/data'] }";
        std::fs::write(&compose, services).unwrap();

        for (command, stateless, stateful) in
            [(&["apply", &apps][..], "shop", "db"), (&["deploy", "-f", &compose], "site-web", "site-db")]
        {
            let pages = || [page_of(&node, stateless), page_of(&node, stateful)];
            registry.push("box:latest", "first", "oci");
            node.ok(command);
            registry.push("box:latest", "second", "oci");

            // The second time, the cluster's name stands for the new image.
            for _ in 0..2 {
                let output = node.run(command);
                let warning = format!("has moved, but {stateful} keeps its image");
                assert!(output.status.success() && text(&output.stderr).contains(&warning), "{output:?}");
                assert_eq!(pages(), ["second", "first"]);
            }
            node.ok(&[command, &["--pull"]].concat());
            assert_eq!(pages(), ["second", "second"]);
        }
    });
}

#[test]
fn registry_that_is_down_fails_only_an_app_without_another_change() {
    if !has_programs(&["docker-registry", "skopeo"]) {
        return;
    }
    on_own_network(|| {
        let node = Node::start();
        let registry = Registry::start([127, 0, 0, 1].into(), false);
        let dir = tempfile::tempdir().unwrap();
        let apps = write_apps(dir.path(), "");
        let digest = registry.push("box:latest", "first", "oci");
        node.ok(&["apply", &apps]);

        registry.push("box:latest", "second", "oci");
        for command in ["config set A=1 -a shop", "app set web.memory=64MB -a shop", "restart shop"] {
            node.ok(&command.split(' ').collect::<Vec<_>>());
        }
        assert!(node.ok(&["image", "show", "127.0.0.1:5000/box"]).contains(&digest));
        drop(registry);

        assert_fails(node.run(&["deploy", "-f", &format!("{apps}/shop.toml")]), "shop has no other change");
        let db = std::fs::read_to_string(dir.path().join("db.toml")).unwrap();
        std::fs::write(dir.path().join("db.toml"), format!("{db}\nenv.B = '2'")).unwrap();
        assert_fails(node.run(&["apply", &apps]), "shop has no other change");
        assert_eq!(node.ok(&["exec", "-a", "db", "--", "sh", "-c", "echo $B"]), "2\n");

        node.ok(&["apply", &write_apps(dir.path(), "env.C = '3'")]);
        node.ok(&["deploy", "--image", &format!("127.0.0.1:5000/box@{digest}"), "--name", "shop"]);
        assert_eq!(page_of(&node, "shop"), "first");
    });
}

#[test]
fn registry_login_is_cluster_wide_and_only_one_node_pulls() {
    if !has_programs(&["docker-registry", "skopeo"]) {
        return;
    }
    with_nodes(3, |stage| {
        // The registry listens on the bridge that joins the nodes.
        let (inside, first_node) = (stage.inside(), stage.addresses()["node-1"]);
        let start = move || {
            inside.enter();
            let route = UdpSocket::bind("0.0.0.0:0").unwrap();
            route.connect((first_node, 80)).unwrap();
            let registry = Registry::start(route.local_addr().unwrap().ip(), true);
            registry.push("shop:1", "first", "oci");
            (registry.push("shop:2", "second", "oci"), registry)
        };
        let (second, registry) = std::thread::spawn(start).join().unwrap();
        let (host, name) = (&*registry.host, |tag: u8| format!("{}/shop:{tag}", registry.host));
        let login = |password: &str| {
            let (input, mut writer) = std::io::pipe().unwrap();
            writeln!(writer, "{password}").unwrap();
            drop(writer);
            let mut command = stage.person(registry.dir.path());
            command.env("NODECTL_ADDR", format!("unix://{}", stage.socket("node-1").display()));
            command.args(["image", "registry", "login", host, "-u", "ann"]).stdin(input).output().unwrap()
        };
        assert_fails(login(PASSWORD), "--ca FILE");
        stage.ok_at(
            "node-3",
            &["image", "registry", "set", host, "--ca", registry.path("cert.pem").to_str().unwrap()],
        );
        assert_fails(login("wrong"), "wrong username or password");
        assert_fails(stage.at("node-2", &["image", "pull", &name(1)]), "needs `nodectl image registry login");
        assert!(login(PASSWORD).status.success());
        let stored = Command::new("grep").args(["-rlsF", PASSWORD]).arg(&stage.data).output().unwrap();
        assert_eq!(text(&stored.stdout), "", "the password is stored in the clear");

        let manifest = registry.path("nodectl.toml");
        let deploy = |tag: u8, flag: &str| {
            let content =
                format!("app = 'shop'\nimage = '{}'\n[process.web]\nport = 8080\ncount = 3\n", name(tag));
            std::fs::write(&manifest, content).unwrap();
            stage.ok_at("node-2", &["deploy", "-f", manifest.to_str().unwrap(), flag]);
        };
        deploy(1, "--yes");
        deploy(2, "--detach");
        for node in stage.names() {
            let mark =
                stage.socket(&node).with_file_name("images/manifests").join(&second["sha256:".len()..]);
            assert!(mark.exists(), "{node} lacks the new image at the start of the rollout");
        }
        wait_for_page("second");
        let log = std::fs::read_to_string(registry.path("access.log")).unwrap();
        let downloads = log.lines().filter(|line| line.contains("/blobs/") && line.contains("nodectl/"));
        assert_eq!(downloads.count(), 3, "two configurations and one shared layer: {log}");

        stage.ok_at("node-3", &["image", "registry", "logout", host]);
        assert_fails(stage.at("node-2", &["image", "pull", &name(1)]), "denied access");
    });
}

#[test]
fn old_pulled_images_give_way_and_a_rollback_pulls_them_by_digest() {
    if !has_programs(&["docker-registry", "skopeo"]) {
        return;
    }
    on_own_network(|| {
        let disk = Disk::of_bytes(256 << 20);
        let node = Node::start_at(disk.path().join("data"));
        let registry = Registry::start([127, 0, 0, 1].into(), false);
        node.ok(&["image", "load", &web_image(registry.dir.path(), "loaded:1", "loaded")]);
        for version in 1..=7 {
            registry.push(&format!("shop:{version}"), &format!("page{version}"), "oci");
            node.ok(&["deploy", "--image", &format!("127.0.0.1:5000/shop:{version}")]);
        }

        let fill = "fallocate -l $(($(stat -f -c '%a * %S' .) - 30000000)) ballast";
        assert!(Command::new("sh").args(["-c", fill]).current_dir(disk.path()).status().unwrap().success());
        wait_for("two of the eight images to go", SOON, || {
            let count = std::fs::read_dir(disk.path().join("data/images/manifests")).unwrap().count();
            if count == 6 { Ok(()) } else { Err(count.to_string()) }
        });
        let listed = node.ok(&["image", "ls"]);
        assert_eq!(["shop:2", "shop:3", "loaded:1"].map(|name| listed.contains(name)), [false, true, true]);

        registry.push("shop:1", "moved", "oci");
        node.ok(&["rollback", "shop", "v1"]);
        wait_for_page("page1");

        drop(registry);
        assert_fails(node.run(&["rollback", "shop", "v2"]), "deleted to free disk space");
        node.ok(&["rollback", "shop", "v3"]);
        wait_for_page("page3");
    });
}

#[test]
#[ignore = "long: just test-full"]
fn soak_of_200_deploys_on_a_disk_for_20_images() {
    if !has_programs(&["docker-registry", "skopeo"]) {
        return;
    }
    on_own_network(|| {
        // Each image takes 12 MB, packed and unpacked. The node itself takes the rest.
        let disk = Disk::of_bytes(256 << 20);
        let node = Node::start_at(disk.path().join("data"));
        let registry = Registry::start([127, 0, 0, 1].into(), false);
        node.ok(&["image", "load", &web_image(registry.dir.path(), "base:1", "base")]);
        let source = tempfile::tempdir().unwrap();

        for version in 1..=200 {
            let page = format!("page{version}");
            let script = format!("echo -n {page} >/www/index.html; exec httpd -f -p 8080 -h /www");
            if version % 2 == 0 {
                let dockerfile = format!(
                    "FROM base:1\nRUN busybox head -c 6000000 /dev/urandom >/{page}\nSTOPSIGNAL SIGKILL\nCMD {script}\n"
                );
                std::fs::write(source.path().join("Dockerfile"), dockerfile).unwrap();
                node.ok(&["deploy", source.path().to_str().unwrap(), "-a", "shop"]);
            } else {
                let random = Command::new("sh")
                    .args(["-c", "head -c 4000000 /dev/urandom | base64"])
                    .output()
                    .unwrap();
                let files = [("bin/code", text(&random.stdout))];
                let archive = image::busybox_with_scripts(
                    registry.dir.path(),
                    "source:1",
                    &["sh", "-c", &script],
                    &files,
                );
                let name = format!("127.0.0.1:5000/shop:{version}");
                let from = format!("docker-archive:{}", archive.display());
                skopeo(&["copy", "--dest-tls-verify=false", &from, &format!("docker://{name}")]);
                node.ok(&["deploy", "--image", &name]);
            }
            wait_for_page(&page);
        }

        node.ok(&["rollback", "shop", "v196"]);
        wait_for_page("page196");
    });
}
