//! Decides when a new app that declares no port takes the one on which it listens. Pure.

use nodectl_model::ClusterState;
use nodectl_model::app::{Check, Release};
use nodectl_model::command::{Change, ChangeKind, Expect};
use nodectl_model::ids::{AppKey, InstanceId};
use nodectl_model::instance::{Desired, Instance, Phase};
use nodectl_model::time::Timestamp;
use nodectl_proto::hash::content_hash;
use std::collections::BTreeMap;
use std::time::Duration;

/// The defaults of common web servers and frameworks.
const WEB_PORTS: [u16; 12] = [80, 3000, 3001, 4000, 4200, 4321, 4567, 5000, 5173, 7860, 8000, 8501];
/// Debuggers, Erlang's port mapper and metrics exporters, which a public route must not reach.
const PRIVATE_PORTS: [u16; 10] = [1099, 2112, 4369, 5005, 5678, 6060, 8778, 9010, 9229, 9404];
/// Time for an app to open a second port, and for its node to report that.
const WEB_WAIT: Duration = Duration::from_secs(10);
/// A slow app may open a port for metrics long before its main one. Any other port is therefore taken only this long
/// before the instance would fail its check.
const GRACE_MARGIN: Duration = Duration::from_secs(5);

/// The time since which each instance has listened only on another port than its own. A new leader starts again.
#[derive(Default)]
pub(crate) struct Sightings(BTreeMap<(InstanceId, u16), Timestamp>);

impl Sightings {
    /// At most one change for each app.
    pub fn plan(&mut self, state: &ClusterState, now: Timestamp) -> Vec<Change> {
        let earlier = std::mem::take(&mut self.0);
        let deploying = state.apps.values().filter(|app| app.deployment.is_some());
        deploying
            .filter_map(|app| {
                let Candidate { release, instance, port, grace } = candidate(state, &app.key)?;
                let since = earlier.get(&(instance.id, port)).copied().unwrap_or(now);
                self.0.insert((instance.id, port), since);
                let is_late = now.since(instance.observed.started_at?) + GRACE_MARGIN >= grace;
                let has_waited = WEB_PORTS.contains(&port) && now.since(since) >= WEB_WAIT;
                if !has_waited && !is_late {
                    return None;
                }

                let spec = state.spec_with_found_port(&app.key, &instance.process, port)?;
                let kind = ChangeKind::AdoptPort {
                    app: app.key.clone(),
                    process: instance.process.clone(),
                    port,
                    hash: content_hash(&release.image, &spec),
                };
                let expects = vec![
                    Expect::App(app.key.clone(), app.modified),
                    Expect::Instance(instance.id, instance.modified),
                ];
                Some(Change { expects, kind })
            })
            .collect()
    }
}

/// Whether the app gets the port on which it listens now, unless it opens another one.
pub fn is_finding_port(state: &ClusterState, app: &AppKey) -> bool {
    candidate(state, app).is_some()
}

/// A port that a new app could take.
struct Candidate<'a> {
    release: &'a Release,
    instance: &'a Instance,
    port: u16,
    /// The time that the instance has to pass its check.
    grace: Duration,
}

fn candidate<'a>(state: &'a ClusterState, app: &'a AppKey) -> Option<Candidate<'a>> {
    let release = state.release_with_assumed_port(app)?;
    let (instance, port) = state
        .instances_of(app)
        .filter(|it| it.release == release.number)
        .find_map(|it| Some((it, only_port(it)?)))?;

    let health = &release.spec.processes.get(&instance.process)?.health;
    let checks_own_port = health.target.port.is_none() && !matches!(health.check, Check::Command { .. });
    checks_own_port.then_some(Candidate { release, instance, port, grace: health.grace })
}

/// The one port that a starting instance of `web` has opened instead of its own.
fn only_port(instance: &Instance) -> Option<u16> {
    let is_starting = instance.desired == Desired::Run && instance.observed.phase == Phase::Starting;
    let port = instance.observed.message.reasons.only_port?;
    (is_starting && instance.process.as_str() == "web" && !PRIVATE_PORTS.contains(&port)).then_some(port)
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodectl_model::command::Action;
    use nodectl_model::ids::ReleaseNumber;
    use nodectl_model::reason::{Message, Topic};
    use nodectl_model::resources::Resources;
    use nodectl_scheduler::testing::{World, key};
    use std::sync::Arc;

    /// The port of a new app after its instance has had `listeners` open for `seconds`.
    fn port_after(is_assumed: bool, listeners: &str, seconds: u64) -> Option<u16> {
        let manifest = nodectl_model::manifest::parse(
            "f",
            "app = 'shop'\nimage = 'x'\nprocess.web = { command = ['/a'], health.grace = '60s' }",
        );
        let mut spec = manifest.unwrap().resolve(&Default::default()).unwrap().spec;
        Arc::make_mut(&mut spec.metadata).is_port_assumed = is_assumed;
        let mut world = World::new();
        world.add_node(
            "node-1",
            "a",
            Resources { cpu_milli: 8000, memory_bytes: 1 << 34, disk_bytes: 1 << 40 },
        );
        world.deploy("shop", spec, false).into_result().unwrap();
        world.apply(&world.plan());

        let id = world.state.instances().next().unwrap().id;
        let now = world.now;
        world.report(id, |seen| {
            seen.phase = Phase::Starting;
            seen.started_at = Some(now);
            let text = format!("nothing listens on port 8080, but the app listens on {listeners}");
            seen.message = Message::decode(Topic::Health, &text);
        });

        let mut sightings = Sightings::default();
        assert_eq!(sightings.plan(&world.state, world.now), []);
        world.advance(Duration::from_secs(seconds));
        let changes = sightings.plan(&world.state, world.now);
        assert_eq!(world.act(Action::Apply { term: 1, changes }).refused, 0);
        world.state.release(&key("shop"), ReleaseNumber(1))?.spec.processes.values().next()?.port
    }

    #[test]
    fn only_an_assumed_port_gives_way_and_only_to_a_single_other() {
        for (is_assumed, listeners, seconds, expected) in [
            (true, "port 3000", 9, 8080),
            (true, "port 3000", 10, 3000),
            (true, "port 3000, 127.0.0.1:9229 (loopback only)", 10, 3000),
            (true, "port 7777", 54, 8080),
            (true, "port 7777", 55, 7777),
            (true, "port 5005", 55, 8080),
            (true, "port 3000, port 5000", 55, 8080),
            (true, "127.0.0.1:3000 (loopback only)", 55, 8080),
            (false, "port 3000", 55, 8080),
        ] {
            assert_eq!(
                port_after(is_assumed, listeners, seconds),
                Some(expected),
                "{listeners}, {seconds} s"
            );
        }
    }
}
