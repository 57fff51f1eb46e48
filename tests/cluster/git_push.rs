//! Deploys by `git push`, with the real git and ssh clients.

use super::harness::{BINARY, Node, get, on_own_network, text, wait_for};
use super::stage::{SOON, with_nodes};
use super::{image, workers};
use crate::traffic::https::{has_tools, wait_for_text};
use std::net::TcpStream;
use std::path::PathBuf;
use std::process::{Command, Stdio};

const SETUP: &str = r#"
ssh-keygen -q -t ed25519 -N '' -C ada -f ~/key
git config --global user.name Ada
git config --global user.email ada@example.com
git config --global core.sshCommand "ssh -F none -i $HOME/key -o IdentitiesOnly=yes -o BatchMode=yes \
    -o UserKnownHostsFile=$HOME/known -o HostKeyAlias=cluster -o StrictHostKeyChecking=accept-new"
git init -q -b main
printf 'FROM base:1\nCOPY page /www/index.html\n' > Dockerfile
printf 'app = "shop"\n[process.web]\nport = 8080\n' > nodectl.toml
echo one > page
git add . && git commit -qm one
nodectl image load ~/image.tar
"#;

/// A developer's home directory, with a repository in `shop`.
struct Workstation {
    home: tempfile::TempDir,
    socket: PathBuf,
}

impl Workstation {
    fn new(socket: PathBuf) -> Self {
        let workstation = Self { home: tempfile::tempdir().unwrap(), socket };
        let home = workstation.home.path();
        std::fs::create_dir(home.join("shop")).unwrap();
        std::os::unix::fs::symlink(BINARY, home.join("nodectl")).unwrap();
        image::busybox(home, "base:1", &["httpd", "-f", "-p", "8080", "-h", "/www"]);
        workstation.sh(SETUP).unwrap();
        workstation
    }

    /// Runs a script in the repository and returns all of its output.
    fn sh(&self, script: &str) -> Result<String, String> {
        let home = self.home.path();
        let mut command = Command::new("sh");
        command.args(["-ec", script]).current_dir(home.join("shop")).stdin(Stdio::null()).env_clear();
        command.env("PATH", format!("{}:{}", home.display(), std::env::var("PATH").unwrap()));
        command.env("HOME", home).env("GIT_TERMINAL_PROMPT", "0").env("GIT_CONFIG_NOSYSTEM", "1");
        let output =
            command.env("NODECTL_ADDR", format!("unix://{}", self.socket.display())).output().unwrap();
        let all = text(&output.stdout) + &text(&output.stderr);
        if output.status.success() { Ok(all) } else { Err(all) }
    }

    #[track_caller]
    fn fails(&self, script: &str, cause: &str) {
        let output = self.sh(script).unwrap_err();
        assert!(output.contains(cause), "{output}");
    }
}

fn wait_for_page(app: &str, expected: &str) {
    let page = || get(&format!("{app}.localhost"), "/").map(|page| page.body_text());
    wait_for_text(expected, || page().map_err(|error| error.to_string()));
}

fn wait_for_port(address: &str) {
    wait_for("the SSH port", SOON, || TcpStream::connect(address).map_err(|error| error.to_string()));
}

/// Returns the key exchange methods of the server's KEXINIT (RFC 4253 §7.1), in its order of preference.
fn key_exchange_methods(address: &str) -> String {
    use std::io::{BufRead, BufReader, Read, Write};

    let mut stream = TcpStream::connect(address).unwrap();
    stream.write_all(b"SSH-2.0-test\r\n").unwrap();
    let mut reply = BufReader::new(stream);
    reply.read_line(&mut String::new()).unwrap();

    // The packet's length, its padding, its type, a cookie and the length of the list.
    let mut start = [0; 26];
    reply.read_exact(&mut start).unwrap();
    let mut methods = vec![0; u32::from_be_bytes(*start.last_chunk().unwrap()) as usize];
    reply.read_exact(&mut methods).unwrap();
    String::from_utf8(methods).unwrap()
}

