//! Compares the plans in `stored_plans.txt`, whose work the leader does later, with a real node before and after.

use super::table::{self, Workspace};
use crate::harness::on_own_network;
use crate::json_api::Curl;
use crate::postgres_image;
use std::collections::BTreeSet;

#[test]
#[ignore = "long: just test-full"]
fn a_restore_or_an_upgrade_changes_nothing_that_its_plan_has_not_named() {
    on_own_network(|| {
        let Some(postgres) = postgres_image::archive() else { return };
        let workspace = Workspace::start();
        workspace.ok(&format!("nodectl image load {}", postgres.display()));
        let dashboard = workspace.dashboard(&workspace.address());

        let table = table::read("stored_plans.txt").replace("$POSTGRES", postgres_image::TAG);
        for line in table.lines() {
            if let Some(script) = line.strip_prefix("$ ") {
                workspace.ok(script);
            } else if let Some(row) = line.strip_prefix("check ") {
                check(&workspace.ok(&format!("echo \"{row}\"")), &dashboard.session, &workspace);
            }
        }
    });
}

fn check(row: &str, session: &Curl, workspace: &Workspace) {
    let cells: Vec<&str> = row.trim().split(" | ").collect();
    let action = cells[0];
    let form = table::form(&cells[1..]);
    let facts = || {
        let script = concat!("python3 ", env!("CARGO_MANIFEST_DIR"), "/tests/cluster/dashboard/facts.py");
        BTreeSet::from_iter(workspace.ok(script).lines().map(str::to_owned))
    };

    let before = facts();
    let preview = session.post(&format!("/ui/do/try/{action}"), &form).expect(200, "fingerprint").json();
    assert_eq!(facts(), before, "the dry run of {row} changed something");
    let confirmed = format!("{form}&plan={}", preview["fingerprint"].as_str().unwrap());
    session.post(&format!("/ui/do/{action}"), &confirmed).expect(200, "message");

    let plan = preview["plan"].as_str().unwrap();
    let after = facts();
    assert_ne!(after, before, "{row} changed nothing");
    for fact in before.symmetric_difference(&after) {
        let name = fact.split(' ').next().unwrap();
        assert!(plan.contains(name), "{row} changed {fact:?}, but its plan is {plan}");
    }
}
