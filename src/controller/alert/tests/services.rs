//! Tests of the health of external dependencies, from a report to its alert.

use super::*;
use nodectl_model::cluster::gate::set_rehearsal;
use nodectl_model::cluster::records::{ACME_ORDER, OUTSIDE_STATUS};
use nodectl_model::ingress::certificates::{OrderRecord, order_key};
use nodectl_scheduler::testing::key;

impl Cluster {
    fn conditions(&self) -> Vec<String> {
        self.world.state.conditions(self.world.now).into_iter().map(|condition| condition.message).collect()
    }

    fn configure(&mut self, service: &Service) {
        self.set(SettingChange::set(service.setting_key(), "{}"));
    }
}

#[test]
fn failing_service_raises_an_alert_until_it_works_again() {
    for (service, alert) in [
        (Service::Repository(key("shop")), "repository-failing shop"),
        (Service::CommitStatus(key("shop")), "commit-status-failing shop"),
        (Service::Build(key("shop")), "build-failed shop"),
        (Service::LogSink("out".into()), "log-sink-failing out"),
        (Service::IdentityProvider, "sign-in-failing "),
        (Service::Balancer, "notify-failing "),
        (Service::DnsProvider, "dns-failing "),
    ] {
        let mut cluster = Cluster::new();
        cluster.configure(&service);
        cluster.report(&service, Some("401 Unauthorized"));
        assert_eq!(cluster.run(MINUTE), [format!("ops firing {alert}")]);

        cluster.report(&service, None);
        assert_eq!(cluster.run(MINUTE), [format!("ops resolved {alert}")]);
    }
}

#[test]
fn failure_keeps_the_last_success_and_ends_with_new_settings() {
    let (mut cluster, service) = (Cluster::new(), Service::Repository(key("shop")));
    cluster.configure(&service);
    cluster.report(&service, None);
    let succeeded_ms = cluster.world.now.unix_ms;

    cluster.run(MINUTE);
    cluster.report(&service, Some("Bad credentials"));
    assert_eq!(cluster.conditions(), ["the repository of shop cannot be read: Bad credentials"]);
    assert_eq!(cluster.world.state.service_health(&service).last_success_ms, Some(succeeded_ms));
    assert!(cluster.world.state.plan_service_cleanup().is_empty());

    cluster.configure(&service);
    assert_eq!(cluster.conditions(), NOTHING);
    assert_eq!(cluster.world.state.plan_service_cleanup().len(), 1);
}

#[test]
fn repeated_results_are_rarely_written() {
    let (mut cluster, service) = (Cluster::new(), Service::IdentityProvider);
    cluster.configure(&service);
    let mut writes = |error: &dyn Fn(u64) -> Option<String>| {
        let before = cluster.world.state.index;
        for second in 0..10 * MINUTE {
            cluster.report(&service, error(second).as_deref());
            cluster.world.advance(Duration::from_secs(1));
        }
        cluster.world.state.index - before
    };

    assert_eq!(writes(&|_| None), 2);
    assert_eq!(writes(&|_| Some("down".into())), 1);
    assert_eq!(writes(&|second| Some(format!("request {second} failed"))), 60);
}

#[test]
fn failed_build_ends_with_a_new_image_and_keeps_its_output_out_of_the_summary() {
    let (mut cluster, service) = (Cluster::new(), Service::Build(key("shop")));
    cluster.configure(&service);
    cluster.report(&service, Some("commit 1a2b failed\nnpm ERR!"));
    assert_eq!(cluster.conditions(), ["shop was not updated: commit 1a2b failed"]);
    assert_eq!(cluster.observe()[0].alert.details, "commit 1a2b failed\nnpm ERR!");

    cluster.deploy("shop", "");
    assert_eq!(cluster.conditions(), NOTHING);
}

#[test]
fn unreachable_ca_is_reported_while_an_order_needs_it() {
    let mut cluster = Cluster::new();
    let order = OrderRecord { authority_error: Some("timed out".into()), ..OrderRecord::default() };
    cluster.set(ACME_ORDER.set(order_key("a.test"), &order));
    assert_eq!(cluster.run(2 * MINUTE), ["ops firing acme-failing "]);

    cluster.set(SettingChange::remove(order_key("a.test")));
    assert_eq!(cluster.conditions(), NOTHING);
}

#[test]
fn rehearsal_has_only_the_failures_of_services_that_it_uses() {
    let mut cluster = Cluster::new();
    for service in [Service::LogSink("out".into()), Service::IdentityProvider] {
        cluster.configure(&service);
        cluster.report(&service, Some("down"));
    }

    cluster.set(set_rehearsal(true));
    let conditions = cluster.conditions();
    assert_eq!((conditions.len(), conditions[0].as_str()), (2, "users cannot sign in: down"));
}

#[test]
fn unhealthy_server_of_a_declared_service_raises_an_alert() {
    use nodectl_model::outside::{Declaration, status_key};

    let mut cluster = Cluster::new();
    let declaration = Declaration { addresses: vec!["old.test".into()], ..Declaration::default() };
    let found = declaration.parse_addresses().unwrap()[0].servers(vec!["192.0.2.7".parse().unwrap()]);
    for change in cluster.world.state.plan_declare_service(&key("old"), declaration, found).unwrap() {
        cluster.set(change);
    }

    let mut status = cluster.world.state.outside_status(&key("old"));
    for (error, verb) in [(Some("refused".to_owned()), "firing"), (None, "resolved")] {
        status.servers[0].error = error;
        cluster.set(OUTSIDE_STATUS.set(status_key(&key("old")), &status));
        assert_eq!(cluster.run(MINUTE), [format!("ops {verb} outside-service-failing old")]);
    }
}
