//! The ordinary care of a Postgres database on one node: settings, passwords, a full disk and a major upgrade.

use crate::harness::{Disk, Node, on_own_network, text, wait_for};
use crate::outputs::Expected;
use crate::postgres_image::{self, TAG};
use std::path::Path;

const SHOP: &str = "app = 'shop'\nimage = 'postgres:test'\n[process.idle]\ncommand = ['sleep', '1000']\n\
                    memory = '32MB'\nstop.grace = '1s'\n";

pub fn create(node: &Node, image: &Path) {
    node.ok(&["image", "load", image.to_str().unwrap()]);
    node.ok(&["db", "add", "postgres", "main", "--image", TAG, "--memory", "200MB"]);
}

pub fn deploy_shop(node: &Node) {
    let dir = tempfile::tempdir().unwrap();
    let manifest = dir.path().join("shop.toml");
    std::fs::write(&manifest, SHOP).unwrap();
    node.ok(&["db", "attach", "main", "-a", "shop"]);
    node.ok(&["deploy", "-f", manifest.to_str().unwrap()]);
}

pub fn superuser(node: &Node, database: &str, statements: &[&str]) -> String {
    let mut words = vec!["db", "connect", database, "--superuser", "-Atq", "-v", "ON_ERROR_STOP=1"];
    words.extend(statements.iter().flat_map(|statement| ["-c", statement]));
    node.ok(&words).trim().to_owned()
}

/// Runs psql in the app `shop`, where `url` may be `$DATABASE_URL`.
pub fn from_shop(node: &Node, url: &str, sql: &str) -> Result<String, String> {
    let output = node.run(&["exec", "shop", "--", "sh", "-c", &format!("psql \"{url}\" -Atqc '{sql}'")]);
    if output.status.success() {
        Ok(text(&output.stdout).trim().to_owned())
    } else {
        Err(text(&output.stderr))
    }
}

pub fn refusal(node: &Node, words: &[&str]) -> String {
    let output = node.run(words);
    assert!(!output.status.success(), "{words:?} succeeded");
    text(&output.stderr)
}

pub fn wait_for_output(node: &Node, words: &[&str], wanted: &str) {
    Expected::Output(wanted).wait(120, || node.run(words));
}

pub fn wait_for_error(node: &Node, words: &[&str], wanted: &str) {
    Expected::Error(wanted).wait(120, || node.run(words));
}

fn restart(node: &Node) {
    let started = superuser(node, "main", &["SELECT pg_postmaster_start_time()"]);
    node.ok(&["restart", "main"]);
    let is_new = format!("SELECT 'restarted' WHERE pg_postmaster_start_time() > '{started}'");
    wait_for_output(node, &["db", "connect", "main", "--superuser", "-Atc", &is_new], "restarted\n");
    wait_for_output(node, &["db", "show", "main"], "  ready");
}

#[test]
fn settings_are_checked_reloaded_or_restarted_for_and_reverted() {
    on_own_network(|| {
        let Some(image) = postgres_image::archive() else { return };
        let node = Node::start();
        create(&node, &image);
        let started = superuser(&node, "main", &["SELECT pg_postmaster_start_time()"]);

        for (setting, cause) in [
            ("fsync=off", "failover and backups depend on it"),
            ("work_mem=much", "invalid value for parameter \"work_mem\""),
            ("shared_preload_libraries=pg_trigram", "pg_trigram"),
            ("session_preload_libraries=pg_trigram", "pg_trigram"),
            ("shared_buffers=1GB", "a member has 200"),
        ] {
            let message = refusal(&node, &["db", "set", "main", setting]);
            assert!(message.contains(cause), "{message}");
        }
        assert_eq!(node.ok(&["db", "set", "main", "Work_Mem='9MB'"]), "work_mem=9MB\n");
        let shown = superuser(&node, "main", &["SHOW work_mem", "SELECT pg_postmaster_start_time()"]);
        assert_eq!(shown, format!("9MB\n{started}"));

        // Only a real start finds out that these do not go together.
        let broken = ["db", "set", "main", "huge_pages=on", "shared_memory_type=sysv"];
        assert!(refusal(&node, &broken).contains("did not start"));
        node.ok(&["db", "set", "main", "max_connections=50", "--unset", "work_mem"]);
        assert_eq!(superuser(&node, "main", &["SHOW max_connections", "SHOW work_mem"]), "50\n2MB");

        let altered =
            ["ALTER SYSTEM SET max_connections = 60", "ALTER SYSTEM SET shared_preload_libraries = 'typo'"];
        superuser(&node, "main", &altered);
        wait_for_output(&node, &["db", "show", "main"], "some wait for `nodectl restart main`");
        wait_for_output(&node, &["logs", "main"], "ALTER SYSTEM of shared_preload_libraries was undone");
        restart(&node);
        assert_eq!(superuser(&node, "main", &["SHOW max_connections"]), "60");
        assert_eq!(node.ok(&["db", "set", "main"]), "max_connections=60\n");

        superuser(&node, "main", &["ALTER ROLE ALL SET idle_session_timeout = '50ms'"]);
        node.ok(&["db", "fork", "main", "copy"]);
        wait_for_output(&node, &["db", "set", "copy"], "max_connections=60");
    });
}

