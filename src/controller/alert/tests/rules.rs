//! When each rule fires and resolves.

use super::{Cluster, HOUR, MINUTE, NOTHING};
use crate::usage::RequestTotals;
use nodectl_model::app::autoscale::{Autoscaled, CommandReading};
use nodectl_model::app::sidecar::SidecarStatus;
use nodectl_model::cluster::node::NodeStatus;
use nodectl_model::cluster::records::{ACME_ORDER, CERTIFICATE};
use nodectl_model::cluster::settings::SettingChange;
use nodectl_model::ids::{Digest, InstanceId, NodeId, ProcessName};
use nodectl_model::ingress::certificates::{Certificate, manual_key};
use nodectl_model::instance::{Exit, Phase};
use nodectl_model::reason::{Message, Topic};
use nodectl_model::resources::Resources;
use nodectl_proto::v1;
use nodectl_scheduler::testing::key;
use std::time::{Duration, Instant};

fn first_instance(cluster: &Cluster, app: &str) -> InstanceId {
    cluster.world.state.instances_of(&key(app)).next().unwrap().id
}

#[test]
fn hung_instance_that_waits_for_an_exec_counts_as_missing() {
    const HUNG: &str = "it does not respond, and is not restarted while a command of `nodectl exec` runs";

    let mut cluster = Cluster::new();
    cluster.deploy("shop", "count = 1");
    let instance = first_instance(&cluster, "shop");
    cluster.world.report(instance, |seen| seen.message = "GET / reports that it is degraded".into());
    assert_eq!(cluster.run(10 * MINUTE), NOTHING);

    cluster.world.report(instance, |seen| seen.message = Message::decode(Topic::Health, HUNG));
    assert_eq!(cluster.run(10 * MINUTE), ["ops firing too-few-replicas shop/web"]);
    assert!(cluster.observe()[0].alert.details.contains(HUNG));

    cluster.world.report(instance, |seen| seen.message = Message::default());
    assert_eq!(cluster.run(15), ["ops resolved too-few-replicas shop/web"]);
}

#[test]
fn worker_counts_as_ready_between_two_runs() {
    for (process, failures, expected_ready) in [("worker", 0, 2), ("worker", 1, 1), ("web", 0, 1)] {
        let mut cluster = Cluster::new();
        cluster.deploy("shop", "count = 1\n[process.worker]\ncommand = 'work'");
        let instance = cluster.world.state.instances().find(|it| it.process.as_str() == process).unwrap().id;
        cluster.world.report(instance, |seen| {
            seen.phase = Phase::Backoff;
            seen.ready = false;
            seen.last_exit = Some(Exit::Code(0));
            seen.failures = failures;
        });

        let totals = nodectl_scheduler::explain::totals(&cluster.world.state);
        assert_eq!(totals, (2, expected_ready), "{process}, {failures} failures");
        assert_eq!(
            cluster.run(10 * MINUTE).is_empty(),
            expected_ready == 2,
            "{process}, {failures} failures"
        );
    }
}

#[test]
fn too_few_replicas_fires_only_after_its_delay() {
    let mut cluster = Cluster::new();
    cluster.deploy("shop", "count = 2");
    let instance = first_instance(&cluster, "shop");
    cluster.world.make_unready(instance, "GET / answered 500");
    assert_eq!(cluster.run(55), NOTHING);

    cluster.world.make_ready(instance);
    assert_eq!((cluster.run(10 * MINUTE).len(), cluster.writes), (0, 0));
    cluster.world.make_unready(instance, "GET / answered 500");
    assert_eq!(cluster.run(10 * MINUTE), ["ops firing too-few-replicas shop/web"]);
    assert_eq!(cluster.writes, 2, "the transition and the delivery");

    cluster.world.make_ready(instance);
    assert_eq!(cluster.run(15), ["ops resolved too-few-replicas shop/web"]);

    let expected = [
        "too-few-replicas is firing (warning): shop/web has 1 of 2 instances ready",
        "too-few-replicas is resolved for shop/web",
    ];
    assert_eq!(cluster.events, expected);

    cluster.run(2 * HOUR);
    assert!(cluster.records.alerts.is_empty());
}

#[test]
fn too_few_replicas_ignores_zero_scale_and_first_deployment() {
    let mut cluster = Cluster::new();
    cluster.deploy("idle", "count = 0");
    cluster.start_deploy("new", "");
    cluster.schedule();
    assert_eq!(cluster.run(4 * MINUTE), NOTHING);
}

