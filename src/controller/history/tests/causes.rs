//! The events that an incident lists, their order, and who sees them.

use super::*;
use crate::history::marks::Mark;
use crate::history::reliance::Reliance;
use crate::history::shared::{self, Audience};
use nodectl_model::ids::TenantName;
use nodectl_model::ingress::certificates::CertificateIndex;

fn entry(second: u64, kind: &str, target: &str, message: &str) -> Entry {
    Entry::observation(START_MS + second * 1000, kind, target.into(), message.into())
}

/// Ten minutes with `earlier_requests` a second, and then half a minute of errors.
fn failing_after(earlier_requests: u64) -> Server {
    let mut server = Server::new();
    server.run(600, traffic(earlier_requests, 0, FAST));
    server.run(30, traffic(1, 1, FAST));
    server
}

fn incidents_with(server: &Server, marks: &[Mark]) -> Vec<v1::Incident> {
    let range = v1::TimePeriod { from_ms: START_MS, until_ms: server.world.now.unix_ms };
    let points = &server.read(Resolution::Fine).points;
    Timeline { range, step_ms: 15_000, points, earlier_points: &BTreeMap::new(), marks }.report().incidents
}

fn listed(server: &Server, entries: &[Entry]) -> Vec<String> {
    let incident = incidents_with(server, &marks::of_app(entries)).pop().unwrap();
    incident.coincided.into_iter().map(|mark| mark.message).collect()
}

fn reliance(server: &Server, app: &str, hidden: &str) -> Reliance {
    let state = &server.world.state;
    Reliance::of(state, state.app(&key(app)).unwrap(), &[], &CertificateIndex::default(), |it| {
        *it != key(hidden)
    })
}

#[test]
fn stop_comes_before_routine_events_and_lasts_until_an_instance_is_ready() {
    let server = failing_after(0);
    let mut entries = vec![entry(10, "stopped", "shop", "app stopped")];
    entries.extend((1..6).map(|slot| entry(600, "database", "shop", &format!("member {slot} is a standby"))));
    assert_eq!(listed(&server, &entries)[0], "app stopped");

    entries.insert(1, entry(20, "instance-phase", "shop/web.1", "ready"));
    assert!(!listed(&server, &entries).contains(&"app stopped".to_owned()));
}

#[test]
fn old_change_coincides_only_if_no_request_has_succeeded_since() {
    let entries = [entry(10, "restarted", "shop", "restart")];
    assert_eq!(listed(&failing_after(0), &entries), ["restart"]);
    assert_eq!(listed(&failing_after(1), &entries), [""; 0]);
}

#[test]
fn variable_counts_from_the_deploy_that_applies_it() {
    let server = failing_after(1);
    let change = "config of app shop changed: MODE";
    let deployed_at =
        |second| [entry(10, "config-changed", "shop", change), entry(second, "deployed", "shop", "v2")];
    assert_eq!(listed(&server, &deployed_at(598)), [change, "v2"]);
    assert_eq!(listed(&server, &deployed_at(900)), [""; 0]);
}

#[test]
fn failed_runs_and_probes_are_incidents_without_requests() {
    let mut server = Server::new();
    server.run(600, traffic(0, 0, FAST));
    let entries = [
        entry(0, "job", "shop/mail", "run 1 succeeded"),
        entry(60, "job", "shop/mail", "run 2 failed: exited with status 3"),
        entry(61, "alert", "shop/mail", "job-failed is firing (warning): job shop/mail failed"),
        entry(120, "job", "shop/mail", "run 3 failed: exited with status 3"),
        entry(400, "instance-phase", "shop/web.2", "running, not ready: GET /ping: 404"),
        entry(460, "alert", "shop/web", "too-few-replicas is firing (warning): 1 of 2"),
        entry(500, "instance-phase", "shop/web.2", "ready"),
    ];
    let incidents = incidents_with(&server, &marks::of_app(&entries));
    let found: Vec<_> = incidents.iter().map(|it| [it.symptoms[0].as_str(), it.summary.as_str()]).collect();
    let expected = [
        ["job-failed", "mail: run 2 failed: exited with status 3 (the first of 2 such events)"],
        ["degraded", "web.2: running, not ready: GET /ping: 404"],
    ];
    assert_eq!(found, expected);
}

