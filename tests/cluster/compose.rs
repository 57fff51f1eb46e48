//! Compose projects, deployed as one unit.

use crate::containers::load;
use crate::harness::{Node, on_own_network, text, wait_for};
use crate::templates::turn_on_backups;
use serde_json::{Value, json};
use std::fs;
use std::process::Output;

const PROJECT: &str = "
services:
  db:
    image: box:1
    expose: [8080]
    volumes: ['./data:/www']
    healthcheck: { test: 'wget -qO- http://db:8080/index.html', interval: 1s }
  prepare:
    image: box:1
    command: sh -c 'wget -qO- http://db:8080/index.html >>/shared/runs'
    volumes: ['shared:/shared']
    depends_on: { db: { condition: service_healthy } }
  web:
    image: box:1
    ports: ['80:8080']
    secrets: [token]
    environment: ['GREETING=hello ${SHOP_VISITOR:-you}']
    volumes: ['shared:/shared:ro', './site.conf:/etc/site.conf:ro']
    depends_on: { prepare: { condition: service_completed_successfully } }
volumes: { shared: }
secrets: { token: { file: token.txt } }
";

fn write(node: &Node, project: &str, name: &str, content: &str) -> String {
    let path = node.data.with_file_name(project).join(name);
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(&path, content).unwrap();
    path.to_str().unwrap().to_owned()
}

fn create(node: &Node, project: &str) -> String {
    for name in ["data/index.html", "site.conf", "token.txt"] {
        write(node, project, name, &format!("{project} "));
    }
    write(node, project, "compose.yaml", PROJECT)
}

/// The result of each service, in the order of the deploy.
#[track_caller]
fn results(output: &Output) -> Vec<String> {
    let stdout = text(&output.stdout);
    let summary: Value = serde_json::from_str(stdout.lines().last().unwrap_or("{}")).unwrap();
    let apps = summary["apps"].as_array().unwrap_or_else(|| panic!("{output:?}"));
    apps.iter().map(|app| app["result"].as_str().unwrap().to_owned()).collect()
}

#[test]
fn a_project_deploys_in_order_and_a_second_deploy_changes_only_what_changed() {
    on_own_network(|| {
        let node = Node::start();
        load(&node, "box:1", json!({}));
        let deploy = |file: &str| results(&node.run(&["deploy", "-f", file, "-o", "json"]));
        let seen = |app: &str| {
            node.ok(&["exec", "-a", app, "--", "cat", "/shared/runs", "/etc/site.conf", "/run/secrets/token"])
        };

        let (shop, wiki) = (create(&node, "shop"), create(&node, "wiki"));
        assert_eq!(deploy(&shop), ["deployed", "completed", "deployed"]);
        assert_eq!(deploy(&wiki), ["deployed", "completed", "deployed"]);
        assert_eq!(deploy(&shop), ["unchanged"; 3]);
        assert_eq!((seen("shop-web"), seen("wiki-web")), ("shop ".repeat(3), "wiki ".repeat(3)));

        write(&node, "shop", "token.txt", "new");
        write(&node, "shop", "data/index.html", "not copied again");
        assert_eq!(deploy(&shop), ["unchanged", "completed", "deployed"]);
        assert_eq!(seen("shop-web"), "shop shop shop new");

        write(&node, "shop", "site.conf", "not uploaded");
        node.ok(&["project", "set", "shop", "SHOP_VISITOR=Ann"]);
        assert_eq!(node.ok(&["exec", "-a", "shop-web", "--", "sh", "-c", "echo $GREETING"]), "hello Ann\n");
        assert_eq!(seen("shop-web"), "shop shop shop new");

        node.ok(&["project", "rm", "shop", "--volumes"]);
        let projects = node.json(&["project", "ls"]);
        assert_eq!(projects["projects"].as_array().unwrap().len(), 1);
        assert_eq!(node.json(&["project", "show", "wiki"])["state"], "running");
    });
}

