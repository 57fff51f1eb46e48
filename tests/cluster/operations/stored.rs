//! Stored operations on one node: conflicts, Ctrl-C, and one that needs a person.

use super::interruptions::ENDLESS_COPY;
use super::lab::assert_contains;
use crate::containers::load;
use crate::harness::{Node, on_own_network, signal, text};
use crate::postgres::upkeep::{
    create, deploy_shop, from_shop, refusal, superuser, wait_for_error, wait_for_output,
};
use crate::postgres_image::{self, TAG};
use std::io::{BufRead, BufReader};
use std::process::{Child, Stdio};

fn latest_id(node: &Node) -> String {
    node.json(&["operation", "ls"])["operations"][0]["id"].as_str().unwrap().to_owned()
}

/// Returns once the command has printed `progress`.
fn start_until(node: &Node, words: &[&str], progress: &str) -> Child {
    let (reader, writer) = std::io::pipe().unwrap();
    let child = node
        .command(words)
        .stdin(Stdio::null())
        .stdout(writer.try_clone().unwrap())
        .stderr(writer)
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(reader).lines().map(Result::unwrap).inspect(|line| eprintln!("{line}"));
    assert!(lines.any(|line| line.contains(progress)), "{words:?} ended without {progress:?}");
    std::thread::spawn(move || lines.for_each(drop));
    child
}

/// Sends Ctrl-C, and returns the exit status.
fn interrupt(mut child: Child) -> Option<i32> {
    signal(child.id() as i32, libc::SIGINT);
    child.wait().unwrap().code()
}

#[test]
fn running_upgrade_is_named_refuses_conflicts_and_is_undone_by_ctrl_c() {
    on_own_network(|| {
        let Some(image) = postgres_image::archive() else { return };
        let node = Node::start();
        create(&node, &image);
        deploy_shop(&node);
        node.ok(&["db", "connect", "main", "-c", ENDLESS_COPY]);

        let client = start_until(
            &node,
            &["db", "upgrade", "main", "--image", TAG, "--into", "next"],
            "copying database app",
        );
        let id = latest_id(&node);
        for command in ["db show main", "why main", "why shop", "status shop"] {
            let output = node.run(&Vec::from_iter(command.split(' ')));
            assert_contains(&(text(&output.stdout) + &text(&output.stderr)), &id);
        }
        for command in
            ["db password main", "db set main work_mem=9MB", "db attach next -a blog", "db user add main ann"]
        {
            assert_contains(&refusal(&node, &Vec::from_iter(command.split(' '))), &id);
        }
        let dump = node.data.with_file_name("fix.sql");
        std::fs::write(&dump, "DELETE FROM slow;").unwrap();
        assert_contains(&refusal(&node, &["db", "import", "main", dump.to_str().unwrap()]), &id);
        node.ok(&["db", "fork", "main", "copy"]);
        assert_eq!(node.ok(&["db", "connect", "copy", "-Atc", "TABLE slow"]), "900\n");

        assert_eq!(interrupt(client), Some(1));
        assert_eq!(node.json(&["operation", "show", &id])["state"], "undone");
        assert_eq!(from_shop(&node, "$DATABASE_URL", "DELETE FROM slow RETURNING i").as_deref(), Ok("900"));
        wait_for_error(&node, &["db", "show", "next"], "there is no database next");
    });
}

#[test]
fn operation_that_cannot_be_undone_raises_an_alert_and_resumes() {
    on_own_network(|| {
        let Some(image) = postgres_image::archive() else { return };
        let node = Node::start();
        create(&node, &image);
        deploy_shop(&node);
        // A temporary role cannot be dropped while it owns something in another database.
        let in_postgres = |sql: &str| superuser(&node, "main", &["\\connect postgres", sql]);
        in_postgres("CREATE ROLE app_rotation_0; CREATE SCHEMA kept AUTHORIZATION app_rotation_0");

        assert_contains(
            &refusal(&node, &["db", "password", "main", "--now"]),
            "blocked at step drop-temporary-login",
        );
        let id = latest_id(&node);
        wait_for_output(&node, &["alert", "ls"], "operation-blocked");
        assert_contains(&refusal(&node, &["operation", "cancel", &id]), "cannot be undone");

        in_postgres("DROP SCHEMA kept");
        assert_contains(&node.ok(&["operation", "resume", &id]), "is done");
    });
}

#[test]
fn crash_loop_after_a_password_change_does_not_bring_back_the_old_password() {
    on_own_network(|| {
        let Some(image) = postgres_image::archive() else { return };
        let node = Node::start();
        create(&node, &image);
        let manifest = node.data.with_file_name("shop.toml");
        let shop = "app = 'shop'\nimage = 'postgres:test'\ndatabases = ['main']\n[process.idle]\nmemory = '32MB'\n\
                    command = 'trap exit TERM; sleep 1000 & wait; sleep 0.2; exit 1'\n";
        std::fs::write(&manifest, shop).unwrap();
        node.ok(&["deploy", "-f", manifest.to_str().unwrap()]);
        node.ok(&["db", "password", "main", "--now"]);

        // The file tells a new container from one that is about to exit.
        let once = |script: &str| format!("test ! -e /dev/shm/crashed && {script}");
        let crash = once("killall sleep && touch /dev/shm/crashed && echo $((6 * 7000))");
        let connect = once("psql $DATABASE_URL -Atc 'SELECT 6 * 7000'");
        for script in [&crash, &crash, &crash, &connect] {
            wait_for_output(&node, &["exec", "shop", "--", "sh", "-c", script], "42000");
        }
        assert!(!node.ok(&["events"]).contains("reverted"));
    });
}