#[test]
fn failed_period_begins_after_the_steps_that_were_only_slow() {
    let mut server = Server::new();
    server.run(60, traffic(1, 0, 12));
    server.run(30, traffic(1, 1, 12));
    let range = v1::TimePeriod { from_ms: START_MS, until_ms: server.world.now.unix_ms };
    let points = &server.read(Resolution::Fine).points;
    let timeline = Timeline { range, step_ms: 15_000, points, earlier_points: &BTreeMap::new(), marks: &[] };

    let measured = timeline.measured_periods();
    assert_eq!(measured.all[0].from_ms, START_MS);
    assert_eq!(measured.failed[0].from_ms, START_MS + 60_000);
}

#[test]
fn crash_keeps_its_last_lines() {
    let mut server = Server::new();
    server.world.crash(server.instance(), Exit::Code(1), &["panic: no such table".into()]);
    server.run(15, traffic(0, 0, FAST));
    server.restart_after(0);

    let incident = server.report(Resolution::Fine).incidents.remove(0);
    assert_eq!(incident.last_lines, ["panic: no such table"]);
    assert_eq!(incident.last_lines_of, "shop/web.1");
}

#[test]
fn calls_are_followed_only_through_visible_apps() {
    let mut server = Server::new();
    for (app, url) in [("api", "http://web.shop.internal:80/"), ("front", "http://api.internal")] {
        let process = ProcessSpec { env: [("URL".into(), url.into())].into(), ..ProcessSpec::default() };
        let processes = [(ProcessName::new("web").unwrap(), process)].into();
        server.world.deploy(app, AppSpec { processes, ..AppSpec::default() }, false);
    }

    let apps =
        |hidden| reliance(&server, "front", hidden).apps.into_iter().map(|it| it.key).collect::<Vec<_>>();
    assert_eq!(apps("none"), [key("api"), key("shop")]);
    assert!(apps("api").is_empty());
}

#[test]
fn authenticator_is_a_dependency() {
    let mut server = Server::new();
    let text = "app = 'wiki'\nimage = 'i'\n[process.web]\nport = 80\n\
                [[route]]\nhost = 'wiki.test'\nforward_auth = 'http://shop.internal/'";
    server.world.deploy("wiki", nodectl_model::manifest::parse("nodectl.toml", text).unwrap().spec, false);

    let apps: Vec<_> = reliance(&server, "wiki", "none").apps.into_iter().map(|it| it.key).collect();
    assert_eq!(apps, [key("shop")]);
}

#[test]
fn removal_of_a_called_app_is_listed_for_those_who_may_see_it() {
    let mut server = Server::new();
    let process =
        ProcessSpec { env: [("URL".into(), "http://api.internal".into())].into(), ..ProcessSpec::default() };
    let processes = [(ProcessName::new("web").unwrap(), process)].into();
    server.world.deploy("front", AppSpec { processes, ..AppSpec::default() }, false);

    let event = entry(60, "removed", "api", "app is being removed").into_event(Some(key("api"))).unwrap();
    let cluster = [Entry::of_removal(&event).unwrap()];
    let app = server.world.state.app(&key("front")).unwrap();
    let seen = |hidden: &str| -> Vec<String> {
        let marks =
            shared::marks_for(app, &reliance(&server, "front", hidden), &[], &cluster, Audience::Tenant);
        marks.into_iter().map(|it| it.message).collect()
    };
    assert_eq!(seen("none"), ["api: app removed"]);
    assert_eq!(seen("api"), [""; 0]);
}

#[test]
fn rename_is_listed_for_callers_of_the_old_name() {
    let mut server = Server::new();
    let env = [("OLD".into(), "http://api.internal".into()), ("NEW".into(), "http://shop.internal".into())];
    let process = ProcessSpec { env: env.into(), ..ProcessSpec::default() };
    let processes = [(ProcessName::new("web").unwrap(), process)].into();
    server.world.deploy("front", AppSpec { processes, ..AppSpec::default() }, false);

    let cluster = ["api", "shop"].map(|name| {
        let event = entry(60, "config-changed", name, "app api renamed to shop").into_event(Some(key(name)));
        Entry::of_removal(&event.unwrap()).unwrap()
    });
    let app = server.world.state.app(&key("front")).unwrap();
    let marks = shared::marks_for(app, &reliance(&server, "front", "none"), &[], &cluster, Audience::Tenant);
    assert_eq!(Vec::from_iter(marks.into_iter().map(|it| it.message)), ["api: app api renamed to shop"]);
}

