//! The dashboard's host, invitations and OpenID Connect on two nodes. The provider is npm's oidc-provider, and
//! curl with a cookie jar is the browser.

use super::harness::{text, wait_for};
use super::image;
use super::json_api::Curl;
use super::stage::{SOON, Stage, with_nodes};
use crate::traffic::https::{has_tools, wait_for_text};
use serde_json::{Value, json};
use std::io::{BufRead, BufReader, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

const DASHBOARD: &str = "https://dash.corp.localhost";
const WIKI: &str = "https://wiki.corp.localhost";
const SECRET: &str = "a secret+with:100%";

/// Answers each request with its own head.
const ECHO: &str = r#"head=; while read -r line && [ ${#line} -gt 1 ]; do head="$head$line\n"; done
printf 'HTTP/1.0 200 OK\r\n\r\n%b' "$head""#;
const MANIFEST: &str = "app = 'wiki'\nimage = 'echo:1'\n[process.web]\nport = 8080\n\
    [[route]]\nhost = 'wiki.corp.localhost'\nsign_in = ['staff']\n\
    [[route]]\nhost = 'wiki.corp.localhost'\npath = '/public'\nopen = true\n";

struct Site<'a> {
    stage: &'a Stage,
    dir: tempfile::TempDir,
    provider: Option<Child>,
}

impl Site<'_> {
    fn path(&self, name: &str) -> String {
        self.dir.path().join(name).to_str().unwrap().to_owned()
    }

    fn write(&self, name: &str, content: &str) -> String {
        std::fs::write(self.path(name), content).unwrap();
        self.path(name)
    }

    /// Writes `NAME.pem` and `NAME.key`.
    fn certify(&self, name: &str, host: &str) -> (String, String) {
        let made = rcgen::generate_simple_self_signed([host.to_owned()]).unwrap();
        let certificate = self.write(&format!("{name}.pem"), &made.cert.pem());
        (certificate, self.write(&format!("{name}.key"), &made.signing_key.serialize_pem()))
    }

    fn nodectl(&self, line: &str) -> String {
        self.stage.ok_at("node-1", &line.split(' ').collect::<Vec<_>>())
    }

    /// The last response, then its status, in the browser of `user`.
    fn browse(&self, user: &str, arguments: &[&str]) -> String {
        let (jar, account) = (self.path(&format!("{user}.jar")), format!("X-Account: {user}"));
        let mut curl = Command::new("curl");
        curl.args(["-sSL", "--noproxy", "*", "--max-time", "60", "-w", " [%{http_code}]"]);
        curl.args(["--cacert", &self.path("roots.pem"), "-b", &jar, "-c", &jar, "-H", &account]);
        let output = curl.args(arguments).output().unwrap();
        text(&output.stdout) + &text(&output.stderr)
    }

    #[track_caller]
    fn expect(&self, user: &str, arguments: &[&str], status: u16, content: &str) -> String {
        let page = self.browse(user, arguments);
        assert!(page.ends_with(&format!("[{status}]")) && page.contains(content), "{arguments:?}: {page}");
        page
    }

    #[track_caller]
    fn post(&self, user: &str, path: &str, form: &str, status: u16, content: &str) {
        let (origin, url) = (format!("Origin: {DASHBOARD}"), format!("{DASHBOARD}{path}"));
        self.expect(user, &["-H", &origin, "-d", form, &url], status, content);
    }

    fn set_groups_of_ann(&self, groups: &[&str]) {
        let accounts = json!({
            "ann": {"email": "ann@corp.test", "email_verified": true, "groups": groups},
            "eve": {"email": "ann@corp.test", "email_verified": false, "preferred_username": "ann@corp.test"},
        });
        self.write("accounts.json", &accounts.to_string());
    }

    /// Starts the provider with a new signing key.
    fn start_provider(&mut self, issuer: &str) {
        self.stop_provider();
        let mut node = Command::new("node");
        node.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/oidc-provider.mjs")).arg(packages());
        node.args([issuer, &format!("{DASHBOARD}/ui/sign-in/callback")]).current_dir(self.dir.path());
        self.provider = Some(node.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap());

        let discovery = format!("{issuer}/.well-known/openid-configuration");
        wait_for_text("[200]", || Ok(self.browse("nobody", &[&discovery])));
    }

    fn stop_provider(&mut self) {
        if let Some(mut provider) = self.provider.take() {
            let _ = (provider.kill(), provider.wait());
        }
    }
}