#[test]
fn password_change_waits_for_a_job_and_a_revocation_skips_the_canary() {
    on_own_network(|| {
        let Some(image) = postgres_image::archive() else { return };
        let node = Node::start();
        create(&node, &image);
        let manifest = node.data.with_file_name("shop.toml");
        let shop = "app = 'shop'\nimage = 'postgres:test'\ndatabases = ['main']\n\
                    [process.web]\nport = 8080\nmemory = '32MB'\ndisposable = true\n\
                    command = 'trap exit TERM; httpd -f -p 8080 & wait'\n\
                    [[job]]\nname = 'bills'\nschedule = '@yearly'\n\
                    command = 'echo billing; until psql $DATABASE_URL -c \"TABLE paid\"; do sleep 0.5; done'\n";
        std::fs::write(&manifest, shop).unwrap();
        node.ok(&["deploy", "-f", manifest.to_str().unwrap()]);

        let mut job = start_until(&node, &["job", "run", "shop/bills"], "billing");
        let mut change = start_until(&node, &["db", "password", "main"], "job shop/bills still uses");
        node.ok(&["db", "connect", "main", "-c", "CREATE TABLE paid ()"]);
        assert!(job.wait().unwrap().success());
        assert!(change.wait().unwrap().success());

        node.ok(&["app", "stop", "shop"]);
        node.ok(&["app", "set", "deploy.strategy=canary", "-a", "shop"]);
        node.ok(&["app", "start", "shop"]);
        let mut change = start_until(&node, &["db", "password", "main", "--now"], "deploying shop");
        wait_for_output(&node, &["operation", "show", &latest_id(&node)], "is done");
        assert!(change.wait().unwrap().success());
    });
}

#[test]
fn backup_on_a_cordoned_node_resumes_the_services_in_order() {
    on_own_network(|| {
        let node = Node::start();
        load(&node, "box:1", serde_json::json!({}));
        let path = node.data.with_file_name("compose.yaml");
        let file = "name: site\nvolumes: { data: }\nservices:
  store:
    image: box:1
    command: sh -c 'trap exit TERM; sleep 1; echo store >>/data/starts; touch /dev/shm/up; sleep 900 & wait'
    volumes: ['data:/data']
    healthcheck: { test: 'test -e /dev/shm/up', interval: 1s, retries: 200 }
  api:
    image: box:1
    command: sh -c 'trap exit TERM; echo api >>/data/starts; sleep 900 & wait'
    volumes: ['data:/data']
    depends_on: { store: { condition: service_healthy } }";
        std::fs::write(&path, file).unwrap();
        node.ok(&["deploy", "-f", path.to_str().unwrap()]);
        node.ok(&["backups", "set", "--store", node.data.with_file_name("store").to_str().unwrap()]);

        node.ok(&["node", "cordon", node.json(&["volume", "ls"])["volumes"][0]["node"].as_str().unwrap()]);
        node.ok(&["project", "backup", "site", "--stop"]);
        wait_for_output(
            &node,
            &["exec", "site-api", "--", "cat", "/data/starts"],
            "store\napi\nstore\napi\n",
        );
    });
}

#[test]
fn migration_that_ctrl_c_skipped_runs_with_the_next_deploy() {
    on_own_network(|| {
        let node = Node::start();
        load(&node, "box:1", serde_json::json!({}));
        let path = node.data.with_file_name("compose.yaml");
        let write = |check: &str| {
            let file = format!(
                "name: site\nvolumes: {{ data: }}\nservices:
  db: {{ image: 'box:1', volumes: ['data:/data'], healthcheck: {{ test: '{check}', interval: 1s, retries: 200 }} }}
  migrate:
    image: box:1
    command: sh -c 'echo ran >>/data/runs'
    volumes: ['data:/data']
    x-nodectl: {{ once: true }}
    depends_on: {{ db: {{ condition: service_healthy }} }}"
            );
            std::fs::write(&path, file).unwrap();
        };
        let deploy = ["deploy", "-f", path.to_str().unwrap()];
        write("test -e /data");
        node.ok(&deploy);

        write("test -e /data/open");
        assert_eq!(interrupt(start_until(&node, &deploy, "deploying site-db")), Some(130));
        wait_for_output(
            &node,
            &["exec", "site-db", "--", "sh", "-c", "touch /data/open && echo opened"],
            "opened",
        );
        for _ in 0..2 {
            node.ok(&deploy);
            assert_eq!(node.ok(&["exec", "site-db", "--", "cat", "/data/runs"]), "ran\nran\n");
        }
    });
}
