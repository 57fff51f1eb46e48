//! Masked forks, their refreshes and their failures.

use crate::harness::{Node, on_own_network, text, wait_for};
use crate::postgres::upkeep::{create, refusal, superuser, wait_for_output};
use crate::postgres_image;
use std::process::Command;

const PRIVATE: &str = "ann@private.test";
const MASK: &str = "\u{feff}UPDATE customers\r\nSET email = 'customer' || id || '@example.com';\r\n";

fn add_customers(node: &Node) {
    let table = format!("CREATE TABLE customers AS SELECT 1 AS id, '{PRIVATE}' AS email");
    superuser(
        node,
        "main",
        &[&table, "CREATE MATERIALIZED VIEW emails AS SELECT email FROM customers", "ANALYZE"],
    );
}

/// The files that have `value` in the node's logs and volumes, with the trash but without the original.
fn files_with(node: &Node, value: &str) -> String {
    let mut grep = Command::new("grep");
    grep.args(["-rlF", "--devices=skip", "--exclude-dir=main", value, "volumes", "logs"]);
    text(&grep.current_dir(&node.data).output().unwrap().stdout)
}

/// The node unlinks the files of a purged volume in the background.
fn wait_until_no_file_is_private(node: &Node) {
    wait_for("the deletion of the temporary copy's files", 120, || {
        let files = files_with(node, PRIVATE);
        if files.is_empty() { Ok(()) } else { Err(files) }
    });
}

fn write_mask(directory: &tempfile::TempDir, sql: &str) -> String {
    let path = directory.path().join("mask.sql");
    std::fs::write(&path, sql).unwrap();
    path.to_str().unwrap().to_owned()
}

#[test]
fn masked_fork_has_no_original_value_in_any_file() {
    on_own_network(|| {
        let Some(image) = postgres_image::archive() else { return };
        let node = Node::start();
        let directory = tempfile::tempdir().unwrap();
        create(&node, &image);
        add_customers(&node);

        node.ok(&["db", "fork", "main", "staging", "--mask", &write_mask(&directory, MASK)]);

        assert_eq!(superuser(&node, "staging", &["TABLE emails"]), "customer1@example.com");
        assert_ne!(files_with(&node, "customer1@example.com"), "");
        wait_until_no_file_is_private(&node);
        assert_eq!(superuser(&node, "main", &["TABLE emails"]), PRIVATE);
        assert!(!node.ok(&["db", "ls"]).contains("mask-"));
        assert!(!node.ok(&["volume", "ls", "--deleted"]).contains("mask-"));
        assert!(node.ok(&["db", "show", "main"]).contains("masks     previews"));
    });
}

#[test]
fn refresh_repeats_the_mask_and_a_failed_one_exposes_nothing() {
    on_own_network(|| {
        let Some(image) = postgres_image::archive() else { return };
        let node = Node::start();
        let directory = tempfile::tempdir().unwrap();
        crate::templates::turn_on_backups(&node);
        create(&node, &image);
        add_customers(&node);

        // Postgres's own message for the first one quotes the address.
        for (sql, cause) in [
            ("SELECT 1;\nSELECT email::int FROM customers;", "at line 2: a value has the wrong form"),
            ("BEGIN; UPDATE customers SET email = '';", "lacks its COMMIT"),
        ] {
            let message =
                refusal(&node, &["db", "fork", "main", "staging", "--mask", &write_mask(&directory, sql)]);
            assert!(message.contains(cause) && !message.contains(PRIVATE), "{message}");
            for listing in [&["volume", "ls"][..], &["volume", "ls", "--deleted"], &["db", "backups"]] {
                let listed = node.ok(listing);
                assert!(!listed.contains("staging") && !listed.contains("mask-"), "{listed}");
            }
            wait_until_no_file_is_private(&node);
            node.ok(&["db", "rm", "staging", "--yes"]);
        }
        assert!(!node.ok(&["db", "show", "main"]).contains("masks"));

        node.ok(&["db", "fork", "main", "staging", "--mask", &write_mask(&directory, MASK)]);
        superuser(&node, "main", &[&format!("INSERT INTO customers VALUES (2, '{PRIVATE}')")]);
        let refresh = ["db", "restore", "main", "--name", "staging", "--keep-name"];
        node.ok(&refresh);
        let emails = "SELECT string_agg(email, ' ' ORDER BY id) FROM customers";
        assert_eq!(superuser(&node, "staging", &[emails]), "customer1@example.com customer2@example.com");
        wait_until_no_file_is_private(&node);
        node.ok(&["db", "rm", "staging-old", "--yes", "--purge"]);

        superuser(&node, "main", &["ALTER TABLE customers RENAME email TO address"]);
        assert!(refusal(&node, &refresh).contains("a column does not exist"));
        wait_for_output(&node, &["db", "connect", "staging", "-Atc", emails], "customer2@example.com");
    });
}
