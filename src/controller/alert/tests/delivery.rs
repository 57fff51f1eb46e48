//! Repeats, retries, silences and heartbeats.

use super::{Cluster, HOUR, MINUTE, NOTHING};
use crate::alert::receiver::{Kind, Receiver};
use crate::alert::records::Silence;
use nodectl_model::cluster::node::NodeStatus::{Down, Up};
use std::time::Duration;

const FIRING: &str = "ops firing node-down b2";
const RESOLVED: &str = "ops resolved node-down b2";

fn node_silence() -> Silence {
    Silence { subject: "b2".into(), ..Silence::default() }
}

#[test]
fn repeat_interval_doubles_up_to_a_day_across_failovers() {
    let mut cluster = Cluster::new();
    cluster.set_node(4, Down);
    assert_eq!(cluster.run(MINUTE), [FIRING]);
    for hours in [1, 2, 4, 8, 16, 24, 24] {
        cluster.fail_over();
        assert_eq!(cluster.run(hours * HOUR - 5 * MINUTE), NOTHING, "before {hours} h");
        assert_eq!(cluster.run(5 * MINUTE), [FIRING], "after {hours} h");
    }
}

#[test]
fn a_silence_holds_back_notifications_until_it_expires() {
    let mut cluster = Cluster::new();
    cluster.silence(node_silence(), 10 * MINUTE);
    cluster.set_node(4, Down);
    assert_eq!(cluster.run(2 * MINUTE), NOTHING);

    cluster.set_node(4, Up);
    assert_eq!(cluster.run(2 * MINUTE), NOTHING, "nobody heard of it");
    cluster.set_node(4, Down);
    assert_eq!(cluster.run(5 * MINUTE), NOTHING);
    assert_eq!(cluster.run(2 * MINUTE), [FIRING]);
    assert_eq!(cluster.events.last().unwrap(), "silence 1 for all alerts of b2 expired");
}

#[test]
fn silence_does_not_suppress_the_resolution_of_a_notified_alert() {
    let mut cluster = Cluster::new();
    cluster.set_node(4, Down);
    assert_eq!(cluster.run(MINUTE), [FIRING]);
    cluster.silence(node_silence(), 24 * HOUR);
    assert_eq!(cluster.run(3 * HOUR), NOTHING);
    cluster.set_node(4, Up);
    assert_eq!(cluster.run(MINUTE), [RESOLVED]);
}

#[test]
fn a_failing_receiver_is_reported_to_the_others_and_catches_up() {
    let mut cluster = Cluster::new();
    cluster.add_receiver("mail", Receiver::default());
    cluster.failing.push("mail");
    cluster.set_node(4, Down);
    assert_eq!(cluster.run(2 * MINUTE), [FIRING, "ops firing receiver-failing mail"]);

    cluster.fail_over();
    cluster.set_node(4, Up);
    assert_eq!(cluster.run(5 * MINUTE), [RESOLVED]);
    cluster.failing.clear();
    assert_eq!(cluster.run(2 * MINUTE), ["mail resolved node-down b2", "ops resolved receiver-failing mail"]);
}

#[test]
fn retry_after_delays_the_next_delivery_by_up_to_an_hour() {
    for (asked, pause) in [(Duration::from_secs(20 * 60), 20 * MINUTE), (Duration::MAX, HOUR)] {
        let mut cluster = Cluster::new();
        cluster.failing.push("ops");
        cluster.retry_after = asked;
        cluster.set_node(4, Down);
        assert_eq!(cluster.run(MINUTE), NOTHING);

        cluster.failing.clear();
        assert_eq!(cluster.run(pause - 2 * MINUTE), NOTHING);
        assert_eq!(cluster.run(3 * MINUTE), [FIRING]);
    }
}

#[test]
fn deleted_webhook_gets_nothing_until_its_receiver_is_replaced() {
    let mut cluster = Cluster::new();
    cluster.failing.push("ops");
    cluster.is_gone = true;
    cluster.set_node(4, Down);
    assert_eq!(cluster.run(MINUTE), NOTHING);

    cluster.failing.clear();
    assert_eq!(cluster.run(2 * HOUR), NOTHING);
    cluster.add_receiver("ops", Receiver::default());
    assert!(cluster.run(MINUTE).iter().any(|line| line == FIRING));
}

#[test]
fn replaced_receiver_is_notified_of_firing_alerts_again() {
    let mut cluster = Cluster::new();
    cluster.set_node(4, Down);
    assert_eq!(cluster.run(MINUTE), [FIRING]);
    cluster.add_receiver("ops", Receiver::default());
    assert_eq!(cluster.run(MINUTE), [FIRING]);
}

#[test]
fn heartbeats_keep_their_interval_ignore_silences_and_record_no_deliveries() {
    let mut cluster = Cluster::new();
    cluster.add_receiver(
        "watch",
        Receiver { kind: Kind::Heartbeat, interval_ms: 60_000, ..Receiver::default() },
    );
    cluster.silence(Silence::default(), HOUR);
    assert_eq!(cluster.run(5 * MINUTE), ["watch heartbeat"; 5]);
    assert_eq!(cluster.writes, 0);
}