#[test]
fn backup_and_restore_repeat_no_completed_task_and_a_copy_shares_no_host_path() {
    on_own_network(|| {
        let node = Node::start();
        load(&node, "box:1", json!({}));
        turn_on_backups(&node);
        let rows = write(&node, "host", "rows", "");
        let host = std::path::Path::new(&rows).parent().unwrap().to_str().unwrap();
        fs::set_permissions(&rows, std::os::unix::fs::PermissionsExt::from_mode(0o666)).unwrap();
        fs::write(node.data.join("allowed-host-paths"), host).unwrap();
        let services = format!(
            "services:
              web: {{ image: 'box:1', expose: [8080], volumes: ['data:/data'] }}
              import: {{ image: 'box:1', command: sh -c 'echo row >>/host/rows', volumes: ['{host}:/host'] }}
            \nvolumes: {{ data: }}"
        );
        node.ok(&["deploy", "-f", &write(&node, "shop", "compose.yaml", &services)]);
        wait_for("the import", 60, || {
            let status = node.ok(&["project", "show", "shop"]);
            if status.contains("completed") { Ok(()) } else { Err(status) }
        });

        let backup = node.run(&["project", "backup", "shop", "--stop"]);
        node.ok(&["project", "restore", "shop"]);
        assert_eq!(fs::read_to_string(&rows).unwrap(), "row\n");
        assert!(text(&backup.stderr).contains(&format!("lacks the host path {host}")), "{backup:?}");

        let copy = node.run(&["project", "restore", "shop", "--to", "copy"]);
        assert!(text(&copy.stderr).contains("would write to the original's host path"), "{copy:?}");
        assert_eq!(node.json(&["project", "ls"])["projects"].as_array().unwrap().len(), 1);
    });
}

#[test]
fn a_service_that_crashes_until_its_peers_are_up_is_tried_again() {
    on_own_network(|| {
        let node = Node::start();
        load(&node, "box:1", json!({}));
        let services = "services:
          a: { image: 'box:1', command: sh -c 'sleep 8; httpd -f -p 80', expose: [80], volumes: ['./up:/up'] }
          api: { image: 'box:1', depends_on: [a] }
          front: { image: 'box:1', command: sh -c 'wget -qO- api:8080 && httpd -f -p 80', expose: [80], volumes: ['./up:/up'] }";
        write(&node, "shop", "up/picture", "picture");

        let output =
            node.run(&["deploy", "-f", &write(&node, "shop", "compose.yaml", services), "-o", "json"]);
        assert_eq!(results(&output), ["deployed"; 3]);
        assert_eq!(node.ok(&["exec", "-a", "shop-front", "--", "cat", "/up/picture"]), "picture");
    });
}

#[test]
fn a_refused_project_changes_nothing_and_a_failed_one_stops_there() {
    on_own_network(|| {
        let node = Node::start();
        load(&node, "box:1", json!({}));
        let file = create(&node, "shop");
        let with = |services: &str| {
            let other = write(&node, "shop", "other.yaml", &format!("services: {services}"));
            node.run(&["deploy", "-f", &file, "-f", &other, "--remove-orphans", "-o", "json"])
        };

        for (services, reason) in [
            ("{web: {network_mode: host}}", "host network"),
            ("{web: {mem_limit: 9t}}", "nothing was deployed"),
        ] {
            let output = with(services);
            assert!(!output.status.success() && text(&output.stderr).contains(reason), "{output:?}");
            assert_eq!(node.json(&["project", "ls"])["projects"], json!([]));
        }

        let failed = with("{prepare: {command: sh -c 'exit 3'}}");
        assert_eq!(results(&failed), ["deployed", "failed", "skipped"]);
        assert!(!failed.status.success());

        let task = "{prepare: !reset null, web: !reset null, job: {image: 'box:1', command: ls /, x-nodectl: {once: true}}}";
        assert_eq!(results(&with(task)), ["unchanged", "completed"]);
        assert_eq!(results(&with(task)), ["unchanged"; 2]);
        assert_eq!(node.json(&["project", "show", "shop"])["services"].as_array().unwrap().len(), 2);
    });
}