#[test]
fn too_few_replicas_ignores_app_autoscaled_to_zero() {
    let mut cluster = Cluster::new();
    cluster.deploy("shop", "autoscale = { min = 0, max = 3 }");
    let app = std::sync::Arc::make_mut(cluster.world.state.apps.get_mut(&key("shop")).unwrap());
    app.autoscaled.insert(
        ProcessName::new("web").unwrap(),
        Autoscaled { count: 0, at: Default::default(), reason: "idle".into() },
    );
    cluster.settle();
    assert_eq!(cluster.world.state.instances().count(), 0);
    assert_eq!(cluster.run(5 * MINUTE), NOTHING);
}

#[test]
fn autoscaling_command_alerts_once_it_has_failed_for_a_minute() {
    let mut cluster = Cluster::new();
    cluster.deploy("shop", "autoscale = { max = 3, command = 'count', target = 5 }");
    let instance = cluster.world.state.instance(first_instance(&cluster, "shop")).unwrap().clone();
    let report = |cluster: &Cluster, reading: CommandReading| {
        let command_readings = [(instance.id.0, reading.into())].into();
        let report = v1::UsageReport { command_readings, ..Default::default() };
        cluster.usage.record(&cluster.world.state, instance.node, report);
    };

    report(&cluster, CommandReading::Failed("it exited with status 1".into()));
    assert_eq!(cluster.run(55), NOTHING);
    assert_eq!(cluster.run(MINUTE), ["ops firing autoscale-failing shop/web"]);
    assert!(cluster.observe()[0].alert.details.contains("it exited with status 1"));

    cluster.usage.record(&cluster.world.state, instance.node, v1::UsageReport::default());
    assert_eq!(cluster.run(MINUTE), NOTHING, "the lack of a result resolves nothing");

    report(&cluster, CommandReading::Number(0));
    assert_eq!(cluster.run(MINUTE), ["ops resolved autoscale-failing shop/web"]);
}

#[test]
fn crashes_and_oom_kills_fire_once_for_a_process_and_end_with_uptime() {
    let mut cluster = Cluster::new();
    cluster.deploy("shop", "count = 2\n[alerts]\nteam = \"pay\"\ndisable = [\"too-few-replicas\"]");

    let instances: Vec<InstanceId> = cluster.world.state.instances().map(|instance| instance.id).collect();
    let crash = |cluster: &mut Cluster| {
        for id in &instances {
            cluster.world.crash(*id, Exit::OutOfMemory { limit_bytes: 1000 }, &["allocating".into()]);
        }
        cluster.run(2 * MINUTE)
    };
    assert_eq!(crash(&mut cluster), ["ops firing oom shop/web"]);
    assert_eq!(crash(&mut cluster), NOTHING);
    assert_eq!(crash(&mut cluster), ["ops firing crash-loop shop/web"]);
    assert!(
        cluster
            .records
            .alerts
            .values()
            .all(|alert| alert.team == "pay" && alert.details.ends_with("\nallocating"))
    );

    for id in instances.iter().copied() {
        cluster.world.make_ready(id);
        // An agent keeps the count until the next exit.
        cluster.world.report(id, |observed| observed.failures = 3);
    }

    assert_eq!(cluster.run(55), NOTHING);
    assert_eq!(cluster.run(MINUTE), ["ops resolved crash-loop shop/web"]);
    assert_eq!(cluster.run(10 * MINUTE), ["ops resolved oom shop/web"]);
}

#[test]
fn sidecar_that_keeps_crashing_fires_while_its_instance_is_ready() {
    let mut cluster = Cluster::new();
    cluster.deploy("shop", "");
    let id = first_instance(&cluster, "shop");
    let crashed = SidecarStatus {
        failures: 3,
        last_exit: Some(Exit::Code(1)),
        ..SidecarStatus::pending(ProcessName::new("proxy").unwrap())
    };
    let started_at = Some(cluster.world.state.now);
    let recovered = SidecarStatus { ready: true, started_at, ..crashed.clone() };

    cluster.world.report(id, |observed| observed.sidecars = vec![crashed]);
    assert_eq!(cluster.run(MINUTE), ["ops firing crash-loop shop/web"]);

    cluster.world.report(id, |observed| observed.sidecars = vec![recovered]);
    assert_eq!(cluster.run(2 * MINUTE), ["ops resolved crash-loop shop/web"]);
}