#[test]
fn own_setting_comes_before_its_deploy_and_an_earlier_run_of_a_neighbour() {
    let mut marks = marks::of_app(&[
        entry(598, "config-changed", "shop", "config of app shop changed: MODE"),
        entry(598, "deployed", "shop", "v2"),
        entry(601, "deployment-ended", "shop", "done"),
    ]);
    let run = Mark::new(START_MS + 595_000, "task", marks::Weight::Change, "run".into());
    marks.push(Mark { until_ms: u64::MAX, is_of_neighbour: true, ..run });
    marks.sort();

    let incident = incidents_with(&failing_after(1), &marks).pop().unwrap();
    let kinds: Vec<&str> = incident.coincided.iter().map(|mark| mark.kind.as_str()).collect();
    assert_eq!(kinds[..3], ["setting", "deploy", "task"]);
}

#[test]
fn member_sees_its_own_node_and_secrets_and_nothing_of_other_tenants() {
    let server = Server::new();
    let full = "disk-pressure: node one is full; its largest volumes: rival/data; fix: enlarge it";
    let mut cluster = [
        entry(1, "node-changed", "one", full),
        entry(2, "node-changed", "two", "node two is down"),
        entry(3, "node-changed", "one", "node one is avoided because of rival/web"),
        entry(4, "secret-changed", "key", "secret key set (version 9)"),
        entry(5, "secret-changed", "key", "secret key set (version 2)"),
    ];
    for (entry, node) in cluster.iter_mut().zip([1, 2, 1]) {
        entry.node = Some(node);
    }
    cluster[3].tenant = Some(TenantName::new("rival").unwrap());

    let mut reliance = reliance(&server, "shop", "none");
    reliance.settings.insert("key".into());
    let app = server.world.state.app(&key("shop")).unwrap();
    let seen = |audience| -> Vec<String> {
        shared::marks_for(app, &reliance, &[], &cluster, audience).into_iter().map(|it| it.message).collect()
    };
    assert_eq!(seen(Audience::App), ["disk-pressure: node one is full"]);
    assert_eq!(seen(Audience::Tenant), ["disk-pressure: node one is full", "secret key set (version 2)"]);
    assert!(seen(Audience::Cluster)[0].ends_with("rival/data"));
}

#[test]
fn history_waits_in_memory_while_the_disk_takes_no_writes() {
    let mut server = Server::new();
    server.run(10, traffic(1, 1, FAST));
    let obstacle = server.dir.path().join(PROBE_FILE);
    fs::create_dir(&obstacle).unwrap();
    server.store.flush().unwrap_err();
    assert_eq!(server.read(Resolution::Fine).total().errors(), 10);

    fs::remove_dir(obstacle).unwrap();
    server.restart_after(0);
    assert_eq!(server.read(Resolution::Fine).total().errors(), 10);
}

#[test]
fn errors_after_a_slow_start_are_explained_by_their_own_event_and_steady_traffic_is_no_surge() {
    let mut server = Server::new();
    server.run(300, traffic(0, 0, FAST));
    server.run(30, traffic(3, 0, FAST));
    server.run(60, traffic(3, 0, SLOW));
    server.run(15, traffic(3, 3, FAST));
    let entries = [entry(329, "restarted", "shop", "restart"), entry(390, "stopped", "shop", "app stopped")];
    assert_eq!(listed(&server, &entries), ["app stopped", "restart"]);
}

#[test]
fn change_at_the_first_errors_comes_before_one_at_the_slowness_before_them() {
    let mut server = Server::new();
    server.run(300, traffic(3, 0, FAST));
    server.run(45, traffic(3, 0, SLOW));
    server.run(15, traffic(3, 3, FAST));
    let entries = [entry(301, "restarted", "shop", "first"), entry(344, "restarted", "shop", "second")];
    assert_eq!(listed(&server, &entries), ["second", "first"]);
}

