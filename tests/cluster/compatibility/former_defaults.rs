//! Three servers of the previous release are upgraded live, and their apps are untouched.
//!
//! When this version changes a default or adds a refusal, add an app here that relies on the former behaviour.

use super::upgrades::{cluster, released_binary, upgrade_to_another_build};
use super::wait_for_new_level;
use crate::failover::valkey::queue;
use crate::harness::{Node, get, on_own_network, text, wait_for};
use crate::outputs::Expected;
use crate::stage::SOON;
use crate::{image, postgres_image};
use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::thread;

/// Has written to the volume that it got for its image's `VOLUME`.
const NOTES: &str = "app = 'notes'\nimage = 'notes:1'";

/// Has several web instances with a volume each, a release command and a job.
const UPLOADS: &str = "
    app = 'uploads'
    image = 'shop:1'
    deploy.release_command = ['echo', 'migrated']
    process.web = { count = 2, volumes = [{ name = 'data', path = '/data', shared = false }] }
    job = [{ name = 'report', command = ['ls', '/'] }]
";

/// Has an open path on a restricted host, `basic_auth` over plain HTTP, a page that only one host restricts, an
/// authenticator that approves everyone, and a public UDP port.
const ADMIN: &str = "
    app = 'admin'
    image = 'shop:1'
    process.web.public_udp = ['5300:53']
    route = [
        { host = 'public.example.com' },
        { host = 'public.example.com', path = '/index', allow = ['192.0.2.0/24'] },
        { host = 'wiki.example.com', forward_auth = 'http://shop.internal/' },
        { host = 'admin.example.com', allow = ['192.0.2.0/24'] },
        { host = 'admin.example.com', path = '/cgi-bin', open = true },
        { host = 'staff.example.com', basic_auth = ['ada:HASH'], tls = 'off' },
    ]
";

/// Has a password in a plain variable, a worker, and a staging app on production's database, without its
/// restriction.
const STORE: &str = "
    app = 'store'
    image = 'shop:1'
    databases = ['main']
    env.SMTP_PASSWORD = 'correct-horse-battery'
    process.web = {}
    process.worker.command = ['sleep', '100000']
    route = [{ host = 'store.example.com', path = '/cgi-bin', allow = ['192.0.2.0/24'] }]
    environment.staging = { app = 'store-staging', databases = ['main'], route = [] }
";

/// A source whose image gets an env file that git ignores. A new app would be deployed from its Compose file.
const BLOG: [(&str, &str); 6] = [
    ("Dockerfile", "FROM shop:1\nCOPY . /www/"),
    ("Dockerfile.prod", "FROM shop:1"),
    ("compose.yaml", "services: { web: { build: ., expose: ['8080'] } }"),
    (".gitignore", ".env.local"),
    (".env.local", "COLOUR=green"),
    ("index.html", "first"),
];

/// The host, path and status of each request that is repeated during the upgrade.
const PAGES: [(&str, &str, u16); 14] = [
    ("shop.localhost", "/", 200),
    ("notes.localhost", "/data/note", 200),
    ("uploads.localhost", "/", 200),
    ("admin.example.com", "/", 403),
    ("admin.example.com", "/cgi-bin/who", 200),
    ("staff.example.com", "/", 401),
    ("public.example.com", "/index.html", 200),
    ("wiki.example.com", "/", 200),
    ("store-staging.localhost", "/cgi-bin/who", 200),
    ("store.localhost", "/", 200),
    ("store-staging.localhost", "/", 200),
    ("site.localhost", "/", 200),
    ("site.localhost", "/index-B4f9xQ2a.js", 200),
    ("blog.localhost", "/.env.local", 200),
];