#[test]
fn writes_to_mounted_files_survive_restarts_and_deploys() {
    on_own_network(|| {
        let node = Node::start();
        load(&node, "box:1", json!({}));
        let services = "services:
          app: { image: 'box:1', expose: [8080], user: '1000', volumes: ['./site:/site', './users.json:/site/users.json'] }";
        let file = write(&node, "shop", "compose.yaml", services);
        let deploy = |page: &str| {
            write(&node, "shop", "site/index.php", page);
            write(&node, "shop", "users.json", "none ");
            assert_eq!(results(&node.run(&["deploy", "-f", &file, "-o", "json"])), ["deployed"]);
        };
        let inside = |script: &str| node.ok(&["exec", "-a", "shop-app", "--", "sh", "-ec", script]);

        deploy("one ");
        inside("echo -n 'upload ' >/site/new.jpg; echo -n ann >/site/users.json");
        node.ok(&["restart", "shop-app"]);
        assert_eq!(inside("cd /site; cat index.php new.jpg users.json"), "one upload ann");

        deploy("two ");
        assert_eq!(inside("cd /site; cat index.php new.jpg users.json"), "two upload ann");

        let run = node.ok(&["run", "-a", "shop-app", "--", "cat", "/site/index.php", "/site/new.jpg"]);
        assert_eq!(run, "two upload ");
    });
}

#[test]
fn services_start_and_end_as_under_docker() {
    on_own_network(|| {
        let node = Node::start();
        load(&node, "box:1", json!({}));
        let services = "services:
          gateway:
            image: box:1
            ports: ['7777:7777']
            volumes: ['data:/data']
            healthcheck: { test: 'wget -qO- http://backend:8080/', interval: 1s, timeout: 2s }
          backend: { image: 'box:1', restart: always, depends_on: [gateway] }
          import: { image: 'box:1', command: sh -c 'echo row >>/data/rows', volumes: ['data:/data'] }
          migrate:
            image: box:1
            restart: on-failure
            command: sh -c 'echo try >>/data/tries; [ -e /data/tried ] || { touch /data/tried; exit 1; }'
            volumes: ['data:/data']";

        let file = write(&node, "shop", "compose.yaml", services);
        node.ok(&["deploy", "-f", &file]);
        wait_for("both tasks to complete", 120, || {
            let status = node.json(&["project", "show", "shop"]);
            let services = status["services"].as_array().unwrap();
            let completed = services.iter().filter(|service| service["state"] == "completed");
            if completed.count() == 2 { Ok(()) } else { Err(status.to_string()) }
        });
        assert_eq!(results(&node.run(&["deploy", "-f", &file, "-o", "json"])), ["unchanged"; 4]);

        let inside = |script: &str| node.ok(&["exec", "-a", "shop-gateway", "--", "sh", "-ec", script]);
        assert_eq!(inside("cat /data/rows /data/tries"), "row\ntry\ntry\n");
        assert!(inside("busybox nslookup -type=a backend 127.0.0.11").contains("Name:"));
    });
}

#[test]
fn a_failed_task_runs_again_only_at_the_next_deploy() {
    on_own_network(|| {
        let node = Node::start();
        load(&node, "box:1", json!({}));
        let deploy = |script: &str| {
            let services = format!(
                "services:
                  app: {{ image: 'box:1', restart: always, volumes: ['data:/data'] }}
                  task: {{ image: 'box:1', command: sh -c '{script}', volumes: ['data:/data'] }}"
            );
            node.run(&["deploy", "-f", &write(&node, "shop", "compose.yaml", &services)])
        };
        let wait_until = |state: &str| {
            wait_for(state, 120, || {
                let status = node.json(&["project", "show", "shop"]);
                if status["services"][1]["state"] == state { Ok(()) } else { Err(status.to_string()) }
            })
        };
        let inside = |script: &str| node.ok(&["exec", "-a", "shop-app", "--", "sh", "-ec", script]);

        assert!(deploy("echo one >>/data/runs").status.success());
        wait_until("completed");

        // The deploy fails only if the task does within a second.
        deploy("echo two >>/data/runs; ls /data/fixed");
        wait_until("down");

        inside("touch /data/fixed");
        assert!(deploy("echo two >>/data/runs; ls /data/fixed").status.success());
        wait_until("completed");
        assert_eq!(inside("cat /data/runs"), "one\ntwo\ntwo\n");
    });
}
