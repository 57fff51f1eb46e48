//! The logins of a Postgres database, and their figures in its status: TLS, users, further databases and
//! the use of connections.

use crate::harness::{Node, on_own_network, wait_for};
use crate::postgres::upkeep::{create, deploy_shop, from_shop, refusal, superuser, wait_for_output};
use crate::postgres_image::{self, TAG};
use serde_json::Value;

fn new_url(node: &Node, words: &[&str]) -> String {
    node.ok(words).trim().to_owned()
}

fn assert_fails(node: &Node, url: &str, sql: &str, cause: &str) {
    let message = from_shop(node, url, sql).unwrap_err();
    assert!(message.contains(cause), "{sql}: {message}");
}

/// Leaves `count` sessions in a transaction, and waits until they are there.
fn hold_sessions(node: &Node, url: &str, count: u32) {
    let script =
        format!("for n in $(seq {count}); do psql '{url}' -c 'SELECT pg_sleep(600)' >/dev/null 2>&1 & done");
    node.ok(&["exec", "shop", "--", "sh", "-c", &format!("trap '' HUP; {script}")]);
    wait_for_sessions(node, count);
}

fn wait_for_sessions(node: &Node, count: u32) {
    wait_for("the sessions", 60, || {
        let found =
            superuser(node, "main", &["SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep'"]);
        if found == count.to_string() { Ok(()) } else { Err(found) }
    });
}

#[test]
fn users_get_their_own_access_which_a_fork_does_not_inherit() {
    on_own_network(|| {
        let Some(image) = postgres_image::archive() else { return };
        let node = Node::start();
        create(&node, &image);
        deploy_shop(&node);
        let app = new_url(&node, &["db", "url", "main"]);
        let is_encrypted = "SELECT ssl FROM pg_stat_ssl WHERE pid = pg_backend_pid()";
        assert_eq!(from_shop(&node, &app, is_encrypted).as_deref(), Ok("f"));
        assert_eq!(from_shop(&node, &app.replace("=disable", "=require"), is_encrypted).as_deref(), Ok("t"));

        let reader = new_url(&node, &["db", "user", "add", "main", "reports", "--read-only"]);
        let writer = new_url(&node, &["db", "user", "add", "main", "Ann-B"]);
        assert!(
            refusal(&node, &["db", "user", "add", "main", "reports"]).contains("has a user reports already")
        );
        assert!(refusal(&node, &["db", "user", "rm", "main", "app"]).contains("reserved"));

        // As Rails and Prisma do it.
        let in_database = |url: &str, name: &str| url.replace("/app?", &format!("/{name}?"));
        from_shop(&node, &in_database(&app, "postgres"), "CREATE DATABASE app_queue").unwrap();
        from_shop(&node, &in_database(&app, "app_queue"), "CREATE TABLE jobs AS SELECT 7").unwrap();
        from_shop(&node, &writer, "CREATE SCHEMA later; CREATE TABLE later.t AS SELECT 42").unwrap();
        assert_eq!(from_shop(&node, &reader, "TABLE later.t").as_deref(), Ok("42"));
        assert_eq!(from_shop(&node, &in_database(&reader, "app_queue"), "TABLE jobs").as_deref(), Ok("7"));
        from_shop(&node, &app, "CREATE DATABASE bare TEMPLATE template0").unwrap();
        from_shop(&node, &in_database(&app, "bare"), "CREATE TABLE t AS SELECT 8").unwrap();
        wait_for("the grant", 60, || from_shop(&node, &in_database(&reader, "bare"), "TABLE t"));
        for catalog in ["pg_authid", "pg_shadow", "pg_user_mapping"] {
            assert_fails(&node, &reader, &format!("TABLE {catalog}"), "permission denied");
        }
        assert_fails(&node, &reader, "DELETE FROM later.t", "read-only transaction");
        for sql in ["DELETE FROM later.t", "CREATE TABLE own ()", "SET ROLE app"] {
            assert_fails(&node, &reader, &format!("BEGIN READ WRITE; {sql}"), "permission denied");
        }

        node.ok(&["db", "fork", "main", "copy"]);
        assert_fails(&node, &reader.replace("@main.", "@copy."), "SELECT", "password authentication failed");
        assert!(node.ok(&["db", "user", "ls", "copy"]).contains("disabled"));
        let copy_reader = new_url(&node, &["db", "password", "copy", "--user", "reports"]);
        assert_eq!(from_shop(&node, &copy_reader, "TABLE later.t").as_deref(), Ok("42"));

        hold_sessions(&node, &writer, 1);
        node.ok(&["db", "user", "rm", "main", "Ann-B"]);
        wait_for_sessions(&node, 0);
        node.ok(&["db", "user", "add", "main", "Ann-B", "--read-only"]);
        assert_fails(&node, &writer, "SELECT", "password authentication failed");
        from_shop(&node, &app, "INSERT INTO later.t VALUES (1)").unwrap();

        node.ok(&["db", "password", "main", "--now"]);
        node.ok(&["db", "upgrade", "main", "--image", TAG, "--into", "next"]);
        let moved = reader.replace("@main.", "@next.");
        assert_eq!(from_shop(&node, &moved, "SELECT count(*) FROM later.t").as_deref(), Ok("2"));
        assert!(node.ok(&["db", "user", "ls", "next"]).contains("reports"));
    });
}