#[test]
#[ignore = "long: just test-full"]
fn apps_that_rely_on_former_defaults_neither_restart_nor_fail_a_request() {
    let Some((released, postgres)) = released_binary().zip(postgres_image::archive()) else { return };
    let Some(valkey) = queue::image() else { return };
    on_own_network(move || {
        let mut nodes = cluster(&released, &["server", "server"]);
        let node = &nodes[0];
        let directory = tempfile::tempdir().unwrap();
        add_databases(node, &postgres, &valkey);
        deploy_apps(node, directory.path());
        // Without a role, this is an administrator's.
        let token = node.json(&["user", "token", "add", "--kind", "operator", "--expires", "30d"]);
        wait_for("every page", SOON, || wrong_pages().pop().map_or(Ok(()), Err));
        // The built-in store starts by itself.
        Expected::Output("uploads/data.2").wait(180, || node.run(&["backups", "ls", "uploads"]));
        let instances_before = instances(node);
        let database_before = database_facts(node);

        let failures = failures_during(|| {
            upgrade_to_another_build(&nodes);
            wait_for_new_level(node);
            node.ok(&["backups", "run", "uploads"]);
        });

        assert_eq!(failures, Vec::<String>::new());
        assert_eq!(instances(node), instances_before);
        assert_eq!(database_facts(node), database_before);
        assert_edits_and_rollbacks_work(node);
        assert_tasks_start_without_their_volumes(node);
        assert_source_is_built_as_before(node, &directory.path().join("blog"));
        assert_token_makes_an_administrator(node, directory.path(), token["token"].as_str().unwrap());
        nodes.reverse();
    });
}

fn add_databases(node: &Node, postgres: &Path, valkey: &Path) {
    for archive in [postgres, valkey] {
        node.ok(&["image", "load", archive.to_str().unwrap()]);
    }
    // One member, because the primary of several is switched over before its node restarts.
    node.ok(&["db", "add", "postgres", "main", "--image", postgres_image::TAG, "--members", "1"]);
    // This gets one member on any number of nodes.
    node.ok(&["db", "add", "valkey", "queue", "--image", queue::TAG]);
}

fn deploy_apps(node: &Node, directory: &Path) {
    let config = serde_json::json!({
        "Env": ["PATH=/bin"],
        "Cmd": ["httpd", "-f", "-p", "8080", "-h", "/www"],
        "Volumes": { "/www/data": {} },
        "StopSignal": "SIGKILL",
    });
    let archive = image::busybox_with_config(directory, "notes:1", &config);
    node.ok(&["image", "load", archive.to_str().unwrap()]);

    let admin = ADMIN.replace("HASH", &bcrypt::hash("secret", 4).unwrap());
    for (app, manifest) in [("notes", NOTES), ("uploads", UPLOADS), ("admin", &admin), ("store", STORE)] {
        let path = directory.join(format!("{app}.toml"));
        fs::write(&path, manifest).unwrap();
        node.ok(&["deploy", "-f", path.to_str().unwrap()]);
    }
    node.ok(&["deploy", "-f", directory.join("store.toml").to_str().unwrap(), "--environment", "staging"]);
    node.ok(&["exec", "notes", "--", "sh", "-c", "echo kept > /www/data/note"]);

    let site = [("index.html", "welcome"), ("index-B4f9xQ2a.js", "start()")];
    for (app, files) in [("site", &site[..]), ("blog", &BLOG)] {
        let source = directory.join(app);
        fs::create_dir(&source).unwrap();
        for (name, content) in files {
            fs::write(source.join(name), content).unwrap();
        }
        node.ok(&["deploy", source.to_str().unwrap()]);
    }
    node.ok(&["config", "set", "-a", "blog", "REGION=eu"]);
}

fn assert_tasks_start_without_their_volumes(node: &Node) {
    node.ok(&["job", "run", "uploads/report"]);
    node.ok(&["run", "-a", "uploads", "--", "echo"]);
}

