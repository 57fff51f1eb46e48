//! The receivers of tenants.

use super::{Cluster, HOUR, MINUTE, NOTHING};
use crate::alert::receiver::Receiver;
use crate::alert::records::{ALERT, ALERTS, Alert, RECEIVER, receiver_key};
use nodectl_model::cluster::node::NodeStatus::{Down, Up};
use nodectl_model::command::Action;
use nodectl_model::ids::{AppKey, AppName, TenantName};
use nodectl_model::tenant::change::TenantChange;

impl Cluster {
    fn add_tenant_receiver(&mut self, name: &str) {
        let tenant = TenantName::new(name.split_once('/').unwrap().0).unwrap();
        self.world.act(Action::ChangeTenant(TenantChange::Create { tenant, quota: Default::default() }));

        let receiver = Receiver { interval_ms: HOUR * 1000, ..Receiver::default() };
        self.set(RECEIVER.set(receiver_key(name), &receiver));
    }

    fn run_for_tenants(&mut self, seconds: u64) -> Vec<String> {
        self.run(seconds).into_iter().filter(|line| !line.starts_with("ops ")).collect()
    }
}

#[test]
fn a_tenants_receiver_hears_of_its_own_apps_and_not_of_the_outage() {
    let mut cluster = Cluster::new();
    cluster.add_tenant_receiver("default/chat");
    cluster.add_tenant_receiver("other/chat");
    cluster.deploy("shop", "count = 4\nmemory = '900MB'");

    cluster.set_node(4, Down);
    assert_eq!(cluster.run_for_tenants(3 * MINUTE), ["default/chat firing too-few-replicas shop/web"]);

    cluster.set_node(4, Up);
    assert_eq!(cluster.run_for_tenants(3 * MINUTE), ["default/chat resolved too-few-replicas shop/web"]);
}

#[test]
fn a_failing_receiver_is_reported_only_within_its_tenant() {
    let mut cluster = Cluster::new();
    for name in ["default/chat", "default/mail", "other/chat"] {
        cluster.add_tenant_receiver(name);
    }
    cluster.failing.push("default/mail");
    cluster.deploy("shop", "count = 4\nmemory = '900MB'");
    cluster.set_node(4, Down);

    assert_eq!(
        cluster.run_for_tenants(5 * MINUTE),
        [
            "default/chat firing too-few-replicas shop/web",
            "default/chat firing receiver-failing default/mail"
        ]
    );
}

#[test]
fn a_new_tenant_gets_no_notice_that_was_owed_to_its_namesake() {
    let mut cluster = Cluster::new();
    let app = AppKey { tenant: TenantName::new("red").unwrap(), app: AppName::new("shop").unwrap() };
    let now_ms = cluster.world.now.unix_ms;
    let alert = Alert {
        started_ms: now_ms,
        resolved_ms: Some(now_ms),
        owed: ["red/chat".to_owned()].into(),
        ..Alert::new("oom", Some(&app), "shop/web", "")
    };
    cluster.set(ALERT.set(format!("{ALERTS}{}", alert.id), &alert));
    cluster.run(MINUTE);

    cluster.add_tenant_receiver("red/chat");
    assert_eq!(cluster.run(MINUTE), NOTHING);
}
