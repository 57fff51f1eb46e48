//! Single decisions that the simulation does not check: their timing, their messages, and operators' requests.

use super::{Decider, Inputs};
use crate::database::protocol::{Commits, Fork, Lsn, Member, Report, Role, StandbyProgress, State, Version};
use crate::database::roles::{Phase, Roles};
use std::time::Duration;

const STREAMING: State = State::Standby { is_streaming: true };
const DISCONNECTED: State = State::Standby { is_streaming: false };

struct Scene {
    inputs: Inputs,
    decider: Decider,
    events: Vec<String>,
}

fn member(slot: u32) -> Member {
    Member { slot, disk: slot }
}

impl Scene {
    /// Member 1 serves, and the others stream from it.
    fn healthy() -> Self {
        let roles = Roles {
            version: Version { generation: 1, epoch: 1, revision: 1 },
            phase: Phase::Serving,
            system_id: Some(7),
            primary: Some(member(1)),
            standbys: vec![member(2), member(3)],
            holders: vec![member(2), member(3)],
            is_replicated: true,
            history: vec![Fork { timeline: 1, start: Lsn(0) }],
            last_timeline: 1,
            ..Roles::default()
        };
        let inputs = Inputs { roles, members: 3, ..Inputs::default() };
        let mut scene = Self { inputs, decider: Decider::default(), events: Vec::new() };

        let standbys = [2, 3].map(|slot| StandbyProgress { member: member(slot), flushed: Lsn(100) });
        scene.report(1, State::Primary { is_open: true }, 100).standbys = standbys.into();
        scene.report(2, STREAMING, 100);
        scene.report(3, STREAMING, 100);
        scene
    }

    fn report(&mut self, slot: u32, state: State, position: u64) -> &mut Report {
        let roles = &self.inputs.roles;
        let report = Report {
            member: member(slot),
            applied: roles.version,
            state,
            system_id: roles.system_id,
            history: roles.history.clone(),
            position: Lsn(position),
            ..Report::default()
        };
        self.inputs.reports.insert(slot, report);
        self.inputs.reports.get_mut(&slot).unwrap()
    }

    /// Decides ten times a second, with the same reports.
    fn wait(&mut self, seconds: u32) -> &Roles {
        for _ in 0..seconds * 10 {
            self.inputs.now += Duration::from_millis(100);
            if let Some(decision) = self.decider.decide(&self.inputs) {
                self.inputs.roles = decision.roles;
                self.events.extend(decision.event);
            }
        }
        &self.inputs.roles
    }
}

#[test]
fn healthy_database_is_left_alone() {
    let mut scene = Scene::healthy();
    assert_eq!(*scene.wait(100), Scene::healthy().inputs.roles);
}

#[test]
fn furthest_standby_replaces_a_dead_primary_once_both_are_fenced() {
    let mut scene = Scene::healthy();
    scene.inputs.reports.remove(&1);
    scene.report(2, DISCONNECTED, 90);
    scene.report(3, DISCONNECTED, 100);
    assert_eq!(scene.wait(2).phase, Phase::Fencing);

    scene.report(2, State::Fenced, 90);
    assert_eq!(scene.wait(5).phase, Phase::Fencing);
    scene.report(3, State::Fenced, 100);
    assert_eq!(scene.wait(1).role_of(member(3)), Role::Primary { timeline: 2, commits: Commits::Refused });
    assert_eq!(scene.events, ["the primary, member 1, does not answer; failing over"]);
}

#[test]
fn primary_with_a_full_disk_switches_over_only_to_a_member_that_can_write() {
    let mut scene = Scene::healthy();
    scene.inputs.reports.values_mut().for_each(|report| report.is_disk_full = true);
    assert_eq!(scene.wait(100).phase, Phase::Serving);

    scene.report(3, STREAMING, 100);
    assert_eq!(scene.wait(1).phase, Phase::SteppingDown);
    assert_eq!(scene.events, ["switching over from member 1 to member 3, because its disk is full"]);
}

#[test]
fn full_disk_loses_an_election_unless_it_alone_has_the_last_commits() {
    for (position_of_3, winner) in [(100, 3), (90, 2)] {
        let mut scene = Scene::healthy();
        scene.inputs.reports.remove(&1);
        scene.report(2, DISCONNECTED, 100);
        scene.report(3, DISCONNECTED, position_of_3);
        scene.wait(2);

        scene.report(2, State::Fenced, 100).is_disk_full = true;
        scene.report(3, State::Fenced, position_of_3);
        assert_eq!(scene.wait(1).primary, Some(member(winner)));
    }
}

#[test]
fn primary_outlasts_a_restart_of_its_node_process() {
    let mut scene = Scene::healthy();
    scene.inputs.reports.remove(&1);
    assert_eq!(scene.wait(15).phase, Phase::Serving);
    assert_eq!(scene.wait(10).phase, Phase::Fencing);
}

#[test]
fn unsafe_promotion_is_reported_and_needs_an_operator() {
    let mut scene = Scene::healthy();
    scene.inputs.reports.clear();
    scene.report(2, DISCONNECTED, 90);
    let roles = scene.wait(600);
    assert_eq!(roles.version.epoch, 1);
    assert_eq!(
        roles.summary(),
        "down: the primary, member 1, does not answer, and promotion is unsafe: member 3 may have had the last \
         commits, and does not answer"
    );

    scene.inputs.roles.accepts_loss = true;
    assert_eq!(scene.wait(1).phase, Phase::Fencing);
    scene.report(2, State::Fenced, 90);
    let roles = scene.wait(1);
    assert_eq!((roles.primary, roles.is_replicated, roles.accepts_loss), (Some(member(2)), false, false));
    assert_eq!(scene.events.last().unwrap(), "promoting member 2; any commits after position 0/5A are lost");
}

