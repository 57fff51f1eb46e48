//! An app uses a real Postgres on its node's loopback address, and then moves the data into a managed database.

use crate::harness::{Node, on_own_network, text, wait_for};
use crate::postgres_image::{self, TAG};
use crate::stage::SOON;
use std::io::Write;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

const NOBODY: u32 = 65534;

/// A Postgres of the host, which listens only on 127.0.0.1:5433.
struct OldDatabase {
    server: Child,
    directory: tempfile::TempDir,
}

impl OldDatabase {
    fn start() -> Self {
        let directory = tempfile::tempdir().unwrap();
        std::os::unix::fs::chown(directory.path(), Some(NOBODY), Some(NOBODY)).unwrap();
        let initdb =
            program("initdb", directory.path()).args(["-D", "data", "-U", "old", "-N"]).output().unwrap();
        assert!(initdb.status.success(), "{}", text(&initdb.stderr));

        let mut server = program("postgres", directory.path());
        server.args(["-D", "data", "-h", "127.0.0.1", "-p", "5433", "-k", ""]).stderr(Stdio::null());
        let database = Self { server: server.spawn().unwrap(), directory };
        wait_for("Postgres", SOON, || database.client("psql", &["-c", "CREATE TABLE orders (item text)"]));
        database
    }

    fn client(&self, name: &str, arguments: &[&str]) -> Result<String, String> {
        let mut client = program(name, self.directory.path());
        let output = client.args(arguments).arg("postgresql://old@127.0.0.1:5433/postgres").output().unwrap();
        if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
    }

    fn wait_for_sleepers(&self, expected: &str) {
        let query = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep'";
        wait_for("the app's connections", SOON, || {
            let count = self.client("psql", &["-Atc", query])?;
            if count.trim() == expected { Ok(()) } else { Err(count) }
        });
    }
}

impl Drop for OldDatabase {
    fn drop(&mut self) {
        crate::harness::signal(self.server.id() as i32, libc::SIGQUIT);
        let _ = self.server.wait();
    }
}

fn program(name: &str, directory: &Path) -> Command {
    let versions = std::fs::read_dir("/usr/lib/postgresql").unwrap().flatten();
    let path: PathBuf =
        versions.map(|it| it.path().join("bin").join(name)).filter(|it| it.exists()).max().unwrap();
    let mut command = Command::new(path);
    command.current_dir(directory).uid(NOBODY).gid(NOBODY).env_clear();
    command
}

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

fn with_input(node: &Node, line: &str, input: &str) {
    let mut child = node.command(&words(line)).stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap();
    child.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
    assert!(child.wait().unwrap().success(), "{line}");
}

/// Runs `sql` in the app, with the app's URL.
fn query(node: &Node, sql: &str) -> Command {
    node.command(&["exec", "shop", "--", "sh", "-c", &format!("psql \"$DATABASE_URL\" -qAtc \"{sql}\"")])
}

fn result_of(node: &Node, sql: &str) -> String {
    let output = query(node, sql).stdin(Stdio::null()).output().unwrap();
    assert!(output.status.success(), "{sql}: {}", text(&output.stderr));
    text(&output.stdout).trim().to_owned()
}

#[test]
fn app_uses_the_postgres_of_its_host_until_the_data_is_imported() {
    let Some(archive) = postgres_image::archive() else { return };
    on_own_network(move || {
        let old = OldDatabase::start();
        let node = Node::start();
        let name = node.json(&["node", "ls"])["nodes"][0]["name"].as_str().unwrap().to_owned();

        for (options, expected) in [
            ("--tcp-port 5432 --address 127.0.0.1:5433".to_owned(), "it is an address of a node"),
            (format!("--tcp-port 8080 --node {name}"), "one of nodectl's own ports"),
        ] {
            let refusal = text(&node.run(&words(&format!("ingress outside add olddb {options}"))).stderr);
            assert!(refusal.contains(expected), "{refusal}");
        }
        node.ok(&words(&format!(
            "ingress outside add olddb --tcp-port 5432 --node {name} --address 127.0.0.1:5433"
        )));

        node.ok(&["image", "load", archive.to_str().unwrap()]);
        let manifest = old.directory.path().join("shop.toml");
        let process = "[process.main]\ncommand = 'sleep 3600'\nstop = { signal = 'KILL' }\n";
        std::fs::write(&manifest, format!("app = 'shop'\nimage = '{TAG}'\n{process}")).unwrap();
        node.ok(&["deploy", "-f", manifest.to_str().unwrap()]);
        with_input(&node, "secret set DATABASE_URL -a shop", "postgresql://old@olddb.internal:5432/postgres");
        result_of(&node, "INSERT INTO orders VALUES ('tea')");

        let mut sleeper = query(&node, "SELECT pg_sleep(3600)").stdin(Stdio::null()).spawn().unwrap();
        old.wait_for_sleepers("1");
        node.ok(&words("ingress outside rm olddb"));
        let status = wait_for("the reset", SOON, || sleeper.try_wait().unwrap().ok_or_else(String::new));
        assert_eq!(status.code(), Some(2), "psql reports a lost connection");

        node.ok(&words(&format!("db add postgres main --image {TAG}")));
        node.ok(&words("app stop shop"));
        with_input(&node, "db import main", &old.client("pg_dump", &[]).unwrap());
        node.ok(&words("config unset DATABASE_URL -a shop --no-deploy"));
        node.ok(&words("db attach main -a shop"));
        let started = text(&node.run(&words("app start shop")).stderr);
        assert!(started.contains("warning: v2 starts with its old variables"), "{started}");

        node.ok(&words("app stop shop"));
        node.ok(&["deploy", "-f", manifest.to_str().unwrap()]);
        assert_eq!(result_of(&node, "SELECT current_user, item FROM orders"), "app|tea");
    });
}
