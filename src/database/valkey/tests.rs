//! The decisions of a member, against a server that only changes its link.

use super::info::{Info, Link};
use super::status::{Record, Status, Step, Term, Writes};
use nodectl_model::database::protocol::{Fork, Lsn, Member, State, Version};
use nodectl_model::database::roles::{Phase, Roles};
use std::time::Duration;

const OWN: Member = Member { slot: 1, disk: 1 };
const OTHER: Member = Member { slot: 2, disk: 2 };
const FIRST: Fork = Fork { timeline: 1, start: Lsn(0) };
const TERM: Term = Term { generation: 7, timeline: 2 };

struct Scene {
    status: Status,
    info: Info,
}

/// The roles after an election at position 100.
fn roles(phase: Phase, primary: Member) -> Roles {
    let standby = if primary == OWN { OTHER } else { OWN };
    Roles {
        version: Version { generation: 7, epoch: 2, revision: phase as u64 },
        phase,
        system_id: Some(7),
        primary: Some(primary),
        standbys: vec![standby],
        is_replicated: true,
        history: vec![FIRST, Fork { timeline: 2, start: Lsn(100) }],
        last_timeline: 2,
        offset_base: 40,
        ..Roles::default()
    }
}

fn record(position: u64) -> Record {
    Record { disk: 1, system_id: Some(7), history: vec![FIRST], position: Lsn(position), ..Record::default() }
}

impl Scene {
    fn start(record: Record) -> Self {
        Self { status: Status::new(1, record), info: Info::default() }
    }

    /// A primary at position 100, whose standby has everything.
    fn serving() -> Self {
        let mut scene = Self::start(record(100));
        scene.status.direct(&roles(Phase::Promoting, OWN));
        assert_eq!(scene.steps_after(0), [Step::Promote(TERM)]);

        scene.status.direct(&roles(Phase::Serving, OWN));
        assert_eq!(scene.steps_after(100), []);
        scene.acknowledge(0);
        assert_eq!(scene.steps_after(100), [Step::Admit(Writes::WithStandby)]);
        scene
    }

    fn acknowledge(&mut self, offset: u64) {
        self.info.standbys.insert("m2_00000002_7_2".into(), offset);
    }

    fn steps_after(&mut self, milliseconds: u64) -> Vec<Step> {
        self.status.now += Duration::from_millis(milliseconds);
        let mut steps = Vec::new();
        loop {
            self.status.observe(self.info.clone());
            let Some(step) = self.status.decide() else { return steps };
            self.status.begin(step);
            self.status.end(step, true);
            self.info.link = match step {
                Step::Promote(_) => Link::None,
                Step::Follow { .. } => Link::Connecting,
                Step::Fence => Link::Detached,
                _ => self.info.link,
            };
            steps.push(step);
            assert!(steps.len() < 5, "{steps:?}");
        }
    }
}

#[test]
fn primary_refuses_writes_while_one_is_unacknowledged_for_two_seconds() {
    let mut scene = Scene::serving();
    scene.info.offset = 50;
    assert_eq!(scene.steps_after(100), []);
    scene.info.offset = 90;
    scene.acknowledge(20);
    assert_eq!(scene.steps_after(1900), []);
    assert_eq!(scene.steps_after(100), [Step::Admit(Writes::Refused)]);

    scene.acknowledge(90);
    assert_eq!(scene.steps_after(100), [Step::Admit(Writes::WithStandby)]);
}

#[test]
fn primary_steps_down_once_its_standby_has_every_write() {
    let mut scene = Scene::serving();
    scene.info.offset = 50;
    scene.status.direct(&roles(Phase::SteppingDown, OWN));
    assert_eq!(scene.steps_after(100), [Step::Pause]);
    assert_eq!(scene.steps_after(1000), []);

    scene.acknowledge(50);
    assert_eq!(scene.steps_after(100), [Step::Fence]);
    let report = scene.status.report(false);
    assert_eq!((report.state, report.position), (State::Fenced, Lsn(150)));
    assert!(!scene.status.record.may_have_more);
}

#[test]
fn restarted_primary_waits_for_an_election() {
    let promoted = Scene::serving().status.record;
    let before_promotion = Record { roles: Some(roles(Phase::Promoting, OWN)), ..record(100) };
    for record in [promoted, before_promotion] {
        let mut scene = Scene::start(record);
        assert_eq!(scene.steps_after(100), []);
        scene.status.direct(&roles(Phase::Serving, OWN));
        assert_eq!(scene.steps_after(100), []);
        assert_eq!(scene.status.state(), State::Fenced);
    }
}

#[test]
fn standby_does_not_follow_if_that_could_erase_a_write() {
    for (case, record, follows) in [
        ("behind", record(60), true),
        ("at the fork", record(100), true),
        ("empty", Record { disk: 1, ..Record::default() }, true),
        ("beyond the fork", record(101), false),
        ("a primary that lost its power", Record { may_have_more: true, ..record(60) }, false),
        ("from before a restore", Record { system_id: Some(6), ..record(60) }, false),
    ] {
        let mut scene = Scene::start(record);
        scene.status.direct(&roles(Phase::Serving, OTHER));
        assert_eq!(scene.steps_after(100) == [Step::Follow { slot: 2, term: TERM }], follows, "{case}");
        assert_eq!(scene.status.report(false).has_own_writes, !follows, "{case}");
    }
}

#[test]
fn copied_data_counts_only_once_it_is_on_the_disk() {
    let mut scene = Scene::start(record(60));
    scene.status.direct(&roles(Phase::Serving, OTHER));
    scene.steps_after(100);

    scene.info = Info {
        link: Link::Streaming,
        stream: "new".into(),
        offset: 500,
        is_rewriting: true,
        ..Info::default()
    };
    scene.steps_after(100);
    assert_eq!((scene.status.state(), scene.status.record.position), (State::Copying, Lsn(60)));

    scene.info.is_rewriting = false;
    scene.steps_after(100);
    assert_eq!(scene.status.state(), State::Standby { is_streaming: true });
    assert_eq!((scene.status.record.position, scene.status.record.history.len()), (Lsn(540), 2));

    scene.steps_after(1500);
    assert_eq!(scene.status.state(), State::Standby { is_streaming: false });
}