#[test]
fn crash_comes_before_the_probe_that_found_its_port_closed() {
    let server = failing_after(1);
    let probe = "web.1: running, not ready: nothing listens on port 80";
    let mut entries = vec![
        entry(600, "instance-phase", "shop/web.1", "running, not ready: nothing listens on port 80"),
        entry(628, "crash", "shop/web.1", "exited with status 2"),
    ];
    assert_eq!(listed(&server, &entries), ["web.1: exited with status 2", probe]);

    entries.insert(1, entry(610, "instance-phase", "shop/web.1", "ready"));
    assert_eq!(listed(&server, &entries), [probe, "web.1: exited with status 2"]);
}

#[test]
fn own_error_ratio_alert_is_not_listed_as_a_cause() {
    let entries = [entry(620, "alert", "shop", "error-ratio is firing (critical): 5% or more")];
    assert_eq!(listed(&failing_after(1), &entries), [""; 0]);
}

#[test]
fn every_alert_is_an_incident_until_it_resolves() {
    for rule in crate::alert::rule_names() {
        let firing = entry(10, "alert", "shop", &format!("{rule} is firing (warning): a problem"));
        let resolved = entry(100, "alert", "shop", &format!("{rule} is resolved for shop"));
        let range = v1::TimePeriod { from_ms: START_MS + 300_000, until_ms: START_MS + 305_000 };
        let points = &BTreeMap::new();
        let count = |entries: &[Entry]| {
            let marks = &marks::of_app(entries);
            Timeline { range, step_ms: 15_000, points, earlier_points: points, marks }
                .report()
                .incidents
                .len()
        };

        assert_eq!(count(std::slice::from_ref(&firing)), 1, "{rule}");
        assert_eq!(count(&[firing, resolved]), 0, "{rule}");
    }
}

#[test]
fn alert_that_outlasts_an_incident_is_another_unless_it_repeats_it() {
    let mut server = failing_after(1);
    server.run(600, traffic(1, 0, FAST));
    for (rule, symptoms) in [("backup-failed", vec!["failing", "alert"]), ("oom", vec!["failing"])] {
        let entries = [entry(620, "alert", "shop", &format!("{rule} is firing (warning): a problem"))];
        let incidents = incidents_with(&server, &marks::of_app(&entries));
        let found: Vec<&str> = incidents.iter().map(|it| it.symptoms[0].as_str()).collect();
        assert_eq!(found, symptoms);
    }
}

#[test]
fn headline_is_not_repeated_among_the_events() {
    let mut server = Server::new();
    server.run(300, traffic(0, 0, FAST));
    let entries = [
        entry(50, "restarted", "shop", "restart"),
        entry(60, "job", "shop/mail", "run 2 failed: exited with status 3"),
        entry(61, "alert", "shop/mail", "job-failed is firing (warning): job shop/mail failed"),
        entry(120, "job", "shop/mail", "run 3 failed: exited with status 3"),
    ];
    assert_eq!(listed(&server, &entries), ["restart"]);
}

#[test]
fn fact_of_an_event_decides_whatever_its_wording() {
    let mut event = entry(600, "scaled", "shop", "web is now at none").into_event(None).unwrap();
    event.fact = Some(nodectl_model::event::Fact::Scaled { counts: [("web".into(), 0)].into() });
    let stored: Entry = serde_json::from_str(&serde_json::to_string(&Entry::of(&event)).unwrap()).unwrap();

    let entries = [entry(599, "restarted", "shop", "restart"), stored.typed()];
    assert_eq!(listed(&failing_after(1), &entries), ["web is now at none", "restart"]);
}

#[test]
fn output_of_a_failed_deployment_is_quoted_apart_and_without_escape_codes() {
    let text = "deployment of v2 failed: web.1 exited; its last lines:\n\u{1b}[31mno module\n  at main";
    let marks = marks::of_app(&[entry(60, "deployment-ended", "shop", text)]);
    let range = v1::TimePeriod { from_ms: START_MS, until_ms: START_MS + 300_000 };
    let points = &BTreeMap::new();
    let report = Timeline { range, step_ms: 15_000, points, earlier_points: points, marks: &marks }.report();

    assert_eq!(report.incidents[0].summary, "deployment of v2 failed: web.1 exited");
    assert_eq!(report.incidents[0].last_lines, ["no module", "  at main"]);
}