impl Drop for Site<'_> {
    fn drop(&mut self) {
        self.stop_provider();
    }
}

/// The directory into which `.ci/install` puts oidc-provider.
fn packages() -> PathBuf {
    let installed = || Path::new(env!("CARGO_MANIFEST_DIR")).join("target/oidc");
    std::env::var_os("NODECTL_TEST_OIDC").map_or_else(installed, PathBuf::from)
}

/// Names under `localhost` resolve to loopback. Connections there go to the nodes in turn, so each step of a
/// sign-in reaches another proxy and server.
fn balance(nodes: Vec<Ipv4Addr>) {
    let listener = TcpListener::bind("127.0.0.1:443").unwrap();
    std::thread::spawn(move || {
        for (client, node) in listener.incoming().flatten().zip(nodes.iter().cycle()) {
            let Ok(server) = TcpStream::connect((*node, 443)) else { continue };
            let directions = [(client.try_clone().unwrap(), server.try_clone().unwrap()), (server, client)];
            for (mut from, mut to) in directions {
                std::thread::spawn(move || {
                    let _ = std::io::copy(&mut from, &mut to);
                    let _ = to.shutdown(std::net::Shutdown::Write);
                });
            }
        }
    });
}

#[test]
fn teammates_sign_in_with_an_invitation_or_a_provider() {
    if !has_tools(&["curl", "node"]) {
        return;
    }
    if !packages().join("node_modules/oidc-provider").exists() {
        return crate::skipped::skipped("needs oidc-provider: run .ci/install");
    }

    with_nodes(2, |stage| {
        stage.inside().enter();
        let mut site = Site { stage, dir: tempfile::tempdir().unwrap(), provider: None };
        crate::traffic::https::tool(site.dir.path(), "ip link set lo up").unwrap();
        let nodes: Vec<Ipv4Addr> = site.stage.addresses().into_values().collect();
        let [a, b, c, _] = nodes[0].octets();
        let gateway = Ipv4Addr::new(a, b, c, 1);
        balance(nodes);

        let (chain, key) = site.certify("site", "*.corp.localhost");
        let (provider_ca, _) = site.certify("provider", &gateway.to_string());
        site.write(
            "roots.pem",
            &[&chain, &provider_ca].map(|path| std::fs::read_to_string(path).unwrap()).concat(),
        );
        site.nodectl(&format!("ingress cert add --cert {chain} --key {key}"));
        site.nodectl("ingress set --dashboard-host dash.corp.localhost:443");
        deploy_wiki(&site);
        invitation_works_once_and_ends_with_its_user(&site);

        site.expect("ann", &[WIKI], 503, "no identity provider");
        let issuer = format!("https://{gateway}:9443");
        site.set_groups_of_ann(&["staff", "dev"]);
        site.start_provider(&issuer);
        let secret = site.write("secret", SECRET);
        let set =
            format!("user oidc set --issuer {issuer} --client-id nodectl --client-secret-file {secret}");
        site.nodectl(&format!("{set} --ca {provider_ca}"));
        site.nodectl("user oidc map dev default --role deployer");
        site.nodectl("user oidc map email:ann@corp.test default --role viewer");

        app_gets_the_identity_of_its_groups_members(&site);
        refused_user_can_change_to_another_account(&site);
        sign_in_without_user_info(&site);
        site.start_provider(&issuer);
        command_line_follows_the_groups(&site);
        assert!(!site.stage.logs().contains(SECRET));
    });
}

