//! An app that served goes on serving, whatever the controller does to it: of those that were ready one
//! stays at least. And a release gets a part of the requests only when it has somebody ready.

use super::Invariant;
use super::in_place::makes_room;
use super::placement::preemption::is_victim;
use crate::world::{Fact, World};
use nodectl_model::ClusterState;
use nodectl_model::app::{App, Strategy};
use nodectl_model::cluster::node::NodeStatus;
use nodectl_model::ids::ProcessName;
use nodectl_model::instance::{Desired, Instance};
use nodectl_model::project::shares;

#[derive(Default)]
pub struct Serving;

impl Invariant for Serving {
    fn name(&self) -> &'static str {
        "serving"
    }

    fn check(&mut self, world: &World, fact: &Fact) -> Result<(), String> {
        let Fact::Committed { index, before, after } = fact else { return Ok(()) };
        let entry = &world.log.entries[*index as usize - 1];
        // Judge a plan by the state that it was made from.
        let Some(known) = &entry.planned_from else { return Ok(()) };

        let runs = |state: &ClusterState, i: &Instance| {
            state.instance(i.id).is_some_and(|i| i.desired == Desired::Run)
        };
        for key in &entry.outcome.touched.apps {
            let Some((app, new)) = known.app(key).zip(after.app(key)) else { continue };
            if app.stopped || app.removing {
                continue;
            }
            check_parts(known, after, app, new)?;
            check_somebody_stays(known, app, |i| {
                runs(before, i)
                    && !runs(after, i)
                    && !is_victim(&entry.command.action, i.id)
                    && !makes_room(after, i.id)
            })?;
        }

        Ok(())
    }
}

fn ready<'a>(state: &'a ClusterState, app: &App) -> impl Iterator<Item = &'a Instance> {
    let is_up = |i: &Instance| state.nodes.get(&i.node).is_some_and(|node| node.status == NodeStatus::Up);
    state.instances_of(&app.key).map(|i| &**i).filter(move |i| i.is_ready() && is_up(i))
}

fn check_parts(known: &ClusterState, after: &ClusterState, old: &App, new: &App) -> Result<(), String> {
    let (was, is) = (shares(known, old), shares(after, new));
    // Where nothing had a part of its own, whatever was ready had one.
    for release in is.keys().filter(|release| !was.is_empty() && !was.contains_key(release)) {
        let found = known.release(&old.key, *release);
        let counts = found.iter().flat_map(|found| &found.spec.processes);
        let wants_any = counts.map(|(name, process)| old.count(name, process)).any(|count| count > 0);
        if wants_any && !ready(known, old).any(|i| i.release == *release) {
            return Err(format!("{}: v{release} gets requests, and nothing of it is ready", old.key));
        }
    }

    Ok(())
}

fn check_somebody_stays(
    known: &ClusterState,
    app: &App,
    is_stopped: impl Fn(&Instance) -> bool,
) -> Result<(), String> {
    let running = app.deployment.and_then(|id| known.deployments.get(&(app.key.clone(), id)));
    let numbers = [app.target, app.serving, running.and_then(|deployment| deployment.previous)];
    let releases: Vec<_> = numbers.into_iter().flatten().filter_map(|n| known.release(&app.key, n)).collect();
    let web = ProcessName::new("web").expect("a process's name");
    for release in &releases {
        let Some(process) = release.spec.processes.get(&web) else { return Ok(()) };
        let wanted = app.count(&web, process);
        let spare = release.spec.deploy.max_unavailable.of_rounded_down(wanted);
        // People said that it may be stopped whole.
        if release.spec.deploy.strategy == Strategy::Recreate || spare >= wanted || process.stops_first() {
            return Ok(());
        }
    }

    let served: Vec<&Instance> = ready(known, app).filter(|i| i.process == web).collect();
    if !releases.is_empty() && !served.is_empty() && served.iter().all(|i| is_stopped(i)) {
        return Err(format!("{}: all {} that served were stopped", app.key, served.len()));
    }

    Ok(())
}