#[test]
fn the_error_ratio_needs_traffic_and_survives_a_failover_without_samples() {
    let mut cluster = Cluster::new();
    cluster.deploy("shop", "");

    let mut run = |requests, errors| {
        cluster.requests = Some(RequestTotals { requests, errors });
        cluster.run(2 * MINUTE)
    };
    assert_eq!(run(2, 2), NOTHING);
    assert_eq!(run(1000, 49), NOTHING);
    assert_eq!(run(1000, 50), ["ops firing error-ratio shop"]);
    assert_eq!(run(1000, 30), NOTHING);

    cluster.fail_over();
    cluster.requests = None;
    assert_eq!(cluster.run(MINUTE), NOTHING);
    cluster.requests = Some(RequestTotals { requests: 1000, errors: 20 });
    assert_eq!(cluster.run(15), ["ops resolved error-ratio shop"]);
}

#[test]
fn kept_release_fires_for_an_hour_and_other_warnings_do_not() {
    use nodectl_model::command::{Action, Change, ChangeKind};

    let mut cluster = Cluster::new();
    cluster.deploy("shop", "");
    let warn = |cluster: &mut Cluster, warning: &str| {
        let deployment = cluster.world.state.deployments_of(&key("shop")).last().unwrap().id;
        let warning = Message::decode(Topic::Deployment, warning);
        let kind = ChangeKind::Warn { app: key("shop"), deployment, warning, waived: None };
        cluster.world.act(Action::Apply { term: 1, changes: vec![Change { expects: Vec::new(), kind }] });
        cluster.run(MINUTE)
    };

    assert_eq!(warn(&mut cluster, "30 of 40 requests failed, but no check confirms the fault"), NOTHING);
    assert_eq!(warn(&mut cluster, "kept although it keeps crashing"), ["ops firing deploy-failed shop"]);
    assert_eq!(cluster.run(HOUR), ["ops resolved deploy-failed shop"]);
}

#[test]
fn a_failed_deployment_fires_until_one_succeeds() {
    let mut cluster = Cluster::new();
    cluster.deploy("shop", "");

    let fail = |cluster: &mut Cluster, command: &str| {
        cluster.start_deploy("shop", &format!("command = \"{command}\""));
        cluster.schedule();
        let mut sent = cluster.run(6 * MINUTE);
        cluster.schedule();
        cluster.settle();
        sent.extend(cluster.run(6 * MINUTE));
        sent
    };
    assert_eq!(fail(&mut cluster, "two"), ["ops firing deploy-failed shop"]);
    assert_eq!(fail(&mut cluster, "three"), ["ops firing deploy-failed shop"], "another failure is news");

    cluster.deploy("shop", "command = \"four\"");
    assert_eq!(cluster.run(15), ["ops resolved deploy-failed shop"]);
}

#[test]
fn certificate_expiry_alert_escalates_and_resolves_on_replacement() {
    let mut cluster = Cluster::new();
    let now_ms = cluster.world.now.unix_ms;
    let certificate = |host: &str, days: u64| Certificate {
        hosts: vec![host.into()],
        not_after_ms: now_ms + days * 24 * HOUR * 1000,
        ..Certificate::default()
    };
    cluster.set(CERTIFICATE.set(manual_key("shop"), &certificate("shop.example.com", 15)));
    assert_eq!(cluster.run(23 * HOUR), NOTHING);
    assert_eq!(cluster.run(HOUR + 10 * MINUTE), ["ops firing certificate-expiry shop"]);

    cluster.run(12 * 24 * HOUR);
    assert!(cluster.events.last().unwrap().starts_with("certificate-expiry is still firing (critical)"));
    cluster.set(CERTIFICATE.set(manual_key("all"), &certificate("*.example.com", 90)));
    assert_eq!(cluster.run(15).last().unwrap(), "ops resolved certificate-expiry shop");
}