#[test]
fn failure_after_which_the_app_served_well_comes_after_a_newer_change() {
    use crate::history::marks::Weight;
    let at = |second: u64, kind, weight| Mark::new(START_MS + second * 1000, kind, weight, String::new());
    let kinds_with_outage_from = |second: u64| {
        let outage = Mark { until_ms: u64::MAX, ..at(second, "dependency", Weight::Outage) };
        let marks = [outage, at(598, "setting", Weight::Change)];
        let incident = incidents_with(&failing_after(1), &marks).pop().unwrap();
        incident.coincided.into_iter().map(|mark| mark.kind).collect::<Vec<_>>()
    };

    assert_eq!(kinds_with_outage_from(530), ["setting", "dependency"]);
    assert_eq!(kinds_with_outage_from(590), ["dependency", "setting"]);
}

#[test]
fn acts_of_a_user_keep_their_times_and_an_old_one_comes_last() {
    use crate::history::marks::Weight;
    let at =
        |second: u64, weight, text: &str| Mark::new(START_MS + second * 1000, "change", weight, text.into());
    let session = |second| Mark { by: "ann".into(), ..at(second, Weight::Change, "session") };
    let marks = [session(100), session(599), at(601, Weight::Circumstance, "job")];

    let incident = incidents_with(&failing_after(0), &marks).pop().unwrap();
    let seconds: Vec<u64> = incident.coincided.iter().map(|mark| (mark.at_ms - START_MS) / 1000).collect();
    assert_eq!(seconds, [599, 601, 100]);
}

#[test]
fn alert_of_an_earlier_incident_is_neither_an_incident_nor_a_cause() {
    let old_alert = entry(10, "alert", "shop", "error-ratio is firing (critical): 9% of requests fail");
    let mut calm = Server::new();
    calm.run(600, traffic(1, 0, FAST));
    let change = entry(400, "restarted", "shop", "restart");
    assert_eq!(incidents_with(&calm, &marks::of_app(&[old_alert, change])), []);

    let old_alert = entry(10, "alert", "shop", "backup-late is firing (warning): no backup");
    let change = entry(598, "restarted", "shop", "restart");
    let incidents = incidents_with(&failing_after(1), &marks::of_app(&[old_alert, change]));
    let kinds =
        |incident: &v1::Incident| incident.coincided.iter().map(|it| it.kind.clone()).collect::<Vec<_>>();
    assert_eq!(incidents.iter().map(kinds).collect::<Vec<_>>(), [vec![], vec!["restart"]]);
}

#[test]
fn output_of_an_earlier_failed_deployment_stays_with_it() {
    let message =
        format!("deployment of v2 failed: it exited{}KeyError", nodectl_model::reason::LOG_SEPARATOR);
    let marks = marks::of_app(&[entry(540, "deployment-ended", "shop", &message)]);
    let incidents = incidents_with(&failing_after(1), &marks);
    let quoted: Vec<_> = incidents.iter().map(|incident| incident.last_lines.clone()).collect();
    assert_eq!(quoted, [vec!["KeyError"], vec![]]);
}

#[test]
fn lock_is_an_incident_once_it_lasts_and_a_slow_statement_explains_only_slowness() {
    use nodectl_model::database::activity::{Activity, Blocker, Statement};
    let sampled = |requests: v1::TrafficSample, waited_ms: u64| {
        let mut server = Server::new();
        server.run(60, traffic(1, 0, FAST));
        server.run(14, requests);
        let first_waiting = Statement { duration_ms: waited_ms, ..Statement::default() };
        let activity = Activity {
            blockers: Vec::from_iter(
                (waited_ms > 0).then(|| Blocker { first_waiting, ..Blocker::default() }),
            ),
            statements: vec![Statement { duration_ms: 3000, ..Statement::default() }],
            ..Activity::default()
        };
        server.store.record_activity(
            Subject::of(server.world.state.app(&key("shop")).unwrap()),
            &activity,
            None,
        );
        server.run(16, traffic(1, 0, FAST));
        server.incidents(Resolution::Fine)
    };

    assert_eq!(sampled(traffic(1, 0, FAST), 2000), [""; 0]);
    assert_eq!(sampled(traffic(1, 0, FAST), 12_000), ["60-90 blocked: "]);
    assert_eq!(sampled(traffic(1, 0, SLOW), 0), ["60-75 slow: slow-statement"]);
    assert_eq!(sampled(traffic(1, 1, FAST), 2000), ["60-75 failing: lock"]);
}