fn deploy_wiki(site: &Site<'_>) {
    let command = ["busybox", "nc", "-ll", "-p", "8080", "-e", "/bin/sh", "-c", ECHO];
    let archive = image::busybox_with_stop_signal(site.dir.path(), "echo:1", &command, Some("SIGKILL"));
    site.nodectl(&format!("image load {}", archive.display()));
    site.nodectl(&format!("deploy -f {}", site.write("wiki.toml", MANIFEST)));

    let rival = site.write("rival.toml", &MANIFEST.replace("wiki", "dash"));
    let refused = site.stage.at("node-1", &["deploy", "-f", &rival]);
    assert!(text(&refused.stderr).contains("belongs to the dashboard"), "{refused:?}");
}

fn invitation_works_once_and_ends_with_its_user(site: &Site<'_>) {
    let invitation: Value =
        serde_json::from_str(&site.nodectl("tenant invite default --role viewer -o json")).unwrap();
    let (page, code) = invitation["link"].as_str().unwrap().split_once('#').unwrap();
    // Once for each node.
    for _ in 0..2 {
        wait_for_text("You are invited", || Ok(site.browse("preview", &[page])));
    }
    site.expect("preview", &["--path-as-is", &format!("{DASHBOARD}/ui/../api/v1/Apps/List")], 401, "Log in");

    site.post("bob", "/ui/login", &format!("{code}&name=Bob"), 200, "/ui/welcome");
    let welcome = site.expect("bob", &[&format!("{DASHBOARD}/ui/welcome")], 200, "nodectl1-key-");
    let key = welcome.split(['<', '>']).find(|part| part.starts_with("nodectl1-key-")).unwrap();
    site.expect("bob", &[DASHBOARD], 200, "Bob");
    site.post("other", "/ui/login", code, 401, "used");
    assert!(site.nodectl("audit").contains("Bob#"));

    std::fs::copy(site.path("bob.jar"), site.path("copy.jar")).unwrap();
    site.post("bob", "/ui/logout", "", 200, "");
    wait_for_text("[401]", || Ok(site.browse("copy", &[DASHBOARD])));
    site.post("bob", "/ui/login", &format!("code={key}"), 200, "");
    site.expect("bob", &[DASHBOARD], 200, "Bob");

    // An app may get a host that the dashboard has left, and with it the cookie.
    let jar = std::fs::read_to_string(site.path("bob.jar")).unwrap();
    let session = jar.lines().find_map(|line| line.split_once("\t__Host-nodectl\t")).unwrap().1;
    let cookie = format!("Cookie: __Secure-nodectl={session}");
    let api_port = Curl::of_node(site.stage, "node-1").header("Host: dash.corp.localhost").header(&cookie);
    api_port.get("/ui").expect(200, "Bob");
    site.nodectl("ingress unset dashboard-host");
    api_port.get("/ui").expect(401, "Log in");
    site.nodectl("ingress set --dashboard-host dash.corp.localhost:443");

    site.nodectl("user rm Bob");
    wait_for_text("[401]", || Ok(site.browse("bob", &[DASHBOARD])));
}

fn app_gets_the_identity_of_its_groups_members(site: &Site<'_>) {
    wait_for_text("x-nodectl-user: ann", || Ok(site.browse("ann", &[&format!("{WIKI}/a?b=c")])));
    let claims =
        ["-H", "X_Nodectl_User: forged", "-H", "X-NODECTL-EMAIL: forged", "-H", "Connection: x-nodectl-user"];
    // One of the two requests makes a hop.
    for _ in 0..2 {
        let head =
            site.expect("ann", &[&claims[..], &["--http1.1", WIKI]].concat(), 200, "x-nodectl-user: ann");
        assert!(
            head.contains("x-nodectl-groups: dev,staff") && head.contains("x-nodectl-email: ann@corp.test")
        );
        assert!(!head.contains("forged") && !head.contains("__Host-"), "{head}");
    }

    let url = format!("{WIKI}/public");
    let public = site.expect("ann", &[&claims[..4], &[url.as_str()]].concat(), 200, "GET /public");
    assert!(!public.contains("nodectl"), "{public}");
    site.expect("ann", &[DASHBOARD], 200, "ann@corp.test");
    site.expect("nobody", &["-d", "x", WIKI], 401, "not signed in");

    // The same name and an unverified address give neither Ann's groups nor her role.
    site.expect("eve", &[WIKI], 403, "in no group");
    site.expect("eve", &[&format!("{DASHBOARD}/ui/sign-in/start")], 403, "has no role");

    site.post("ann", "/ui/logout", "", 200, "");
    wait_for_text("[302]", || Ok(site.browse("ann", &["--no-location", WIKI])));
    let start = ["--no-location", "-i", &format!("{DASHBOARD}/ui/sign-in/start")];
    site.expect("ann", &start, 303, "prompt=login");
    assert!(!site.expect("nobody", &start, 303, "code_challenge").contains("prompt="));
}