#[test]
fn a_push_over_ssh_deploys_and_a_failed_build_rejects_it() {
    if !has_tools(&["git", "ssh"]) {
        return;
    }
    on_own_network(|| {
        let node = Node::start();
        let ada = Workstation::new(node.data.join("api.sock"));
        assert!(TcpStream::connect("127.0.0.1:7422").is_err(), "closed without keys");
        ada.fails("nodectl git key add ~/key", "private key");
        ada.sh("nodectl git key add ~/key.pub; nodectl git remote").unwrap();
        wait_for_port("127.0.0.1:7422");
        let methods = key_exchange_methods("127.0.0.1:7422");
        assert!(methods.starts_with("mlkem768x25519-sha256,curve25519-sha256,"), "{methods}");
        for _ in 0..2 {
            let output = ada.sh("git push nodectl main").unwrap();
            assert!(output.contains("shop.localhost"), "{output}");
        }
        ada.sh("echo two > page; git commit -qam two").unwrap();
        ada.sh("git clone -q --depth 1 file://$PWD ../shallow; cd ../shallow; nodectl git remote -a dev; git push nodectl main").unwrap();
        wait_for_page("dev", "two");

        // As CI does it: the first push of an app, from a detached checkout.
        ada.sh(
            "cd ../shallow; git checkout -q --detach; nodectl git remote -a ci; git push nodectl HEAD:main",
        )
        .unwrap();
        wait_for_page("ci", "two");
        ada.sh("nodectl git remote -a ci -r ci; git push ci HEAD~1:main").unwrap();
        wait_for_page("ci", "one");
        ada.sh("git push --force-with-lease nodectl main").unwrap();
        wait_for_page("shop", "two");
        ada.sh("git tag -am first v1 HEAD~1; git push nodectl v1:main").unwrap();
        wait_for_page("shop", "one");

        let pointer = "version https://git-lfs.github.com/spec/v1";
        let add = format!("mkdir api; cd api; cp ../Dockerfile .; echo api > page; echo {pointer} > logo");
        let output = ada.sh(&format!(
            "{add}; git add .; git commit -qm api; nodectl git remote -r api; git push api main"
        ));
        assert!(output.unwrap().contains("only a pointer in place of logo"));
        wait_for_page("api", "api");

        let push = "git add .; git commit -qm change; git push nodectl main";
        ada.fails(&format!("echo 'RUN exit 3' >> Dockerfile; {push}"), "build failed");
        ada.fails(
            &format!("printf '[build]\\nstatic = \"..\"' >> nodectl.toml; {push}"),
            "inside the pushed commit",
        );
        ada.fails("git push nodectl main:topic", "only main and master");
        ada.fails("git fetch nodectl", "supports only `git push`");
        wait_for_page("shop", "one");

        ada.sh(
            "ssh-keygen -q -t ecdsa -N '' -C bob -f ~/other; nodectl git key add ~/other.pub; nodectl git key rm ada",
        )
        .unwrap();
        ada.fails("git push nodectl main", "Permission denied");
    });
}

#[test]
fn a_push_leaves_a_volume_behind_only_with_the_command_that_its_refusal_prints() {
    if !has_tools(&["git", "ssh"]) {
        return;
    }
    on_own_network(|| {
        let node = Node::start();
        let ada = Workstation::new(node.data.join("api.sock"));
        ada.sh("nodectl git key add ~/key.pub; nodectl git remote").unwrap();
        wait_for_port("127.0.0.1:7422");
        let push = "git commit -qam change; git push -o ci.skip nodectl main";
        ada.sh(&format!("echo 'volumes = [\"data:/data\"]' >> nodectl.toml; {push}")).unwrap();

        let refusal =
            ada.sh(&format!("sed -i s/data:/new:/ nodectl.toml; echo two > page; {push}")).unwrap_err();
        assert!(refusal.contains("data of volume shop/data.1"), "{refusal}");
        wait_for_page("shop", "one");

        let command = refusal.lines().find_map(|line| line.split_once("--yes: ")).expect(&refusal).1;
        ada.sh(&command.replace("REMOTE", "nodectl")).unwrap();
        wait_for_page("shop", "two");
    });
}

#[test]
fn a_push_that_would_lose_data_is_refused_until_its_path_names_a_way() {
    if !has_tools(&["git", "ssh"]) {
        return;
    }
    on_own_network(|| {
        let node = Node::start();
        let ada = Workstation::new(node.data.join("api.sock"));
        ada.sh("nodectl git key add ~/key.pub; nodectl git remote").unwrap();
        wait_for_port("127.0.0.1:7422");
        let fly =
            "[http_service]\ninternal_port = 8080\n[mounts]\nsource = \"data\"\ndestination = \"/data\"";
        ada.sh(&format!("rm nodectl.toml; echo '{fly}' > fly.toml; mkdir scripts; cp Dockerfile scripts"))
            .unwrap();
        ada.sh("echo 'services: { web: { build: . } }' > compose.yaml; git add .; git commit -qm ways")
            .unwrap();
        let push = |path: &str| format!("git push ssh://git@127.0.0.1:7422/{path} main");

        let refusal = ada.sh(&push("shop.git")).unwrap_err();
        for part in ["fly.toml keeps /data", "--dir fly.toml", "--dir scripts/Dockerfile", "--dir Dockerfile"]
        {
            assert!(refusal.contains(part), "{refusal}");
        }

        ada.sh(&push("shop.git/fly.toml")).unwrap();
        wait_for_page("shop", "one");
        assert!(ada.sh("nodectl volume ls").unwrap().contains("data"));
        let again =
            ada.sh(&format!("git commit -q --allow-empty -m again; {} 2>&1", push("shop.git"))).unwrap();
        assert!(again.contains("using fly.toml, as the last deploy did"), "{again}");

        ada.sh(&push("other.git/scripts/Dockerfile")).unwrap();
        ada.sh(&format!("echo two > page; git commit -qam two; {}", push("other.git/scripts/Dockerfile")))
            .unwrap();
        wait_for_page("other", "two");
    });
}

