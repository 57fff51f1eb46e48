//! The changes of users that an incident lists, the requests for a removed host, and gauges.

use super::*;
use crate::history::changes::Changes;
use nodectl_model::audit::{AuditEntry, AuditOutcome};
use nodectl_model::cluster::settings::SettingChange;
use nodectl_model::ids::TenantName;
use nodectl_model::task::Task;

/// Adds a call in `tenant` to the audit log.
fn record(server: &mut Server, second: u64, user: &str, tenant: &str, [method, app, detail]: [&str; 3]) {
    let entry = AuditEntry {
        at: Timestamp::from_unix_ms(START_MS + second * 1000),
        user: user.into(),
        method: method.into(),
        tenant: Some(TenantName::new(tenant).unwrap()),
        app: app.into(),
        target: app.into(),
        detail: detail.into(),
        outcome: if user == "intruder" { AuditOutcome::Refused } else { AuditOutcome::Ok },
        ..AuditEntry::default()
    };
    server.world.state.audit.restore(entry, true);
}

/// The marks of `shop`, which was restarted at second 21, for the owner of `tenants`.
fn seen(server: &Server, tenants: &[&str]) -> Vec<String> {
    let state = &server.world.state;
    let range = v1::TimePeriod { from_ms: START_MS, until_ms: u64::MAX };
    let changes =
        Changes::during(state, range, |tenant| tenant.is_some_and(|it| tenants.contains(&it.as_str())));

    let restart = Entry::observation(START_MS + 21_000, "restarted", "shop".into(), "restart".into());
    let mut marks = marks::of_app(&[restart]);
    changes.add_own(state.app(&key("shop")).unwrap(), &mut marks);
    marks.sort();
    marks.into_iter().map(|mark| format!("{} [{}]", mark.message, mark.by)).collect()
}

#[test]
fn changes_are_listed_only_for_those_who_may_read_their_audit_log() {
    let mut server = Server::new();
    record(&mut server, 10, "ann", "default", ["Edits/RemoveDomain", "shop", "shop.test"]);
    record(&mut server, 11, "ann", "default", ["Edits/RemoveDomain", "shop", "a.test dry run"]);
    record(&mut server, 12, "intruder", "default", ["Instances/Exec", "shop", "sh"]);
    record(&mut server, 13, "red", "red", ["Instances/Exec", "shop", "sh"]);
    record(&mut server, 19, "ann", "default", ["Apps/Restart", "shop", ""]);
    record(&mut server, 20, "bob", "default", ["Apps/Restart", "shop", ""]);
    record(&mut server, 30, "red", "red", ["Network/Revoke", "api", "from default/shop"]);
    record(&mut server, 31, "red", "red", ["Network/Revoke", "api", "from default/blog"]);

    assert_eq!(seen(&server, &[]), ["restart []"]);
    assert_eq!(seen(&server, &["default"]), ["domain removed: shop.test [ann]", "restart [bob]"]);
    assert_eq!(
        seen(&server, &["red"]),
        ["restart []", "allowance revoked: calls to red/api from default/shop [red]"]
    );
}

#[test]
fn calls_are_described_in_words_and_a_new_allowance_is_no_suspect() {
    let mut server = Server::new();
    record(&mut server, 30, "ann", "default", ["Network/Allow", "shop", "from red"]);
    record(&mut server, 31, "ann", "default", ["DatabaseAdmin/RemoveUser", "shop", "analyst"]);
    record(&mut server, 32, "ann", "default", ["Instances/Exec", "shop", "psql (8 arguments)"]);
    assert_eq!(
        seen(&server, &["default"]),
        ["restart []", "database user removed: analyst [ann]", "psql session in shop [ann]"]
    );
}

#[test]
fn resize_ranks_with_the_outage_in_its_rollout() {
    let mut server = Server::new();
    record(&mut server, 30, "ann", "default", ["Databases/Update", "shop", "memory 300 MB"]);
    let state = &server.world.state;
    let changes = Changes::during(state, v1::TimePeriod { from_ms: START_MS, until_ms: u64::MAX }, |_| true);

    let weight_with_outage_at = |second: u64| {
        let deploy = marks::Mark::new(START_MS + 30_000, "deploy", marks::Weight::Change, "v2".into());
        let mut marks = vec![
            marks::Mark { until_ms: START_MS + 60_000, ..deploy },
            marks::Mark::new(START_MS + second * 1000, "database", marks::Weight::Outage, "is down".into()),
        ];
        changes.add_own(state.app(&key("shop")).unwrap(), &mut marks);
        marks[2].weight
    };
    assert_eq!(weight_with_outage_at(45), marks::Weight::Outage);
    assert_eq!(weight_with_outage_at(90), marks::Weight::Change);
}

#[test]
fn run_is_listed_once_and_without_its_arguments() {
    let mut server = Server::new();
    record(&mut server, 30, "ann", "default", ["Tasks/Start", "shop", "psql (1 argument)"]);
    let task = Task {
        id: "t1".into(),
        tenant: "default".into(),
        owner: "shop".into(),
        node: NODE.0,
        command: vec!["psql".into(), "postgres://ann:hunter2@db".into()],
        created_by: "ann".into(),
        created_at_ms: START_MS + 30_100,
        ..Task::default()
    };
    let changes: Vec<SettingChange> = vec![task.write()];
    server.world.act(Action::ChangeSettings(changes));
    assert_eq!(seen(&server, &["default"]), ["restart []", "run of psql (task t1), which still runs [ann]"]);
}

#[test]
fn requests_for_a_removed_host_are_an_incident() {
    let mut server = Server::new();
    for host in ["*.old.test", "new.test"] {
        let text = format!("app = 'shop'\nimage = 'i'\n[process.web]\nport = 80\n[[route]]\nhost = '{host}'");
        server.world.deploy(
            "shop",
            nodectl_model::manifest::parse("nodectl.toml", &text).unwrap().spec,
            false,
        );
        for _ in 0..4 {
            let plan = server.world.plan();
            server.world.apply(&plan);
            server.world.all_ready();
            server.world.advance(Duration::from_secs(20));
        }
    }

    for _ in 0..47 {
        server.run(1, traffic(1, 0, FAST));
        let unrouted = [("www.old.test".into(), 3), ("scan.test".into(), 9)].into();
        server.store.record(&server.world.state, NODE, &v1::UsageReport { unrouted, ..Default::default() });
    }
    let summaries: Vec<String> =
        server.report(Resolution::Fine).incidents.into_iter().map(|it| it.summary).collect();
    assert_eq!(summaries, ["141 requests for *.old.test got 404, because its route was removed"]);
}

#[test]
fn gauge_keeps_its_highest_value_of_any_size() {
    let mut server = Server::new();
    let subject = Gauge::Connections.of(server.world.state.app(&key("shop")).unwrap());
    for values in [[7, 3], [0, 0], [1, 5 << 40]] {
        values.into_iter().for_each(|value| server.store.record_gauge(subject, value));
        server.run(15, traffic(0, 0, FAST));
    }
    server.store.remove_orphans(&server.world.state).unwrap();

    let resolution = Some(Resolution::Fine);
    let query =
        Query { subject, from_ms: START_MS, until_ms: START_MS + 60_000, resolution, has_entries: false };
    let values: Vec<u64> = server.store.read(&query).unwrap().gauge_values(15_000).into_values().collect();
    assert_eq!(values, [7, 0, 5 << 40]);
}
