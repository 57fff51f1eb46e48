//! The supervisor of a Postgres member, on one node. `failover` has the tests with three.

use crate::harness::{Node, on_own_network, text, wait_for};
use crate::postgres_image;

fn query(node: &Node, sql: &str) -> Result<String, String> {
    let output = node.run(&["exec", "main", "--", "psql", "-XAtq", "-h", "/var/run/postgresql", "-c", sql]);
    if output.status.success() {
        Ok(text(&output.stdout).trim().to_owned())
    } else {
        Err(text(&output.stderr))
    }
}

fn wait_for_value(node: &Node, sql: &str, expected: &str) {
    wait_for(sql, 60, || {
        query(node, sql).and_then(|value| if value == expected { Ok(()) } else { Err(value) })
    });
}

fn shell(node: &Node, script: &str) -> bool {
    node.run(&["exec", "main", "--", "sh", "-c", script]).status.success()
}

#[test]
fn member_keeps_its_settings_and_data_and_never_replaces_lost_data() {
    on_own_network(|| {
        let Some(image) = postgres_image::archive() else { return };
        let node = Node::start();
        node.ok(&["image", "load", image.to_str().unwrap()]);
        node.ok(&["db", "add", "postgres", "main", "--image", postgres_image::TAG]);
        query(&node, "CREATE TABLE kept AS SELECT 42 AS value").unwrap();

        // The supervisor is the node's own binary.
        assert!(shell(&node, "test -x /.nodectl/nodectl"));
        assert!(!shell(&node, "rm /.nodectl/nodectl"));

        for statement in
            ["ALTER SYSTEM SET fsync = off", "ALTER SYSTEM SET work_mem = '7MB'", "SELECT pg_reload_conf()"]
        {
            query(&node, statement).unwrap();
        }
        wait_for_value(&node, "SELECT current_setting('fsync') || current_setting('work_mem')", "on7MB");

        let started = query(&node, "SELECT pg_postmaster_start_time()").unwrap();
        assert!(shell(&node, "kill -QUIT $(head -1 $PGDATA/postmaster.pid)"));
        wait_for_value(
            &node,
            &format!("SELECT value FROM kept WHERE pg_postmaster_start_time() > '{started}'"),
            "42",
        );

        assert!(shell(&node, "mv $PGDATA $PGDATA.moved"));
        wait_for("the report of the loss", 60, || {
            let status = node.ok(&["db", "show", "main"]);
            if status.contains("has lost its data") { Ok(()) } else { Err(status) }
        });
        assert!(shell(&node, "test ! -e $PGDATA -a ! -e $PGDATA.new"));
    });
}