#[test]
fn restore_brings_back_no_removed_user_and_no_replaced_password() {
    on_own_network(|| {
        let Some(image) = postgres_image::archive() else { return };
        let node = Node::start();
        crate::templates::turn_on_backups(&node);
        create(&node, &image);
        deploy_shop(&node);
        let [kept, removed, granted, replaced] = ["kept", "removed", "granted", "replaced"]
            .map(|user| new_url(&node, &["db", "user", "add", "main", user]));
        superuser(&node, "main", &["CREATE TABLE t AS SELECT 1", "GRANT SELECT ON t TO granted"]);
        wait_for("the first backup", 90, || {
            let output = node.run(&["db", "restore", "main", "--name", "first"]);
            if output.status.success() { Ok(()) } else { Err(format!("{output:?}")) }
        });
        let now = "SELECT to_char(now() AT TIME ZONE 'UTC', 'YYYY-MM-DD\"T\"HH24:MI:SS.US\"Z\"')";
        let before = superuser(&node, "main", &[now]);

        node.ok(&["db", "user", "rm", "main", "removed"]);
        node.ok(&["db", "user", "rm", "main", "granted"]);
        node.ok(&["db", "password", "main", "--user", "replaced"]);
        node.ok(&["db", "restore", "main", "--at", &before, "--keep-name"]);

        assert_eq!(from_shop(&node, &kept, "SELECT 1").as_deref(), Ok("1"));
        for url in [&removed, &granted, &replaced] {
            assert_fails(&node, url, "SELECT", "password authentication failed");
        }
        let users = node.ok(&["db", "user", "ls", "main"]);
        assert!(
            users.contains("replaced") && !users.contains("removed") && !users.contains("granted"),
            "{users}"
        );
        node.ok(&["db", "user", "add", "main", "granted"]);
    });
}

#[test]
fn status_counts_connections_and_an_alert_comes_before_their_limit() {
    on_own_network(|| {
        let Some(image) = postgres_image::archive() else { return };
        let node = Node::start();
        create(&node, &image);
        deploy_shop(&node);
        node.ok(&["db", "set", "main", "max_connections=14"]);

        hold_sessions(&node, &new_url(&node, &["db", "url", "main"]), 8);
        wait_for_output(&node, &["db", "show", "main"], "8 of 14 connections");
        wait_for_output(&node, &["db", "show", "main"], "member 1 is running out of connections");
        wait_for_output(&node, &["alert", "ls"], "database-connections");
        assert_eq!(from_shop(&node, "$DATABASE_URL", "SELECT 1").as_deref(), Ok("1"));

        let status: Value = serde_json::from_str(&node.ok(&["db", "show", "main", "-o", "json"])).unwrap();
        let figure = |name: &str| status["usage"][name].as_u64().unwrap();
        let size: u64 = superuser(&node, "main", &["SELECT sum(pg_database_size(oid)) FROM pg_database"])
            .parse()
            .unwrap();
        assert!(figure("size_bytes").abs_diff(size) < size / 10, "{size}: {status}");
        assert!(figure("longest_transaction_seconds") >= 10, "{status}");
        assert!((1..figure("disk_bytes")).contains(&figure("disk_free_bytes")), "{status}");

        let end = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE wait_event = 'PgSleep'";
        superuser(&node, "main", &[end]);
        wait_for("the warning to end", 60, || {
            let status = node.ok(&["db", "show", "main"]);
            if status.contains("running out of connections") { Err(status) } else { Ok(()) }
        });
    });
}

#[test]
fn why_names_a_blocking_session_without_its_values_and_kill_ends_it() {
    on_own_network(|| {
        let Some(image) = postgres_image::archive() else { return };
        let node = Node::start();
        create(&node, &image);
        deploy_shop(&node);
        from_shop(&node, "$DATABASE_URL", "CREATE TABLE locked (card int)").unwrap();
        let start = |sql: &str| {
            let script = format!("trap '' HUP; psql \"$DATABASE_URL\" -c '{sql}' >/dev/null 2>&1 &");
            node.ok(&["exec", "shop", "--", "sh", "-c", &script]);
        };
        start("LOCK locked; SELECT pg_sleep(600)");
        wait_for_sessions(&node, 1);
        start("INSERT INTO locked VALUES (424242)");

        wait_for_output(&node, &["why", "shop"], "`INSERT INTO locked VALUES (?)` has waited");
        let pid =
            superuser(&node, "main", &["SELECT pid FROM pg_stat_activity WHERE wait_event = 'PgSleep'"]);
        assert!(node.ok(&["why", "shop"]).contains(&format!("db kill main {pid}`")));
        assert!(!node.ok(&["db", "show", "main", "-o", "json"]).contains("VALUES (424242"));

        let own = superuser(
            &node,
            "main",
            &["SELECT min(pid) FROM pg_stat_activity WHERE application_name = 'nodectl'"],
        );
        assert!(refusal(&node, &["db", "kill", "main", &own]).contains("no client of main has the session"));
        node.ok(&["db", "kill", "main", &pid]);
        wait_for_output(&node, &["db", "connect", "main", "-c", "TABLE locked"], "424242");
    });
}
