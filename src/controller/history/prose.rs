//! Recovers the [`Fact`] of an event that was stored only as text: in a snapshot, in the journal of a version before
//! 0.7, or in a command below feature level 7.

use super::journal::CRASH;
use nodectl_model::cluster::condition::Kind;
use nodectl_model::event::{EventKind, Fact};
use nodectl_model::reason::{Reason, Reasons, Topic};

/// `kind` is that of an event or of an observation.
pub(super) fn fact_of(kind: &str, target: &str, text: &str) -> Fact {
    let fact = match EventKind::from_name(kind) {
        Some(EventKind::Deployed) => deploy(text),
        Some(EventKind::DeploymentEnded) => {
            let has_failed = matches!(text.split(' ').nth(3), Some("failed:" | "reverted:"));
            Some(Fact::DeployEnded { has_failed })
        }
        Some(EventKind::ConfigChanged) if text.starts_with("config of ") => Some(Fact::VariablesChanged),
        Some(EventKind::ConfigChanged) if text.contains("renamed ") => Some(Fact::Renamed),
        Some(EventKind::Scaled) => scaling(text),
        Some(EventKind::Removed) if text.ends_with("being removed") => Some(Fact::RemovalBegan),
        Some(EventKind::InstanceStopping) if text.contains("preempted by") => Some(Fact::InstancePreempted),
        Some(EventKind::InstancePhase) => phase(text),
        Some(EventKind::VolumeChanged) => volume(text),
        Some(EventKind::NodeChanged) => condition(text).or_else(|| node(target, text)),
        Some(EventKind::Job) => run(text),
        Some(EventKind::Alert) => alert(text),
        Some(EventKind::Database) => database(text),
        None if kind == CRASH && (text.starts_with("exited with") || text.contains("signal")) => {
            Some(Fact::InstanceDied)
        }
        _ => None,
    };
    fact.unwrap_or(Fact::Other)
}

fn deploy(text: &str) -> Option<Fact> {
    let (number, _) = text.strip_prefix('v')?.split_once(' ')?;
    Some(Fact::DeployBegan { release: number.parse().ok()? })
}

fn scaling(text: &str) -> Option<Fact> {
    let count = |pair: &str| {
        let (process, count) = pair.split_once('=')?;
        Some((process.to_owned(), count.parse().ok()?))
    };
    Some(Fact::Scaled { counts: text.strip_prefix("scaled to ")?.split(' ').filter_map(count).collect() })
}

fn phase(text: &str) -> Option<Fact> {
    if text.starts_with("running, not ready") {
        return Some(Fact::InstanceUnready {
            is_port_closed: Reasons::decode(Topic::Health, text).has(Reason::PortClosed),
        });
    }
    text.starts_with("ready").then_some(Fact::InstanceReady)
}

fn volume(text: &str) -> Option<Fact> {
    if text.contains("restor") {
        None
    } else if text.contains("backup") {
        Some(Fact::VolumeBackedUp)
    } else {
        text.contains(" is on ").then_some(Fact::VolumeCreated)
    }
}

fn condition(text: &str) -> Option<Fact> {
    if let Some((name, _)) = text.split_once(": ").filter(|(name, _)| Kind::from_name(name).is_some()) {
        return Some(Fact::ConditionBegan { name: name.to_owned() });
    }
    let (name, _) = text.split_once(" is resolved on ")?;
    Some(Fact::ConditionEnded { name: name.to_owned() })
}

fn node(name: &str, text: &str) -> Option<Fact> {
    match text.strip_prefix("node ")?.strip_prefix(name)? {
        " joined" => Some(Fact::NodeJoined),
        " is stopping as planned" => Some(Fact::NodeStopping),
        status if status.starts_with(" is down") => Some(Fact::NodeDown),
        status if status.starts_with(" is up") => {
            Some(Fact::NodeUp { is_draining: status.ends_with(", draining") })
        }
        _ => None,
    }
}

fn run(text: &str) -> Option<Fact> {
    let (number, action) = text.strip_prefix("run ")?.split_once(' ')?;
    let number = number.parse().ok()?;
    let is_any = |words: &[&str]| words.iter().any(|word| action.starts_with(word));

    if is_any(&["started", "continues"]) {
        return Some(Fact::RunBegan { number });
    }
    let has_failed = is_any(&["failed", "timed out", "lost"]);
    (has_failed || is_any(&["succeeded", "cancelled", "skipped"]))
        .then_some(Fact::RunEnded { number, has_failed })
}

fn alert(text: &str) -> Option<Fact> {
    let (rule, transition) = text.split_once(" is ")?;
    let rule = rule.to_owned();
    if transition.starts_with("firing") || transition.starts_with("still firing") {
        let has_expired = rule == "certificate-expiry" && transition.contains(" expired at ");
        return Some(Fact::AlertFiring { rule, incident: has_expired.into() });
    }
    transition.starts_with("resolved").then_some(Fact::AlertResolved { rule })
}

fn database(text: &str) -> Option<Fact> {
    if let Some(rest) = text.strip_prefix("the disk of member ") {
        let (slot, state) = rest.split_once(' ')?;
        let slot = slot.parse().ok()?;
        return Some(if state == "is full" {
            Fact::MemberDiskFull { slot }
        } else {
            Fact::MemberDiskFreed { slot }
        });
    }

    let rules = [
        (text.starts_with("switching over"), Fact::SwitchoverBegan),
        (text.starts_with("gave up"), Fact::SwitchoverAbandoned),
        (text.ends_with("failing over"), Fact::FailoverBegan),
        (text.starts_with("is down"), Fact::DatabaseDown),
        (text.contains(" is the primary"), Fact::PrimaryChosen),
        (text.ends_with("is a standby"), Fact::StandbyAdded),
    ];
    rules.into_iter().find(|(applies, _)| *applies).map(|(_, fact)| fact)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_text_gives_its_fact() {
        let name = || "disk-pressure".to_owned();
        for (kind, text, expected) in [
            ("deployed", "v12 (shop:1) is being deployed", Fact::DeployBegan { release: 12 }),
            ("deployment-ended", "deployment of v2 reverted: 5xx", Fact::DeployEnded { has_failed: true }),
            ("scaled", "scaled to web=0", Fact::Scaled { counts: [("web".into(), 0)].into() }),
            ("node-changed", "node one is up, cordoned, draining", Fact::NodeUp { is_draining: true }),
            ("node-changed", "node one is down, draining", Fact::NodeDown),
            ("node-changed", "disk-pressure: node one is full", Fact::ConditionBegan { name: name() }),
            ("node-changed", "disk-pressure is resolved on node one", Fact::ConditionEnded { name: name() }),
            ("job", "run 7 timed out", Fact::RunEnded { number: 7, has_failed: true }),
            ("job", "run 7 is retrying (attempt 2): it failed", Fact::Other),
            (
                "alert",
                "oom is still firing (warning): a",
                Fact::AlertFiring { rule: "oom".into(), incident: 0 },
            ),
            ("database", "the primary, member 1, does not answer; failing over", Fact::FailoverBegan),
            ("database", "the disk of member 2 has free space again", Fact::MemberDiskFreed { slot: 2 }),
            ("volume-changed", "volume shop/data.1 was restored from a backup", Fact::Other),
        ] {
            assert_eq!(fact_of(kind, "one", text), expected, "{text}");
        }
    }
}
