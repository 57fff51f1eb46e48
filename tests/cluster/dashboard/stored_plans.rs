//! Compares the plans whose work comes after the reply with real nodes before and after. A table has these rows:
//!
//! ```text
//! $ SCRIPT
//! check ACTION | FIELD=VALUE…    a dialog
//! call METHOD JSON               a request, with single quotes
//! ```
//!
//! The shell expands the last two. Each line of `facts.py` that changes must be named in their plan.

use super::repository::{Forge, TOKEN};
use super::table::{self, Workspace};
use crate::harness::on_own_network;
use crate::json_api::Curl;
use crate::operations::lab::{wait_for_text, with_lab};
use crate::postgres_image;
use prost::Message;
use prost_reflect::{DescriptorPool, DynamicMessage};
use serde_json::json;
use std::collections::BTreeSet;

#[test]
#[ignore = "long: just test-full"]
fn a_restore_or_an_upgrade_changes_nothing_that_its_plan_has_not_named() {
    on_own_network(|| {
        let Some(postgres) = postgres_image::archive() else { return };
        let workspace = Workspace::start();
        workspace.ok(&format!("nodectl image load {}", postgres.display()));
        follow(&table::read("stored_plans.txt").replace("$POSTGRES", postgres_image::TAG), &workspace);
    });
}

#[test]
#[ignore = "long: just test-full"]
fn maintenance_of_a_node_changes_nothing_that_its_plan_has_not_named() {
    with_lab(|lab| {
        let server = lab.init("");
        let worker = lab.boot(2);
        // The reboot never happens, so its operation waits.
        worker.shell(&format!(
            "NODECTL_REBOOT_COMMAND=true \"$NODECTL\" join 10.77.0.1 --token {} --data-dir d2 >d2.log 2>&1 &",
            server.token("worker")
        ));
        wait_for_text("ready: ", || worker.log());
        follow(&table::read("node_plans.txt"), &Workspace::at(lab.path("d1/api.sock")));
    });
}

#[test]
#[ignore = "long: just test-full"]
fn a_deploy_of_a_repository_changes_nothing_that_its_plan_has_not_named() {
    on_own_network(|| {
        let Some(postgres) = postgres_image::archive() else { return };
        let workspace = Workspace::start();
        // The image of a deployment file's database has the official name.
        workspace.ok(&format!("mkdir pg && tar -C pg -xf {}", postgres.display()));
        workspace.ok(&format!("sed -i s/{}/postgres:19/ pg/manifest.json", postgres_image::TAG));
        workspace.ok("(cd pg && tar -c *) | nodectl image load -");
        let _forge = Forge::start(workspace.directory.path(), "127.0.0.1:3000");
        follow(&table::read("repository_plans.txt").replace("$TOKEN", TOKEN), &workspace);
    });
}

#[test]
#[ignore = "long: just test-full"]
fn a_stop_of_a_job_or_task_changes_nothing_that_its_plan_has_not_named() {
    on_own_network(|| follow(&table::read("job_plans.txt"), &Workspace::start()));
}

fn follow(table: &str, workspace: &Workspace) {
    let dashboard = workspace.dashboard(&workspace.address());
    let api = Curl::new("http://localhost").with(&["--unix-socket", workspace.socket().to_str().unwrap()]);
    let expand = |row: &str| workspace.ok(&format!("echo \"{row}\"")).trim().to_owned();
    for line in table.lines() {
        match line.split_once(' ') {
            Some(("$", script)) => drop(workspace.ok(script)),
            Some(("check", row)) => check_dialog(&expand(row), &dashboard.session, workspace),
            Some(("call", row)) => check_call(&expand(row).replace('\'', "\""), &api, workspace),
            _ => assert!(line.is_empty() || line.starts_with('#'), "unknown row: {line}"),
        }
    }
}

fn check_dialog(row: &str, session: &Curl, workspace: &Workspace) {
    let cells: Vec<&str> = row.split(" | ").collect();
    let action = cells[0];
    let form = table::form(&cells[1..]);

    let show = || session.post(&format!("/ui/do/try/{action}"), &form).expect(200, "fingerprint").json();
    compare(row, workspace, show, |fingerprint| {
        let reply = session.post(&format!("/ui/do/{action}"), &format!("{form}&plan={fingerprint}"));
        // A result is a message, or a dialog with the next steps.
        let result = if action == "repo-connect" { "Connected" } else { "message" };
        reply.expect(200, result);
    });
}

fn check_call(row: &str, api: &Curl, workspace: &Workspace) {
    let (method, body) = row.split_once(' ').unwrap();
    let (service, name) = method.split_once('/').unwrap();
    let pool = DescriptorPool::decode(nodectl_proto::DESCRIPTORS).unwrap();
    let service = pool.get_service_by_name(&format!("nodectl.v1.{service}")).unwrap();
    let input = service.methods().find(|known| known.name() == name).unwrap().input();
    let message = DynamicMessage::deserialize(input, &mut serde_json::Deserializer::from_str(body)).unwrap();
    let request =
        json!({"method": method, "request": data_encoding::BASE64.encode(&message.encode_to_vec())});

    let show = || api.post("/api/v1/DryRuns/Show", &request.to_string()).expect(200, "fingerprint").json();
    compare(row, workspace, show, |fingerprint| {
        api.header(&format!("nodectl-plan: {fingerprint}"))
            .post(&format!("/api/v1/{method}"), body)
            .expect(200, "");
    });
}

fn compare(row: &str, workspace: &Workspace, show: impl Fn() -> serde_json::Value, confirm: impl Fn(&str)) {
    let facts = || {
        let script = concat!("python3 ", env!("CARGO_MANIFEST_DIR"), "/tests/cluster/dashboard/facts.py");
        BTreeSet::from_iter(workspace.ok(script).lines().map(str::to_owned))
    };
    let before = facts();
    let changes = || {
        let after = facts();
        let added = after.difference(&before).filter(|fact| !fact.starts_with('+'));
        Vec::from_iter(before.difference(&after).chain(added).cloned())
    };

    let images = || workspace.ok("nodectl image ls | awk '{ print $1, $2 }'");
    let images_before = images();
    let preview = show();
    assert_eq!(images(), images_before, "the dry run of {row} moved an image's name");
    assert_eq!(changes(), [""; 0], "the dry run of {row} changed something");
    confirm(preview["fingerprint"].as_str().unwrap());

    let plan = ["plan", "details", "effects", "apps"].map(|part| preview[part].to_string()).join(" ");
    let changes = changes();
    println!("{row}\n  {plan}\n  {changes:?}");
    assert!(!changes.is_empty(), "{row} changed nothing");
    for fact in changes {
        let name = fact.trim_start_matches('+').split(' ').next().unwrap();
        assert!(plan.contains(name), "{row} changed {fact:?}, but its plan is {plan}");
    }
}
