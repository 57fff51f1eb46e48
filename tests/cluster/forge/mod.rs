//! Deploys and previews from a real Gitea, whose webhooks arrive at the dashboard's host.

mod ci;
mod consents;
mod linked;

use crate::harness::{BINARY, get_at, text, wait_for};
use crate::image;
use crate::stage::{SOON, Stage, with_nodes};
use crate::traffic::https::{has_tools, wait_for_text};
use std::net::{Ipv4Addr, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

const HOOK_HOST: &str = "dash.corp.localhost";

/// `api USER METHOD PATH [BODY]` calls Gitea, and `commit TEXT` changes the page.
const FUNCTIONS: &str = r#"
api() { curl -fsS -H "Authorization: token $(cat ~/gitea/$1.token)" -H 'Content-Type: application/json' -X $2 "http://$GITEA/api/v1$3" ${4:+-d "$4"}; }
commit() { echo "$1" > page; git add .; git commit -qm "$1"; }
"#;

const SETUP: &str = r#"
git config --global user.name Ada
git config --global user.email ada@example.com
api ada POST /user/repos '{"name": "shop", "private": true}'
api ada PUT /repos/ada/shop/collaborators/bob '{"permission": "read"}'
git init -q -b main
git remote add origin "http://ada:$(cat ~/gitea/ada.token)@$GITEA/ada/shop.git"
printf 'FROM base:1\nSTOPSIGNAL SIGKILL\nCOPY page /www/index.html\n' > Dockerfile
cat > nodectl.toml <<END
app = "shop"
env = { MODE = "live", KEY = { secret = "live-key" } }
process.web.port = 8080
route = [{ host = "shop.example.com" }]
environment.preview.env.MODE = "trial"
END
commit one
git push -q origin main
nodectl image load ~/image.tar
echo hunter2 | nodectl secret set live-key
nodectl ingress set --dashboard-host dash.corp.localhost
"#;

/// A Gitea, and the home of a developer with a clone in `shop`.
struct Forge {
    gitea: Child,
    home: tempfile::TempDir,
    address: String,
    socket: PathBuf,
    proxy: String,
}

impl Forge {
    /// All requests go to `node`.
    fn start(stage: &Stage, node: &str) -> Self {
        let node_address = stage.addresses()[node];
        let [a, b, c, _] = node_address.octets();
        let gateway = Ipv4Addr::new(a, b, c, 1);

        let home = tempfile::tempdir().unwrap();
        std::fs::set_permissions(home.path(), std::fs::Permissions::from_mode(0o755)).unwrap();
        std::fs::create_dir(home.path().join("shop")).unwrap();
        std::os::unix::fs::symlink(BINARY, home.path().join("nodectl")).unwrap();
        image::busybox(home.path(), "base:1", &["httpd", "-f", "-p", "8080", "-h", "/www"]);

        let mut gitea = Command::new("sh");
        gitea.args(["-c", include_str!("gitea.sh"), "sh"]).arg(program()).arg(home.path().join("gitea"));
        let gitea =
            gitea.arg(gateway.to_string()).arg(format!("{node_address} {HOOK_HOST}")).spawn().unwrap();
        let (address, proxy) = (format!("{gateway}:3000"), format!("{node_address}:80"));
        let forge = Self { gitea, home, address, socket: stage.socket(node), proxy };

        wait_for("Gitea", 2 * SOON, || TcpStream::connect(&forge.address).map_err(|error| error.to_string()));
        forge.sh(SETUP).unwrap();
        forge
    }

    /// Runs a script in the clone and returns all of its output.
    fn sh(&self, script: &str) -> Result<String, String> {
        let home = self.home.path();
        let mut command = Command::new("sh");
        command.args(["-ec", &format!("{FUNCTIONS}{script}")]).current_dir(home.join("shop"));
        command.stdin(Stdio::null()).env_clear().env("HOME", home).env("GITEA", &self.address);
        command.env("PATH", format!("{}:{}", home.display(), std::env::var("PATH").unwrap()));
        command.env("GIT_TERMINAL_PROMPT", "0").env("GIT_CONFIG_NOSYSTEM", "1");

        let output =
            command.env("NODECTL_ADDR", format!("unix://{}", self.socket.display())).output().unwrap();
        let all = text(&output.stdout) + &text(&output.stderr);
        if output.status.success() { Ok(all) } else { Err(all) }
    }

    fn wait_for_output(&self, script: &str, expected: &str) -> String {
        wait_for_text(expected, || self.sh(script))
    }

    fn wait_for_page(&self, host: &str, expected: &str) {
        let page = || get_at(&self.proxy, host, "/").map(|page| page.body_text());
        wait_for_text(&format!("{expected}\n"), || page().map_err(|error| error.to_string()));
    }

    fn wait_for_status(&self, expected: &str) -> String {
        self.wait_for_output("api ada GET /repos/ada/shop/commits/$(git rev-parse HEAD)/status", expected)
    }
}

impl Drop for Forge {
    fn drop(&mut self) {
        let _ = self.gitea.kill();
        let _ = self.gitea.wait();
    }
}

/// `.ci/install` puts it there.
fn program() -> PathBuf {
    let installed = || Path::new(env!("CARGO_MANIFEST_DIR")).join("target/gitea/bin/gitea");
    std::env::var_os("NODECTL_TEST_GITEA").map_or_else(installed, PathBuf::from)
}

#[test]
#[ignore = "long: just test-full"]
fn pushes_and_pull_requests_in_gitea_are_deployed() {
    if !has_tools(&["git", "curl", "setpriv", "ssh-keygen"]) {
        return;
    }
    if !program().exists() {
        return crate::skipped::skipped("needs gitea: run .ci/install");
    }

    with_nodes(3, |stage| {
        stage.inside().enter();
        let forge = Forge::start(stage, &stage.followers()[0]);

        // With an hour between polls, every deploy below follows from a webhook.
        // Gitea reaches the node itself, and not the forwarded port that the cluster announces.
        let connect = "nodectl git repo add http://$GITEA/ada/shop --branch main --poll 1h \
            --token-file ~/gitea/ada.token --webhook-origin https://dash.corp.localhost";
        assert!(forge.sh(connect).unwrap_err().contains("--allow-http"));
        let connected = forge.sh(&format!("{connect} --allow-http")).unwrap();
        assert!(connected.contains("added the webhook"), "{connected}");
        forge.wait_for_page("shop.example.com", "one");
        assert!(forge.wait_for_status("\"success\"").contains("http://shop.example.com"));

        a_pull_request_gets_an_isolated_preview(&forge);
        a_fork_needs_approval(&forge);
        a_pull_request_that_is_closed_during_its_build_ends_its_statuses(&forge);
        a_new_leader_finishes_an_accepted_delivery(stage, &forge);
        a_renamed_repository_is_followed(&forge);

        forge.sh("nodectl git repo rm").unwrap();
        forge.wait_for_output("nodectl preview ls", "no previews");
        a_compose_file_becomes_a_project_without_previews(&forge, connect);
        assert_eq!(forge.sh("api ada GET /repos/ada/shop/hooks").unwrap().trim(), "[]");
        let token = forge.sh("cat ~/gitea/ada.token").unwrap();
        assert!(!(stage.logs() + &forge.sh("nodectl audit").unwrap()).contains(token.trim()));
    });
}

fn a_pull_request_gets_an_isolated_preview(forge: &Forge) {
    forge.sh("git checkout -qb topic; commit topic; git push -q origin topic").unwrap();
    forge
        .sh(r#"api ada POST /repos/ada/shop/pulls '{"title": "Topic", "head": "topic", "base": "main"}'"#)
        .unwrap();
    assert!(forge.wait_for_status("\"success\"").contains("https://shop-pr-1.localhost"));
    forge.wait_for_page("shop-pr-1.localhost", "topic");
    forge.wait_for_page("shop.example.com", "one");

    let variables = forge.sh("nodectl exec shop-pr-1 -- busybox env").unwrap();
    assert!(variables.contains("MODE=trial") && !variables.contains("hunter2"), "{variables}");
    let refusal = forge.sh("nodectl exec shop-pr-1 -- busybox wget -qO- http://shop.internal/").unwrap_err();
    assert!(refusal.contains("403"), "{refusal}");

    a_preview_follows_the_grants_of_its_connection(forge);

    forge.sh(r#"api ada PATCH /repos/ada/shop/pulls/1 '{"state": "closed"}'"#).unwrap();
    forge.wait_for_output("nodectl preview ls", "no previews");
    assert!(!forge.sh("nodectl app ls; nodectl image ls").unwrap().contains("shop-pr-1"));
}

fn a_preview_follows_the_grants_of_its_connection(forge: &Forge) {
    let wait_for_key = |expected: &str| {
        wait_for_text(expected, || {
            // A request wakes the preview.
            let _ = get_at(&forge.proxy, "shop-pr-1.localhost", "/");
            forge.sh(r#"nodectl exec shop-pr-1 'echo "[$KEY]"'"#)
        })
    };

    forge.sh("nodectl git repo set --preview-secret live-key").unwrap();
    wait_for_key("[hunter2]");
    forge.wait_for_output("nodectl preview ls", "running");

    forge.sh("nodectl git repo set --unset preview-secret").unwrap();
    wait_for_key("[]");
    assert!(forge.sh("nodectl rollback shop-pr-1 v2").unwrap_err().contains("the secret live-key"));
    forge.wait_for_page("shop-pr-1.localhost", "topic");
}

fn a_fork_needs_approval(forge: &Forge) {
    let push = r#"git push -q "http://bob:$(cat ~/gitea/bob.token)@$GITEA/bob/shop.git" HEAD:idea"#;
    forge.sh(&format!("api bob POST /repos/ada/shop/forks '{{}}'; commit idea; {push}")).unwrap();
    forge
        .sh(r#"api bob POST /repos/ada/shop/pulls '{"title": "Idea", "head": "bob:idea", "base": "main"}'"#)
        .unwrap();
    forge.wait_for_status("nodectl preview approve 2");
    assert!(!forge.sh("nodectl app ls").unwrap().contains("shop-pr-2"));

    assert!(forge.sh("nodectl preview approve 2 --commit 0000000").unwrap_err().contains("review that one"));
    forge.sh("nodectl preview approve 2 --commit $(git rev-parse HEAD)").unwrap();
    forge.wait_for_page("shop-pr-2.localhost", "idea");

    forge.sh(&format!("commit unreviewed; {push}")).unwrap();
    forge.wait_for_output("nodectl preview ls", "needs-approval");
    forge.wait_for_page("shop-pr-2.localhost", "idea");
}

fn a_pull_request_that_is_closed_during_its_build_ends_its_statuses(forge: &Forge) {
    let slow_build = "git checkout -qb slow main; echo 'RUN [\"busybox\", \"sleep\", \"600\"]' >> Dockerfile";
    forge.sh(&format!("{slow_build}; commit first; git push -q origin slow")).unwrap();
    forge
        .sh(r#"api ada POST /repos/ada/shop/pulls '{"title": "Slow", "head": "slow", "base": "main"}'"#)
        .unwrap();
    forge.wait_for_status("Building and deploying");

    forge.sh("commit second; git push -q origin slow").unwrap();
    forge.wait_for_status("Building and deploying");
    forge.wait_for_output(
        "api ada GET /repos/ada/shop/commits/$(git rev-parse HEAD^)/status",
        "a newer commit",
    );

    forge.sh(r#"api ada PATCH /repos/ada/shop/pulls/3 '{"state": "closed"}'"#).unwrap();
    assert!(forge.wait_for_status("the pull request was closed").contains("\"error\""));
}

fn a_renamed_repository_is_followed(forge: &Forge) {
    let push = r#"git push -q "http://ada:$(cat ~/gitea/ada.token)@$GITEA/ada/store.git" main"#;
    forge
        .sh(&format!(r#"api ada PATCH /repos/ada/shop '{{"name": "store"}}'; commit renamed; {push}"#))
        .unwrap();
    forge.wait_for_output("nodectl git repo ls", "ada/store");

    // That ends the redirect.
    forge.sh(r#"api ada POST /user/repos '{"name": "shop", "private": true}'"#).unwrap();
    forge.wait_for_output("api ada GET /repos/ada/store/commits/$(git rev-parse HEAD)/status", "\"success\"");
    forge.wait_for_page("shop.example.com", "renamed");

    forge.sh(r#"api ada DELETE /repos/ada/shop; api ada PATCH /repos/ada/store '{"name": "shop"}'"#).unwrap();
}

fn a_new_leader_finishes_an_accepted_delivery(stage: &Stage, forge: &Forge) {
    // Gitea's node must survive, but may have won an election since the start.
    let leader = stage.leader();
    if stage.socket(&leader) == forge.socket {
        stage.chaos(&format!("pause {leader}"));
        wait_for(
            "another leader",
            SOON,
            || if stage.leader() == leader { Err(leader.clone()) } else { Ok(()) },
        );
        stage.chaos(&format!("resume {leader}"));
        forge.wait_for_output("nodectl git repo ls", "ada/shop");
    }

    let slow_build = "git checkout -q main; echo 'RUN [\"busybox\", \"sleep\", \"5\"]' >> Dockerfile";
    forge.sh(&format!("{slow_build}; commit two; git push -q origin main")).unwrap();
    forge.wait_for_output("nodectl git repo ls", "deploying");
    stage.chaos("kill leader");

    wait_for("the new leader's deploy", 2 * SOON, || {
        forge
            .sh("nodectl git repo ls")
            .and_then(|list| if list.contains("deployed") { Ok(()) } else { Err(list) })
    });
    forge.wait_for_page("shop.example.com", "two");
    forge.wait_for_status("\"success\"");
}

#[test]
#[ignore = "long: just test-full"]
fn a_failed_build_and_a_renamed_branch_are_reported() {
    if !has_tools(&["git", "curl", "setpriv", "ssh-keygen"]) {
        return;
    }
    if !program().exists() {
        return crate::skipped::skipped("needs gitea: run .ci/install");
    }

    with_nodes(1, |stage| {
        stage.inside().enter();
        let forge = Forge::start(stage, "node-1");
        let connect = "nodectl git repo add http://$GITEA/ada/shop --branch main --poll 1s \
            --token-file ~/gitea/ada.token --allow-http --no-webhook";

        forge.sh("echo NONSENSE >> Dockerfile; commit broken; git push -q origin main").unwrap();
        forge.sh(connect).unwrap();
        forge.wait_for_output("nodectl alert ls", "build-failed");
        a_revert_fails_the_status_of_its_commit(&forge);

        forge.sh("git push -q origin main:trunk").unwrap();
        forge
            .sh(r#"api ada PATCH /repos/ada/shop '{"default_branch": "trunk"}'; git push -q origin :main"#)
            .unwrap();
        forge.wait_for_output(
            "nodectl cluster show",
            "shop cannot be read: the repository has no branch main",
        );

        forge.sh("nodectl git repo rm").unwrap();
        assert!(!forge.sh("nodectl cluster show").unwrap().contains("shop"));
    });
}

fn a_revert_fails_the_status_of_its_commit(forge: &Forge) {
    forge.sh("sed -i /NONSENSE/d Dockerfile; commit good; git push -q origin main").unwrap();
    forge.wait_for_status("Deployed");

    let crashing = r#"ENTRYPOINT ["sh", "-c", "httpd -p 8080 -h /www; sleep 6; exit 1"]"#;
    forge.sh(&format!("echo '{crashing}' >> Dockerfile; commit crashing; git push -q origin main")).unwrap();
    forge.wait_for_status("Deployed");
    forge.wait_for_output("nodectl releases shop", "reverted");
    assert!(forge.wait_for_status("Reverted after its rollout").contains("\"failure\""));
    forge.wait_for_page("shop.example.com", "good");
}

fn a_compose_file_becomes_a_project_without_previews(forge: &Forge, connect: &str) {
    let compose = "services: { web: { build: ., ports: [80:8080] } }";
    forge
        .sh(&format!(
            "git checkout -q main; echo '{compose}' > compose.yaml; commit project; git push -q origin main"
        ))
        .unwrap();
    forge.sh(&format!("{connect} --allow-http -a store --dir compose.yaml")).unwrap();
    forge.wait_for_status("https://store-web.localhost");
    forge.wait_for_page("store-web.localhost", "project");

    forge.sh("git checkout -qb services; commit services; git push -q origin services").unwrap();
    forge
        .sh(r#"api ada POST /repos/ada/shop/pulls '{"title": "More", "head": "services", "base": "main"}'"#)
        .unwrap();
    forge.wait_for_status("Compose projects have no previews");
    assert!(forge.sh("nodectl project rm store").unwrap().contains("disconnected from"));
}