/// The provider has a session for Eve in both browsers, and would not ask for an account by itself.
fn refused_user_can_change_to_another_account(site: &Site<'_>) {
    let dashboard = format!("{DASHBOARD}/ui/sign-in/start");
    for (start, base, expected) in [
        (WIKI, format!("{WIKI}/"), "x-nodectl-user: ann"),
        (dashboard.as_str(), DASHBOARD.into(), "ann@corp.test"),
    ] {
        let _ = std::fs::remove_file(site.path("eve.jar"));
        let page = site.expect("eve", &[start], 403, "the identity provider sent no groups claim");
        let link = page.split_once("\">Use another account").unwrap().0.rsplit('"').next().unwrap();

        std::fs::copy(site.path("eve.jar"), site.path("ann.jar")).unwrap();
        site.expect("ann", &[&format!("{base}{}", link.replace("&amp;", "&"))], 200, expected);
    }
}

/// This provider's ID tokens have only the subject.
fn sign_in_without_user_info(site: &Site<'_>) {
    let start = format!("{DASHBOARD}/ui/sign-in/start");
    site.write("userinfo-status", "503");
    site.expect("ann", &[&start], 503, "answered 503");
    site.expect("ann", &[WIKI], 200, "x-nodectl-groups: dev,staff");

    // The token is enough to sign in, though not for this route.
    let status = site.write("userinfo-status", "401");
    site.expect(
        "bea",
        &[WIKI],
        403,
        "may open this page: the identity provider sent no groups claim (the identity provider answered 401",
    );
    std::fs::remove_file(status).unwrap();
}

fn command_line_follows_the_groups(site: &Site<'_>) {
    let home = site.dir.path().join("home");
    let mut login = site.stage.person(&home);
    login.args(["login", "dash.corp.localhost", "--oidc", "--no-open", "--ca", &site.path("site.pem")]);
    let mut login = login.env("NO_PROXY", "*").stdin(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(login.stderr.take().unwrap()).lines().map(Result::unwrap);
    let link = lines.find(|line| line.contains("https://")).unwrap();

    let page = site.expect("ann", &[link.trim()], 200, "Finish in your terminal");
    let code = page.split(['<', '>']).find(|part| part.starts_with("eyJ")).unwrap();
    writeln!(login.stdin.as_mut().unwrap(), "{code}").unwrap();
    let rest: Vec<String> = lines.collect();
    assert!(login.wait().unwrap().success(), "{rest:?}");

    let whoami = || site.stage.person(&home).args(["user", "whoami"]).output().unwrap();
    assert!(text(&whoami().stdout).contains("deployer"), "{:?}", whoami());
    site.post("ann", "/ui/do/block-add", "app=wiki&networks=203.0.113.0/24", 200, "");
    assert!(site.nodectl("audit --app wiki --user ann@corp.test").contains("Controls/AddBlocks"));
    site.set_groups_of_ann(&["staff"]);
    site.expect("ann", &[&format!("{DASHBOARD}/ui/sign-in/start")], 200, "ann@corp.test");
    wait_for_text("viewer", || Ok(text(&whoami().stdout)));
    site.post("ann", "/ui/do/block-add", "app=wiki&networks=198.51.100.0/24", 403, "has the role viewer");

    site.nodectl("user oidc rm");
    wait_for("the login to end", SOON, || (!whoami().status.success()).then_some(()).ok_or(String::new()));
}
