//! The dashboard on three nodes: a smoke test in a browser, its security rules, and a lost quorum.

mod browser;
mod commands;
mod consents;
mod day;
mod metrics;
mod recorder;
mod repository;
mod stored_plans;
mod table;
mod tenants;

use super::harness::{text, wait_for};
use super::json_api::{Curl, load_image, token};
use super::stage::{SOON, Stage, with_nodes};
use browser::Browser;
use std::io::{BufRead, BufReader, Write};
use std::process::{Child, ChildStdout, Stdio};

const HTML: &str = "<img src=x id=injected>";
const SECRET: &str = "hunter2-not-for-browsers";
const PAGES: [&str; 37] = [
    "",
    "apps",
    "new",
    "new?from=manifest",
    "nodes",
    "nodes/node-1",
    "nodes/node-1?tab=metrics",
    "zones/zone-a",
    "alerts",
    "operations",
    "activity",
    "access",
    "tenants",
    "audit",
    "apps/shop",
    "apps/shop/web.1",
    "apps/shop?tab=releases",
    "apps/shop?tab=config",
    "apps/shop?tab=routes",
    "apps/shop?tab=settings",
    "apps/shop?tab=shell",
    "apps/shop?tab=volumes",
    "apps/shop?tab=logs&search=1",
    "volumes",
    "backups",
    "databases",
    "stacks",
    "new?from=template",
    "new?from=compose",
    "new?from=repository",
    "apps/shop?tab=builds",
    "apps/shop?tab=jobs",
    "apps/shop?tab=uptests",
    "apps/shop?tab=events",
    "apps/shop?tab=metrics",
    "apps/shop?tab=requests",
    "apps/shop?tab=incidents&range=7d",
];

/// A running `nodectl dashboard` with its own login.
struct Local {
    child: Child,
    urls: std::io::Lines<BufReader<ChildStdout>>,
    token_id: String,
    home: tempfile::TempDir,
}

impl Local {
    fn start(stage: &Stage) -> Local {
        Local::with_token(stage, token(stage, &["--kind", "operator", "--role", "administrator"]))
    }

    fn with_token(stage: &Stage, (token_id, secret): (String, String)) -> Local {
        let home = tempfile::tempdir().unwrap();
        let address = format!("{}:7400", stage.addresses()["node-1"]);
        let login = stage.person(home.path()).args(["login", &address, "--token", &secret]).output().unwrap();
        assert!(login.status.success(), "{}", text(&login.stderr));

        let mut command = stage.person(home.path());
        command.args(["dashboard", "--no-open", "--addr", &format!("https://{address}")]);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let mut urls = BufReader::new(child.stdout.take().unwrap()).lines();
        urls.next().expect("a login URL").unwrap();

        Local { urls, child, token_id, home }
    }

    /// A new login URL, printed by pressing Enter. An earlier one may have expired on a busy machine.
    fn url(&mut self) -> String {
        self.child.stdin.as_mut().unwrap().write_all(b"\n").unwrap();
        self.urls.next().expect("a login URL").unwrap()
    }

    /// A client without a session, and a login code.
    fn code(&mut self) -> (Curl, String) {
        let url = self.url();
        let (origin, code) = url.split_once("/ui/login#code=").expect("the code is in the fragment");
        (Curl::new(origin), code.to_owned())
    }
}