#[test]
fn a_pushed_compose_file_is_a_project_unless_the_name_is_an_app() {
    if !has_tools(&["git", "ssh"]) {
        return;
    }
    on_own_network(|| {
        let node = Node::start();
        let ada = Workstation::new(node.data.join("api.sock"));
        ada.sh("nodectl git key add ~/key.pub; nodectl git remote").unwrap();
        wait_for_port("127.0.0.1:7422");
        ada.sh("git push nodectl main").unwrap();

        let commit = "git add .; git commit -qm change";
        let push = |path: &str| format!("git push ssh://git@127.0.0.1:7422/{path} main");
        let compose =
            "services: { web: { build: ., ports: [80:8080], environment: [\"SEEN=$GREETING$HOME\"] } }";
        ada.sh(&format!("rm nodectl.toml; echo '{compose}' > compose.yaml; echo two > page; {commit}"))
            .unwrap();
        ada.sh(&push("shop.git")).unwrap();
        wait_for_page("shop", "two");

        let output = ada.sh(&format!("{} 2>&1", push("other.git"))).unwrap();
        assert!(output.contains("using the file that builds the Dockerfile: compose.yaml"), "{output}");
        wait_for_page("other", "two");

        ada.sh("nodectl config set --set store GREETING=hello; nodectl git remote -a store -r store --dir compose.yaml").unwrap();
        ada.sh("git push store main").unwrap();
        assert_eq!(ada.sh("nodectl config get SEEN -a store-web").unwrap(), "hello\n");
        ada.sh(&format!("echo three > page; {commit}; {}", push("store.git"))).unwrap();
        wait_for_page("store-web", "three");

        ada.sh(&format!(
            "sed -i 's/web: {{/site: {{ env_file: .env,/' compose.yaml; {commit}; {}",
            push("store.git")
        ))
        .unwrap();
        assert_eq!(ada.sh("nodectl config get GREETING -a store-site").unwrap(), "hello\n");
        assert!(!ada.sh("nodectl app ls").unwrap().contains("store-web"));

        ada.sh(&format!("echo A=b > ~/private; ln -s ~/private .env; {commit}")).unwrap();
        ada.fails(&push("store.git"), ".env leads outside the project's files");
        ada.sh(&format!("rm .env Dockerfile; {commit}")).unwrap();
        ada.fails(&push("shop.git"), "this is an app, but the commit has only a Compose file");
    });
}

#[test]
#[ignore = "long: just test-full"]
fn servers_and_workers_take_pushes_over_https_and_ssh() {
    if !has_tools(&["git", "ssh"]) {
        return;
    }
    with_nodes(6, |stage| {
        stage.inside().enter();
        let (server, worker) = (stage.addresses()["node-1"], stage.addresses()[&workers::worker(stage)]);
        let ada = Workstation::new(stage.socket("node-1"));
        ada.sh("nodectl git remote --https; nodectl user token add --kind push --role deployer > ~/token")
            .unwrap();
        ada.fails(
            &format!("git push https://git:wrong@{server}:7400/git/shop.git main"),
            "Authentication failed",
        );
        // Above one megabyte, git probes first and then streams the pack.
        ada.sh("head -c 2000000 /dev/urandom > large; git add .; git commit -qm large").unwrap();
        ada.sh("git -c credential.helper='!echo password=$(cat ~/token); :' push nodectl main").unwrap();
        wait_for_text("\none", || workers::get_at(worker, "shop.localhost"));

        ada.sh("nodectl git key add ~/key.pub; echo two > page; git commit -qam two").unwrap();
        for node in [stage.addresses()["node-2"], server, worker] {
            // All nodes share one entry in the known hosts, so a differing host key would fail here.
            wait_for_text("your key is accepted", || {
                ada.sh(&format!("! git ls-remote ssh://git@{node}:7422/shop"))
            });
        }
        ada.sh(&format!("git push ssh://git@{worker}:7422/shop main")).unwrap();
        wait_for_text("\ntwo", || workers::get_at(worker, "shop.localhost"));
    });
}