#[test]
fn a_host_without_its_first_certificate_alerts_until_one_covers_it() {
    use nodectl_model::ingress::certificates::{OrderRecord, order_key};

    let mut cluster = Cluster::new();
    cluster.deploy("shop", "[[route]]\nhost = \"shop.example.com\"\ntls = \"auto\"");
    cluster.set(ACME_ORDER.set(order_key("shop.example.com"), &OrderRecord::default()));
    let failed = OrderRecord { last_error: Some("too many certificates".into()), ..OrderRecord::default() };
    cluster.set(ACME_ORDER.set(order_key("unrouted.example.com"), &failed));
    assert_eq!(cluster.run(2 * MINUTE), NOTHING);

    cluster.set(ACME_ORDER.set(order_key("shop.example.com"), &failed));
    assert_eq!(cluster.run(20), NOTHING);
    assert_eq!(cluster.run(MINUTE), ["ops firing certificate-missing shop"]);

    let wildcard = Certificate {
        hosts: vec!["*.example.com".into()],
        not_after_ms: cluster.world.now.unix_ms + 90 * 24 * HOUR * 1000,
        ..Certificate::default()
    };
    cluster.set(CERTIFICATE.set(manual_key("all"), &wildcard));
    assert_eq!(cluster.run(15), ["ops resolved certificate-missing shop"]);
}

#[test]
fn authenticator_that_cannot_answer_is_named() {
    for (host, problem) in [
        ("guard.internal", None),
        ("web.guard.internal", None),
        ("gaurd.internal", Some("gaurd does not exist")),
        ("api.guard.internal", Some("guard has no process api with a port")),
        ("guard.other.tenant.internal", Some("other/guard may not be called")),
    ] {
        let mut cluster = Cluster::new();
        cluster.deploy("guard", "");
        cluster
            .deploy("wiki", &format!("[[route]]\nhost = \"wiki.test\"\nforward_auth = \"http://{host}/\""));

        let sent = cluster.run(20);
        assert_eq!(sent, Vec::from_iter(problem.map(|_| "ops firing authenticator-missing wiki")), "{host}");
        if let Some(problem) = problem {
            assert!(
                cluster.events[0].contains(&format!("the authenticator {problem}")),
                "{:?}",
                cluster.events
            );
        }
    }
}

/// Each app needs all four nodes.
fn full_cluster() -> Cluster {
    let mut cluster = Cluster::new();
    cluster.deploy("blog", "count = 4\nmemory = \"450MB\"");
    cluster.deploy("shop", "count = 4\nmemory = \"450MB\"\n[alerts]\nteam = \"pay\"");
    cluster
}

#[test]
fn zone_outage_sends_one_alert_including_to_affected_teams() {
    let mut cluster = full_cluster();
    for team in ["pay", "other"] {
        cluster.add_receiver(team, super::Receiver { teams: vec![team.into()], ..Default::default() });
    }

    cluster.set_node(3, NodeStatus::Down);
    assert_eq!(cluster.run(5), NOTHING);
    cluster.set_node(4, NodeStatus::Down);
    cluster.requests = Some(RequestTotals { requests: 100, errors: 50 });

    let expected =
        ["ops firing zone-down b", "pay firing zone-down b shop", "ops firing zone-down b blog shop"];
    assert_eq!(cluster.run(20 * MINUTE), expected);

    cluster.requests = None;
    cluster.set_node(3, NodeStatus::Up);
    cluster.fail_over();
    assert_eq!(cluster.run(5 * MINUTE), NOTHING);

    cluster.set_node(4, NodeStatus::Up);
    assert_eq!(cluster.run(5 * MINUTE), ["ops resolved zone-down b", "pay resolved zone-down b"]);
}

#[test]
fn too_few_replicas_fires_if_it_outlasts_the_node_outage() {
    let mut cluster = full_cluster();
    cluster.set_node(4, NodeStatus::Down);
    assert_eq!(cluster.run(2 * MINUTE), ["ops firing node-down b2"]);
    cluster.set_node(4, NodeStatus::Up);
    cluster.world.make_unready(first_instance(&cluster, "shop"), "stuck");
    assert_eq!(
        cluster.run(2 * MINUTE),
        ["ops resolved node-down b2", "ops firing too-few-replicas shop/web"]
    );
}