/// The deploy needs no consent, makes no project, and keeps the variable of a command.
fn assert_source_is_built_as_before(node: &Node, source: &Path) {
    fs::write(source.join("index.html"), "second").unwrap();
    let output = node.run(&["deploy", source.to_str().unwrap(), "--verbose"]);
    let printed = text(&output.stdout) + &text(&output.stderr);
    assert!(output.status.success(), "{printed}");
    for line in
        ["building Dockerfile, and not Dockerfile.prod", "the image has .env.local, which git ignores"]
    {
        assert!(printed.contains(line), "{line}: {printed}");
    }

    let seen = node.ok(&["exec", "blog", "--", "sh", "-c", "echo $REGION $(cat /www/index.html)"]);
    assert_eq!(seen.trim(), "eu second");
}

fn assert_token_makes_an_administrator(node: &Node, home: &Path, token: &str) {
    for arguments in [&["login", "127.0.0.1", "--token", token][..], &["tenant", "add", "acme"]] {
        let mut command = node.command(arguments);
        command.env_remove("NODECTL_ADDR").env_remove("XDG_CONFIG_HOME").env("HOME", home);
        let output = command.output().unwrap();
        assert!(output.status.success(), "{output:?}");
    }
}

fn assert_edits_and_rollbacks_work(node: &Node) {
    for app in ["uploads", "admin", "store-staging", "site"] {
        node.ok(&["config", "set", "-a", app, "MODE=new"]);
        node.ok(&["rollback", app]);
    }
    assert_eq!(wrong_pages(), Vec::<String>::new());
    let password = node.ok(&["exec", "store-staging", "--", "sh", "-c", "echo $SMTP_PASSWORD"]);
    assert_eq!(password.trim(), "correct-horse-battery");

    node.ok(&["exec", "store-staging", "--", "wget", "-qO", "/dev/null", "http://store.internal/"]);
    let status = node.json(&["status", "store-staging"]).to_string();
    assert!(status.contains("environment staging can reach production's"), "{status}");
    assert!(
        status.contains("production's route store.example.com/cgi-bin restricts the same page"),
        "{status}"
    );

    let status = node.json(&["status", "admin"]).to_string();
    for exposure in [
        "public.example.com/ is exposed",
        "suffixes such as public.example.com/index.json are not restricted",
        "route wiki.example.com/ admits everyone",
        "public UDP port 5300 bypasses the host's firewall",
    ] {
        assert!(status.contains(exposure), "{exposure}: {status}");
    }
}

/// The app, id and attempt of every instance.
fn instances(node: &Node) -> BTreeSet<(String, u64, u64)> {
    let mut found = BTreeSet::new();
    for app in ["shop", "notes", "uploads", "admin", "store", "store-staging", "site", "blog", "queue"] {
        for instance in node.json(&["status", app])["apps"][0]["instances"].as_array().unwrap() {
            let number = |field: &str| instance[field].as_u64().unwrap();
            found.insert((app.to_owned(), number("id"), number("attempt")));
        }
    }
    assert_eq!(found.len(), 14, "{found:?}");
    found
}

fn database_facts(node: &Node) -> String {
    let query = "SELECT pg_postmaster_start_time(), current_setting('max_connections')";
    node.ok(&["db", "connect", "main", "--superuser", "-Atq", "-c", query])
}

fn wrong_pages() -> Vec<String> {
    let check = |(host, path, status): (&str, &str, u16)| match get(host, path) {
        Ok(response) if response.status == status => None,
        Ok(response) => Some(format!("{host}{path}: {}", response.status)),
        Err(error) => Some(format!("{host}{path}: {error}")),
    };
    PAGES.into_iter().filter_map(check).collect()
}

/// Requests every page over and over while `change` runs.
fn failures_during(change: impl FnOnce() + Send) -> Vec<String> {
    let mut failures = Vec::new();
    thread::scope(|scope| {
        let changing = scope.spawn(change);
        while !changing.is_finished() {
            crate::load::pace();
            failures.extend(wrong_pages());
        }
    });
    failures
}
