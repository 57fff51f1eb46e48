//! Apps of the previous release that this version would deploy differently, or refuse, are untouched by an upgrade.

use super::upgrades::{cluster, released_binary, upgrade_to_another_build};
use super::wait_for_new_level;
use crate::harness::{Node, get, on_own_network, text, wait_for};
use crate::outputs::Expected;
use crate::stage::SOON;
use crate::{image, postgres_image};
use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::thread;

/// Has written to its image's `VOLUME`, without a volume.
const NOTES: &str = "app = 'notes'\nimage = 'notes:1'";

/// Has several web instances with a volume each, and tasks that mount none.
const UPLOADS: &str = "
    app = 'uploads'
    image = 'shop:1'
    deploy.release_command = ['echo', 'migrated']
    process.web = { count = 2, volumes = [{ name = 'data', path = '/data' }] }
    job = [{ name = 'report', command = ['ls', '/'] }]
";

/// Has a narrower route without its host's restriction, and `basic_auth` over plain HTTP.
const ADMIN: &str = "
    app = 'admin'
    image = 'shop:1'
    route = [
        { host = 'admin.example.com', allow = ['192.0.2.0/24'] },
        { host = 'admin.example.com', path = '/cgi-bin', timeout = '5m' },
        { host = 'staff.example.com', basic_auth = ['ada:HASH'] },
    ]
";

/// Has a password in a plain variable, a worker with the former grace, and a staging app on production's database.
const STORE: &str = "
    app = 'store'
    image = 'shop:1'
    databases = ['main']
    env.SMTP_PASSWORD = 'correct-horse-battery'
    process.web = {}
    process.worker.command = ['sleep', '100000']
    environment.staging.app = 'store-staging'
";

/// The host, path and status of each request that is repeated during the upgrade.
const PAGES: [(&str, &str, u16); 9] = [
    ("shop.localhost", "/", 200),
    ("notes.localhost", "/note", 200),
    ("uploads.localhost", "/", 200),
    ("admin.example.com", "/", 403),
    ("admin.example.com", "/cgi-bin/who", 200),
    ("staff.example.com", "/", 401),
    ("store.localhost", "/", 200),
    ("store-staging.localhost", "/", 200),
    ("site.localhost", "/dump.sql", 200),
];

#[test]
#[ignore = "long: just test-full"]
fn apps_that_rely_on_former_defaults_neither_restart_nor_fail_a_request() {
    let Some((released, postgres)) = released_binary().zip(postgres_image::archive()) else { return };
    on_own_network(move || {
        let mut nodes = cluster(&released, &["server", "server"]);
        let node = &nodes[0];
        let directory = tempfile::tempdir().unwrap();
        deploy_apps(node, directory.path(), &postgres);
        wait_for("every page", SOON, || wrong_pages().pop().map_or(Ok(()), Err));
        let instances_before = instances(node);
        let database_before = database_facts(node);

        let failures = failures_during(|| {
            upgrade_to_another_build(&nodes);
            wait_for_new_level(node);
            // The built-in store starts by itself.
            Expected::Output("uploads/data.2").wait(180, || node.run(&["backups", "ls", "uploads"]));
        });

        assert_eq!(failures, Vec::<String>::new());
        assert_eq!(instances(node), instances_before);
        assert_eq!(database_facts(node), database_before);
        assert_new_rules_apply_only_to_deploys(node, directory.path());
        nodes.reverse();
    });
}

fn deploy_apps(node: &Node, directory: &Path, postgres: &Path) {
    let config = serde_json::json!({
        "Env": ["PATH=/bin"],
        "Cmd": ["httpd", "-f", "-p", "8080", "-h", "/www"],
        "Volumes": { "/www": {} },
        "StopSignal": "SIGKILL",
    });
    for archive in [&image::busybox_with_config(directory, "notes:1", &config), postgres] {
        node.ok(&["image", "load", archive.to_str().unwrap()]);
    }
    // One member, because the primary of several is switched over before its node restarts.
    node.ok(&["db", "add", "postgres", "main", "--image", postgres_image::TAG, "--members", "1"]);

    let admin = ADMIN.replace("HASH", &bcrypt::hash("secret", 4).unwrap());
    for (app, manifest) in [("notes", NOTES), ("uploads", UPLOADS), ("admin", &admin), ("store", STORE)] {
        let path = directory.join(format!("{app}.toml"));
        fs::write(&path, manifest).unwrap();
        node.ok(&["deploy", "-f", path.to_str().unwrap()]);
    }
    node.ok(&["deploy", "-f", directory.join("store.toml").to_str().unwrap(), "--environment", "staging"]);
    node.ok(&["exec", "notes", "--", "sh", "-c", "echo kept > /www/note; echo rows > /www/notes.db"]);

    let site = directory.join("site");
    fs::create_dir(&site).unwrap();
    fs::write(site.join("index.html"), "welcome").unwrap();
    fs::write(site.join("dump.sql"), "-- PostgreSQL database dump\nINSERT INTO users VALUES (1);\n").unwrap();
    node.ok(&["deploy", site.to_str().unwrap()]);
}

fn assert_new_rules_apply_only_to_deploys(node: &Node, directory: &Path) {
    for (app, exposed) in [("admin", "admin.example.com/cgi-bin"), ("site", "dump.sql")] {
        let status = node.run(&["status", app]);
        let printed = text(&[status.stdout, status.stderr].concat());
        assert!(printed.contains(exposed), "{printed}");
    }

    let path = directory.join("admin.toml");
    fs::write(&path, fs::read_to_string(&path).unwrap().replace("5m", "6m")).unwrap();
    let refused = node.run(&["deploy", "-f", path.to_str().unwrap()]);
    assert!(!refused.status.success() && text(&refused.stderr).contains("open = true"), "{refused:?}");

    for app in ["uploads", "admin", "store-staging", "site"] {
        node.ok(&["config", "set", "-a", app, "MODE=new"]);
        node.ok(&["rollback", app]);
    }
    assert_eq!(wrong_pages(), Vec::<String>::new());
}

/// The app, id and attempt of every instance.
fn instances(node: &Node) -> BTreeSet<(String, u64, u64)> {
    let mut found = BTreeSet::new();
    for app in ["shop", "notes", "uploads", "admin", "store", "store-staging", "site"] {
        for instance in node.json(&["status", app])["apps"][0]["instances"].as_array().unwrap() {
            let number = |field: &str| instance[field].as_u64().unwrap();
            found.insert((app.to_owned(), number("id"), number("attempt")));
        }
    }
    assert_eq!(found.len(), 12, "{found:?}");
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