#[test]
fn accepted_loss_lapses_if_it_cannot_be_used() {
    let mut scene = Scene::healthy();
    scene.inputs.reports.clear();
    scene.inputs.roles.accepts_loss = true;
    assert!(!scene.wait(60).accepts_loss);

    scene.report(2, State::Fenced, 90);
    assert_eq!(scene.wait(60).phase, Phase::Fencing);
}

#[test]
fn primary_switches_over_before_its_node_leaves() {
    let mut scene = Scene::healthy();
    scene.inputs.draining.insert(2);
    scene.inputs.reports.get_mut(&1).unwrap().is_leaving = true;
    let roles = scene.wait(1);
    assert_eq!((roles.phase, roles.successor, roles.serving_slot()), (Phase::SteppingDown, Some(3), None));
}

#[test]
fn time_spent_cloning_does_not_count_against_the_primary() {
    let mut scene = Scene::healthy();
    let roles = &mut scene.inputs.roles;
    (roles.phase, roles.standbys, roles.holders) = (Phase::Syncing, Vec::new(), Vec::new());
    roles.blocked = Some("it did not answer".into());
    scene.inputs.reports.clear();
    scene.report(1, State::Primary { is_open: false }, 100);
    scene.report(2, State::Copying, 0);
    assert_eq!(scene.wait(600).blocked, None);

    scene.report(2, DISCONNECTED, 100);
    assert_eq!(scene.wait(10).phase, Phase::Syncing);
}

#[test]
fn last_standby_is_never_dropped() {
    let mut scene = Scene::healthy();
    scene.inputs.reports.clear();
    scene.report(1, State::Primary { is_open: false }, 100);
    let roles = scene.wait(600);

    let commits = Commits::AnyOf(vec![member(2), member(3)]);
    assert_eq!(roles.role_of(member(1)), Role::Primary { timeline: 1, commits });
    assert_eq!(
        roles.summary(),
        "down: the primary, member 1, has no standby, and a commit needs two members"
    );
}

#[test]
fn rollout_restarts_standbys_one_at_a_time_and_then_switches_over() {
    let mut scene = Scene::healthy();
    scene.inputs.outdated = [(1, 11), (2, 12), (3, 13)].into();
    assert_eq!(scene.wait(1).stoppable, Some(12));

    scene.inputs.outdated.remove(&2);
    scene.report(2, State::Starting, 0);
    assert_eq!(scene.wait(5).stoppable, None);
    scene.report(2, STREAMING, 100);
    assert_eq!(scene.wait(1).stoppable, Some(13));

    scene.inputs.outdated.remove(&3);
    let roles = scene.wait(1);
    assert_eq!((roles.phase, roles.stoppable), (Phase::SteppingDown, None));
}

/// As [`Scene::healthy`], for Valkey.
fn asynchronous() -> Scene {
    let mut scene = Scene::healthy();
    scene.inputs.is_asynchronous = true;
    scene
}

#[test]
fn asynchronous_switchover_waits_for_the_primary_and_never_chooses_a_member_that_lacks_its_writes() {
    for (position_of_2, winner) in [(120, 2), (100, 1)] {
        let mut scene = asynchronous();
        scene.inputs.roles.phase = Phase::Fencing;
        scene.inputs.roles.successor = Some(2);
        scene.report(1, State::Starting, 0);
        scene.report(2, State::Fenced, position_of_2);
        scene.report(3, State::Fenced, 100);
        assert_eq!(scene.wait(5).phase, Phase::Fencing);

        scene.report(1, State::Fenced, 120);
        assert_eq!(scene.wait(1).primary, Some(member(winner)));
    }
}

#[test]
fn asynchronous_primary_that_restarts_on_a_stale_disk_loses_the_election() {
    let mut scene = asynchronous();
    scene.inputs.reports.clear();
    scene.report(1, State::Fenced, 40);
    assert!(scene.wait(20).blocked.is_some());
    assert_eq!(scene.inputs.roles.version.epoch, 1);

    scene.report(3, DISCONNECTED, 100);
    assert_eq!(scene.wait(1).phase, Phase::Fencing);
    scene.report(1, State::Fenced, 40);
    scene.report(3, State::Fenced, 100);
    assert_eq!(scene.wait(1).primary, Some(member(3)));
}

#[test]
fn asynchronous_primary_without_a_standby_is_elected_again_after_a_restart() {
    let mut scene = asynchronous();
    let roles = &mut scene.inputs.roles;
    roles.is_replicated = false;
    roles.standbys.clear();
    roles.holders = vec![member(1)];
    scene.inputs.reports.clear();

    scene.report(1, State::Fenced, 100);
    assert_eq!(scene.wait(1).phase, Phase::Fencing);
    scene.report(1, State::Fenced, 100);
    assert_eq!(scene.wait(1).role_of(member(1)), Role::Primary { timeline: 2, commits: Commits::Refused });
    assert_eq!(scene.events, ["the primary, member 1, has restarted; failing over"]);
}