#[test]
fn node_down_names_only_the_apps_that_stay_down() {
    let mut cluster = Cluster::new();
    cluster.deploy("wiki", "volumes = [\"data:/data\"]");
    cluster.deploy("shop", "count = 4");
    let node = cluster.world.state.instances_of(&key("wiki")).next().unwrap().node;
    let node = cluster.world.state.nodes[&node].clone();

    cluster.set_node(node.id.0, NodeStatus::Down);
    cluster.run(20);
    let expected = format!(
        "node-down is firing (critical): node {} in zone {} is down; apps that stay down: wiki",
        node.name, node.zone
    );
    assert_eq!(cluster.events.iter().find(|event| event.starts_with("node-down")), Some(&expected));
}

#[test]
fn old_node_outage_does_not_inhibit_new_too_few_replicas_alert() {
    let mut cluster = Cluster::new();
    cluster.deploy("shop", "");
    cluster.set_node(4, NodeStatus::Down);
    assert_eq!(cluster.run(10 * MINUTE), ["ops firing node-down b2"]);
    let app = cluster.world.state.apps.get_mut(&key("shop")).unwrap();
    std::sync::Arc::make_mut(app).scale.insert(ProcessName::new("web").unwrap(), 50);
    cluster.settle();
    assert_eq!(cluster.run(2 * MINUTE), ["ops firing too-few-replicas shop/web"]);
}

#[test]
fn derived_alert_emits_events_without_receivers() {
    let mut cluster = Cluster::new();
    cluster.set(SettingChange::remove("alert/receiver/ops"));
    cluster.deploy("shop", "count = 0");

    let image = Digest::new(&format!("sha256:{}", "a".repeat(64))).unwrap();
    cluster.world.state.holders.insert(image, imbl::OrdSet::unit(NodeId(4)));
    cluster.set_node(4, NodeStatus::Down);
    cluster.run(2);
    cluster.set_node(4, NodeStatus::Up);
    cluster.run(15);

    let expected = [
        "image-unavailable is firing (critical): image image of app shop is only on nodes that are down",
        "image-unavailable is resolved for shop",
    ];
    assert_eq!(cluster.events, expected);
}

#[test]
#[ignore = "long: just test-full"]
fn five_thousand_apps_write_nothing_while_healthy_and_one_alert_in_an_outage() {
    let mut cluster = Cluster::new();
    let large = Resources { cpu_milli: 1 << 30, memory_bytes: 1 << 50, disk_bytes: 0 };
    for name in ["a1", "a2", "b1", "b2"] {
        cluster.world.add_node(name, &name[..1], large);
    }
    for number in 0..5000 {
        cluster.start_deploy(&format!("app-{number}"), "count = 2");
    }

    cluster.settle();
    let started = Instant::now();
    assert_eq!((cluster.run(10).len(), cluster.writes), (0, 0));

    println!("one step with 5,000 healthy apps: {:?}", started.elapsed() / 10);
    for node in [3, 4] {
        cluster.world.act(super::Action::SetNodeStatus { node: NodeId(node), status: NodeStatus::Down });
    }

    cluster.run(1);
    cluster.world.advance(Duration::from_secs(MINUTE));
    let sent = cluster.run(15);
    assert_eq!(sent.len(), 1);

    let affected = sent[0].strip_prefix("ops firing zone-down b ").unwrap();
    assert_eq!(affected.split(' ').count(), 5000);
    assert_eq!(cluster.records.alerts.len(), 5003);

    let (started, writes) = (Instant::now(), cluster.writes);
    cluster.run(5);
    println!("one step with 5,000 covered alerts: {:?}; {writes} log entries", started.elapsed() / 5);
    assert_eq!(cluster.writes, writes);
}

#[test]
fn worker_errors_fire_until_a_search_finds_none_also_under_a_new_leader() {
    let mut cluster = Cluster::new();
    cluster.deploy("shop", "");
    let errors = crate::history::log_errors::LogErrors {
        process: "worker".into(),
        text: "QuotaError".into(),
        count: 9,
        first_ms: 0,
        last_ms: 1,
        is_count_partial: false,
    };
    cluster.usage.findings().lock().workers.insert(key("shop"), vec![errors]);
    assert_eq!(cluster.run(MINUTE), ["ops firing worker-errors shop"]);

    cluster.usage = Default::default();
    cluster.led_for = std::time::Duration::ZERO;
    assert_eq!(cluster.run(MINUTE), NOTHING);

    cluster.usage.findings().lock().workers.insert(key("shop"), Vec::new());
    assert_eq!(cluster.run(MINUTE), ["ops resolved worker-errors shop"]);
}