impl Drop for Local {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn same_origin(curl: &Curl) -> Curl {
    curl.header(&format!("Origin: {}", curl.origin()))
}

/// Returns the `Cookie` header.
fn log_in(curl: &Curl, code: &str) -> String {
    let reply = same_origin(curl).post("/ui/login", &format!("code={code}")).expect(200, "");
    let cookie = reply.head.lines().find_map(|line| line.strip_prefix("set-cookie: ")).unwrap();
    assert!(cookie.contains("; httponly; samesite=strict") && !cookie.contains(code), "{cookie}");
    assert_eq!(cookie.ends_with("; secure"), curl.origin().starts_with("https"));
    format!("Cookie: {}", cookie.split(';').next().unwrap().replace("__secure-", "__Secure-"))
}

#[test]
fn the_dashboard_deploys_guards_its_sessions_and_opens_without_a_quorum() {
    with_nodes(3, |stage| {
        load_image(stage);
        stage.inside().enter();
        let mut local = Local::start(stage);
        let Some(browser) = Browser::start() else { return crate::skipped::skipped("needs chromium-driver") };
        deploys_and_follows_in_a_browser(stage, &browser, &local.url());
        drop(browser);

        let (anonymous, code) = local.code();
        let session = anonymous.header(&log_in(&anonymous, &code));
        same_origin(&anonymous).post("/ui/login", &format!("code={code}")).expect(401, "already used");
        refuses_foreign_requests(&anonymous, &session, 403);
        shows_text_and_no_secrets(&session);
        edits_the_app(&session);
        let mut stream = session.follow("/ui/apps?live=stream");
        stream.find("event: parts");
        same_origin(&session).post("/ui/logout", "").expect(200, "");
        stream.find("event: logout");
        session.get("/ui").expect(401, "Log in");

        let mut stream = anonymous.header(&log_in(&anonymous, &local.code().1)).follow("/ui?live=stream");
        stream.find("event: parts");
        stage.ok_at("node-1", &["user", "token", "rm", &local.token_id]);
        stream.find("event: logout");
        servers_share_a_session_until_it_is_revoked(stage);
        opens_without_a_quorum(stage);
    });
}

fn deploys_and_follows_in_a_browser(stage: &Stage, browser: &Browser, url: &str) {
    browser.open(url);
    browser.sees("No apps yet");
    browser.until("return location.hash === '' && document.cookie === ''");
    browser.click("a[href='/ui/new']");
    browser.fill("[name=image]", "shop:1");
    browser.fill("[name=port]", "8080");
    browser.until("return $('#connection').textContent === 'Live'");
    browser.click("main form .primary");
    browser.sees("Plan for shop");
    assert!(!stage.ok_at("node-1", &["app", "ls"]).contains("shop"));
    browser.until("return $('dialog form').dataset.outdated === undefined");
    browser.click("dialog [type=submit]");
    browser.sees("1 of 1 ready");

    browser.until("window.kept = $('#filter'); kept.focus(); return true");
    stage.ok_at("node-2", &["scale", "web=2", "-a", "shop"]);
    browser.sees("2 of 2 ready");
    browser.until("return document.activeElement === window.kept");

    browser.click("a[href$='tab=logs']");
    browser.sees(HTML);
    browser.until("return $('#injected') === null");

    browser.click("a[href$='search=1']");
    browser.sees(HTML);
    browser.fill("[name=text]", "no such line");
    browser.click(".search .primary");
    browser.sees("0 lines");

    browser.click("a[href$='tab=shell']");
    browser.until("return $('.xterm') !== null");
    browser.click("#shell-open");
    browser.until("return $('.xterm-rows').textContent.includes('#')");
    browser.click("[data-key]:nth-child(4)");
    browser.sees("The shell exited with status 0.");
}

fn refuses_foreign_requests(anonymous: &Curl, session: &Curl, wrong_host_status: u16) {
    for path in ["/ui", "/ui/apps?live=stream", "/ui/do/scale?app=shop"] {
        assert!(!anonymous.get(path).expect(401, "Log in").body.contains("shop"));
    }

    let stop = |curl: Curl| curl.post("/ui/do/stop?app=shop", "");
    stop(same_origin(anonymous)).expect(401, "");
    stop(session.clone()).expect(403, "origin");

    for origin in ["null", "https://example.com", "http://127.0.0.1:1"] {
        stop(session.header(&format!("Origin: {origin}"))).expect(403, "origin");
    }

    session.header("Sec-Fetch-Site: same-site").get("/ui").expect(403, "origin");
    session.header("Host: rebound.example").get("/ui").expect(wrong_host_status, "");
    // A GET only asks.
    session.get("/ui/do/stop?app=shop").expect(200, "Stop shop");

    let page = session.get("/ui/apps/shop").expect(200, "2 of 2 ready");
    assert!(
        page.head.contains("content-security-policy: default-src 'none'; script-src 'self';"),
        "{}",
        page.head
    );
    assert!(!page.head.contains("unsafe-") && page.head.contains("frame-ancestors 'none'"));
}

fn shows_text_and_no_secrets(session: &Curl) {
    let post = |action: &str, fields: &[(&str, &str)]| {
        let body = form_urlencoded::Serializer::new(String::new()).extend_pairs(fields).finish();
        let reply = same_origin(session).post(&format!("/ui/do/{action}"), &body);
        assert!(!reply.body.contains(SECRET), "{reply:?}");
        reply
    };
    post("secret-set", &[("name", "key"), ("value", SECRET)]).expect(200, "version 1");
    post("config-set", &[("app", "shop"), ("name", "NOTE"), ("value", HTML)]).expect(200, "Changed NOTE");
    post("remove", &[("app", "shop"), ("confirm", "")]).expect(400, "type shop");
    post("deploy-repository", &[("url", "file:///srv/shop")]).expect(400, "must be an https");

    let manifest = "app = 'shop'\nimage = 'shop:1'\nenv.KEY = { secret = 'key' }\nprocess.web.port = 8080";
    let plan =
        post("plan", &[("from", "manifest"), ("manifest", manifest)]).expect(200, "Plan for shop").json();
    let request = plan["html"].as_str().unwrap().split("name=\"request\" value=\"").nth(1).unwrap();
    let request = ("request", request.split('"').next().unwrap());
    let shown = post("try/deploy", &[request]).expect(200, "v2 of shop replaces v1").json();
    post("deploy", &[request, ("plan", "of-another-release")]).expect(409, "the plan has changed");
    post("deploy", &[request, ("plan", shown["fingerprint"].as_str().unwrap())])
        .expect(200, "Deploying shop v2");
    wait_for_release(session, 2);
    session.get("/ui/apps/shop?tab=config").expect(200, "&lt;img src=x id=injected&gt;").expect(200, "KEY");

    for page in PAGES.into_iter().chain(["do/config-set?app=shop&name=KEY", "do/rollback?app=shop&release=1"])
    {
        let body = session.get(&format!("/ui/{page}")).expect(200, "nodectl ").body;
        assert!(!body.contains(SECRET) && !body.contains(HTML), "{page}: {body}");
    }
}

fn wait_for_release(session: &Curl, number: u32) {
    wait_for("the rollout", SOON, || {
        let page = session.get("/ui/apps/shop").body;
        let is_current = page.contains(&format!("<span>v{number}</span>"));
        (is_current && !page.contains("Rollout of")).then_some(()).ok_or(page)
    });
}

fn edits_the_app(session: &Curl) {
    let post =
        |action: &str, body: &str| same_origin(session).post(&format!("/ui/do/{action}?app=shop"), body);
    let plan =
        post("try/settings", "process=web&key.web.memory=64MB").expect(200, "process.web.memory").json();
    let shown = plan["fingerprint"].as_str().unwrap();
    post("settings", &format!("process=web&key.web.memory=65MB&plan={shown}"))
        .expect(409, "plan has changed");
    assert!(!session.get("/ui/do/export?app=shop").expect(200, "process.web").body.contains("64MB"));
    post("settings", &format!("process=web&key.web.memory=64MB&plan={shown}")).expect(200, "Deploying shop");
    post("settings", "set=web.memroy%3D1GB").expect(400, "memroy");

    // During a rollout, a new domain would join its release.
    wait_for_release(session, 3);
    post("domain-add", "host=store.localhost&tls=off").expect(200, "Deploying shop");
    let manifest = session.get("/ui/do/export?app=shop").expect(200, "64MB").expect(200, "store.localhost");
    assert!(!manifest.body.contains(SECRET));
    wait_for_release(session, 4);
}

/// The browser has tested the shell on loopback. The API port hands over its connections in another way.
fn opens_a_shell_only_for_its_own_origin(anonymous: &Curl, session: &Curl) {
    let open = |curl: &Curl| {
        let handshake = curl.with(&["--http1.1"]).header("Connection: Upgrade").header("Upgrade: websocket");
        let handshake = handshake.header("Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==");
        handshake.header("Sec-WebSocket-Version: 13").get("/ui/shell?target=absent")
    };
    open(&same_origin(anonymous)).expect(401, "");
    open(session).expect(403, "origin");
    open(&session.header("Origin: https://other.test")).expect(403, "origin");
    open(&same_origin(session)).expect(101, "there is no app absent");
}

fn servers_share_a_session_until_it_is_revoked(stage: &Stage) {
    let (anonymous, (id, secret)) =
        (Curl::of_node(stage, "node-1"), token(stage, &["--kind", "operator", "--role", "administrator"]));
    // Otherwise a browser's user could never get past the certificate warning.
    let certificate =
        || anonymous.with(&["-w", "%{certs}"]).get("/ui/login").expect(200, "BEGIN CERTIFICATE").body;
    assert_eq!(certificate(), certificate());
    let metrics = token(stage, &["--kind", "metrics"]).1;
    same_origin(&anonymous).post("/ui/login", &format!("code={metrics}")).expect(401, "operator token");
    let cookie = log_in(&anonymous, &secret);
    let session = anonymous.header(&cookie);
    refuses_foreign_requests(&anonymous, &session, 401);
    opens_a_shell_only_for_its_own_origin(&anonymous, &session);
    session.get("/api/v1/Apps/List").expect(401, "a token is required");
    anonymous.header(&cookie.replacen('.', ".1", 1)).get("/ui").expect(401, "Log in");

    // As through a worker, which relays each connection to any server.
    let elsewhere = session.with(&["--connect-to", &format!("::{}:7400", stage.addresses()["node-2"])]);
    wait_for("node-2 to know the token", SOON, || {
        (elsewhere.get("/ui").status == 200).then_some(()).ok_or(String::new())
    });
    let ended = anonymous.header(&log_in(&anonymous, &secret));
    same_origin(&ended).post("/ui/logout", "").expect(200, "");
    ended.get("/ui").expect(401, "Log in");

    let mut stream = elsewhere.follow("/ui/apps/shop?tab=logs&live=stream");
    stream.find(HTML);
    stage.ok_at("node-1", &["user", "token", "rm", &id]);
    stream.find("event: logout");
    stream.ends();
    session.get("/ui").expect(401, "Log in");
}

fn opens_without_a_quorum(stage: &Stage) {
    let (mut local, secret) =
        (Local::start(stage), token(stage, &["--kind", "operator", "--role", "administrator"]).1);
    stage.chaos("kill node-2");
    stage.chaos("kill node-3");

    for (anonymous, code) in [local.code(), (Curl::of_node(stage, "node-1"), secret)] {
        let session = anonymous.header(&log_in(&anonymous, &code));
        wait_for("the stale notice", SOON, || {
            let page = session.get("/ui").expect(200, "").body;
            (page.contains("id=\"stale\"") && page.contains("1 of 3 nodes up")).then_some(()).ok_or(page)
        });
        session.get("/ui/apps/shop?tab=config").expect(200, "id=\"stale\"").expect(200, "NOTE");
        session.get("/ui/apps/shop?tab=releases").expect(200, "Changes from v3 to v4");
    }
}