#[test]
fn revoked_password_stays_revoked_and_a_new_one_reaches_the_apps() {
    on_own_network(|| {
        let Some(image) = postgres_image::archive() else { return };
        let node = Node::start();
        create(&node, &image);
        deploy_shop(&node);
        let first = node.ok(&["db", "url", "main"]).trim().to_owned();
        assert_eq!(from_shop(&node, &first, "SELECT 1").as_deref(), Ok("1"));

        // Version 0.3 wrote no comment.
        superuser(&node, "main", &["ALTER ROLE app NOLOGIN", "COMMENT ON ROLE replicator IS NULL"]);
        restart(&node);
        assert!(from_shop(&node, &first, "SELECT 1").unwrap_err().contains("not permitted to log in"));

        node.ok(&["db", "password", "main"]);
        restart(&node);
        assert!(from_shop(&node, &first, "SELECT 1").unwrap_err().contains("password authentication failed"));
        for url in ["$DATABASE_URL", node.ok(&["db", "url", "main"]).trim()] {
            assert_eq!(from_shop(&node, url, "SELECT session_user").as_deref(), Ok("app"));
        }
        assert_eq!(superuser(&node, "main", &["SELECT count(*) FROM pg_roles WHERE rolname ~ '^app'"]), "1");
        assert!(refusal(&node, &["rollback", "shop", "v1"]).contains("only in edits or databases"));

        node.ok(&["config", "set", "LATER=1", "-a", "shop"]);
        node.ok(&["rollback", "shop", "v1"]);
        assert_eq!(from_shop(&node, "$DATABASE_URL$LATER", "SELECT session_user").as_deref(), Ok("app"));
    });
}

#[test]
fn full_disk_is_reported_and_leaves_room_to_drop_a_table() {
    on_own_network(|| {
        let Some(image) = postgres_image::archive() else { return };
        let mut node = Node::start();
        node.interrupt();
        let disk = Disk::at(&node.data.join("volumes"), 300 << 20);
        node.start_again(&[]);
        create(&node, &image);
        deploy_shop(&node);
        from_shop(&node, "$DATABASE_URL", "CREATE TABLE big AS SELECT generate_series(1, 1000)").unwrap();

        let ballast = disk.fill();
        wait_for_output(&node, &["db", "show", "main"], "degraded");
        wait_for_output(&node, &["why", "main"], "database main is out of disk space");
        wait_for_output(&node, &["db", "show", "main"], "member 1 is running out of disk space");
        wait_for("read-only sessions", 60, || {
            let shown = from_shop(&node, "$DATABASE_URL", "SHOW transaction_read_only")?;
            if shown == "on" { Ok(()) } else { Err(shown) }
        });
        let reserve = node.data.join("volumes/default/main/data.1/data/reserve");
        wait_for("the reserve", 60, || if reserve.exists() { Err("it is kept".into()) } else { Ok(()) });
        node.ok(&["db", "connect", "main", "-c", "CREATE TABLE kept AS TABLE big; DROP TABLE big"]);

        std::fs::remove_file(ballast).unwrap();
        wait_for_output(&node, &["db", "show", "main"], "  ready");
        wait_for("a write", 60, || from_shop(&node, "$DATABASE_URL", "DELETE FROM kept"));
    });
}

#[test]
fn upgrade_into_a_new_database_takes_the_whole_server_or_changes_nothing() {
    on_own_network(|| {
        let Some(image) = postgres_image::archive() else { return };
        let node = Node::start();
        create(&node, &image);
        deploy_shop(&node);
        node.ok(&["db", "set", "main", "work_mem=9MB"]);
        superuser(
            &node,
            "main",
            &[
                "CREATE ROLE reader",
                "ALTER DATABASE app SET timezone = 'Europe/Oslo'",
                "ALTER ROLE ALL SET lock_timeout = '7s'",
                "SET ROLE app",
                "CREATE TABLE users AS SELECT generate_series(1, 50000)",
                "CREATE DATABASE \"app queue\"",
                "\\connect \"app queue\" app",
                "CREATE TABLE jobs AS SELECT 7 AS id",
            ],
        );
        let warnings = text(&node.run(&["db", "dump", "main", "/dev/null"]).stderr);
        for part in ["roles reader", "TimeZone"] {
            assert!(warnings.contains(part), "{warnings}");
        }

        // A dump loads this view without a search path, in which its function fails.
        let upgrade = ["db", "upgrade", "main", "--image", TAG, "--into", "next"];
        superuser(
            &node,
            "main",
            &[
                "CREATE FUNCTION size() RETURNS bigint LANGUAGE plpgsql AS 'BEGIN RETURN (SELECT count(*) FROM users); END'",
                "CREATE MATERIALIZED VIEW sized AS SELECT size()",
            ],
        );
        assert!(refusal(&node, &upgrade).contains("relation \"users\" does not exist"));
        assert_eq!(from_shop(&node, "$DATABASE_URL", "SELECT count(*) FROM users").as_deref(), Ok("50000"));
        wait_for_error(&node, &["db", "show", "next"], "there is no database next");
        superuser(&node, "main", &["DROP MATERIALIZED VIEW sized"]);

        let old_url = node.ok(&["db", "url", "main"]);
        node.ok(&upgrade);
        let facts = "INSERT INTO users VALUES (0); SELECT count(*) FROM users; SHOW timezone; SHOW lock_timeout; SHOW work_mem";
        assert_eq!(from_shop(&node, "$DATABASE_URL", facts).as_deref(), Ok("50001\nEurope/Oslo\n7s\n9MB"));
        assert_eq!(node.ok(&["db", "connect", "next", "-d", "app queue", "-Atc", "TABLE jobs"]), "7\n");
        assert_eq!(superuser(&node, "next", &["SELECT 'reader'::regrole"]), "reader");

        assert!(from_shop(&node, old_url.trim(), "SELECT 1").unwrap_err().contains("too many connections"));
        assert_eq!(superuser(&node, "main", &["SELECT count(*) FROM users"]), "50000");
    });
}
