//! Drives a member's status with samples, and checks its steps, settings and reports.

use super::*;
use nodectl_model::database::parameters::Effect;
use nodectl_model::database::protocol::State;
use nodectl_model::database::roles::{Phase, Roles};

const SYSTEM: u64 = 77;
const ME: Member = Member { slot: 2, disk: 20 };
const OTHER: Member = Member { slot: 1, disk: 10 };

fn history(forks: &[(u32, u64)]) -> Vec<Fork> {
    forks.iter().map(|&(timeline, start)| Fork { timeline, start: Lsn(start) }).collect()
}

fn roles(epoch: u64, phase: Phase, primary: Member, forks: &[(u32, u64)]) -> Roles {
    Roles {
        version: Version { generation: 1, epoch, revision: epoch },
        phase,
        system_id: Some(SYSTEM),
        primary: Some(primary),
        standbys: vec![if primary == ME { OTHER } else { ME }],
        is_replicated: true,
        history: history(forks),
        last_timeline: timeline(&history(forks)),
        ..Roles::default()
    }
}

fn member(data: Data, roles: Roles) -> Status {
    let system_id = (data != Data::Absent).then_some(SYSTEM);
    let mut status =
        Status::new(ME.slot, Stored { data, system_id, roles: Some(roles), ..Stored::new(ME.disk) });
    status.timeline = (data == Data::Intact).then_some(1);
    status
}

fn assign(status: &mut Status, roles: Roles) {
    status.set_stored(Stored { roles: Some(roles), ..status.stored.clone() });
}

fn see(status: &mut Status, wal: Wal) {
    status.observe(Some(Sample { has_clients: false, wal }));
}

fn wait(status: &mut Status, milliseconds: u64) {
    status.now += Duration::from_millis(milliseconds);
}

fn waiting(received: u64, replayed: u64) -> Wal {
    Wal::Recovery(Recovery {
        is_waiting: true,
        received: Lsn(received),
        replayed: Lsn(replayed),
        ..Recovery::default()
    })
}

fn streaming() -> Wal {
    let receiver = Receiver { pid: 9, history: history(&[(1, 0)]), flushed: Lsn(100) };
    Wal::Recovery(Recovery {
        has_upstream: true,
        has_receiver: true,
        receiver: Some(receiver),
        ..Recovery::default()
    })
}

fn read_timeline(status: &mut Status, newest_file: u32) {
    assert_eq!(status.decide(), Some(Step::ReadTimeline));
    status
        .server
        .as_mut()
        .unwrap()
        .replay
        .set_timeline(Timeline { history: history(&[(1, 0)]), newest_file });
}

/// A standby without an upstream whose WAL ends at `position` of timeline 1.
fn settled(roles: Roles, position: u64, newest_file: u32) -> Status {
    let mut status = member(Data::Intact, roles);
    assert_eq!(status.decide(), Some(Step::Start { is_standby: true }));
    status.handle_start(true);

    see(&mut status, waiting(0, position));
    read_timeline(&mut status, newest_file);
    see(&mut status, waiting(0, position));
    status
}

fn finish(status: &mut Status, kind: JobKind, result: Result<Option<Survey>, String>) {
    let job = Job { kind, upstream: status.upstream() };
    assert_eq!(status.decide(), Some(Step::Run(job.clone())));
    status.handle_job_end(&job, result);
}

fn survey(status: &mut Status, timeline: u32, oldest: u64) {
    finish(status, JobKind::Survey, Ok(Some(Survey { system_id: SYSTEM, timeline, oldest: Lsn(oldest) })));
}

fn stop(status: &mut Status, shutdown: Shutdown) {
    assert_eq!(status.decide(), Some(Step::Stop(shutdown)));
    status.server.as_mut().unwrap().stop = Some((shutdown, status.now));
    status.handle_exit(String::new());
}

fn sender(status: &Status, flushed: u64, reply_time: &str) -> Sender {
    let name = OTHER.standby_name(status.version());
    Sender {
        name,
        is_streaming: true,
        is_synchronous: true,
        flushed: Lsn(flushed),
        reply_time: reply_time.into(),
    }
}

/// Samples a primary at position 100 of timeline 1 that has the wanted settings.
fn see_primary(status: &mut Status, senders: Vec<Sender>) {
    let synchronous_names = status.wanted().synchronous_names;
    let primary = Primary {
        history: history(&[(1, 0)]),
        flushed: Lsn(100),
        synchronous_names,
        senders,
        ..Primary::default()
    };
    see(status, Wal::Primary(primary));
}

fn see_standby_at(status: &mut Status, flushed: u64, reply_time: &str) {
    let senders = vec![sender(status, flushed, reply_time)];
    see_primary(status, senders);
}

fn primary(roles: Roles) -> Status {
    let mut status = member(Data::Intact, roles);
    assert_eq!(status.decide(), Some(Step::Start { is_standby: false }));
    status.handle_start(false);

    see_primary(&mut status, Vec::new());
    assert_eq!(status.decide(), Some(Step::Provision));
    status.server.as_mut().unwrap().is_provisioned = true;
    see_primary(&mut status, Vec::new());
    status
}

#[test]
fn only_the_seed_of_a_new_database_runs_initdb() {
    let initialize = Some(Step::Run(Job { kind: JobKind::Initialize, upstream: None }));
    let creating = Roles { system_id: None, ..roles(1, Phase::Creating, ME, &[]) };
    assert_eq!(member(Data::Absent, creating.clone()).decide(), initialize);
    assert_eq!(member(Data::Intact, creating).decide(), Some(Step::Start { is_standby: false }));

    for phase in [Phase::Creating, Phase::Fencing, Phase::Promoting, Phase::Serving] {
        let status = member(Data::Absent, roles(1, phase, ME, &[(1, 0)]));
        assert_eq!((status.decide(), status.state()), (None, State::Empty));
    }
}

#[test]
fn new_primary_takes_up_its_settings_before_it_opens_and_an_open_one_waits() {
    let serving = roles(1, Phase::Serving, ME, &[(1, 0)]);
    let mut status = member(Data::Intact, serving.clone());
    status.handle_start(false);
    see_primary(&mut status, Vec::new());
    status.server.as_mut().unwrap().has_raised_limits = true;
    assert_eq!(status.decide(), Some(Step::Stop(Shutdown::Fast)));

    let mut status = primary(serving);
    status.server.as_mut().unwrap().needs_restart = true;
    assert_eq!((status.decide(), status.parameters_progress().effect), (None, Effect::NeedsRestart));
}

#[test]
fn restarted_standby_is_fenced_only_after_its_replay() {
    let mut status = member(Data::Intact, roles(2, Phase::Fencing, OTHER, &[(1, 0)]));
    status.handle_start(true);
    see(&mut status, Wal::Recovery(Recovery { replayed: Lsn(40), ..Recovery::default() }));
    assert_eq!((status.decide(), status.state()), (None, State::Starting));

    see(&mut status, waiting(0, 100));
    read_timeline(&mut status, 1);
    assert_eq!(status.state(), State::Starting);
    see(&mut status, waiting(0, 100));

    let report = status.report(false);
    assert_eq!((report.state, report.position, report.applied.epoch), (State::Fenced, Lsn(100), 2));
}

#[test]
fn fence_waits_for_the_receiver_and_for_the_wal_that_it_received() {
    let mut status = settled(roles(1, Phase::Serving, OTHER, &[(1, 0)]), 50, 1);
    survey(&mut status, 1, 0);
    assert_eq!(status.decide(), Some(Step::Attach));
    status.handle_attach();
    see(&mut status, streaming());
    see(&mut status, streaming());
    assert!(status.is_in_role() && status.wanted().is_open);

    assign(&mut status, roles(2, Phase::Fencing, OTHER, &[(1, 0)]));
    assert_eq!((status.wanted().upstream, status.wanted().is_open), (None, false));
    see(&mut status, streaming());
    assert_eq!((status.state(), status.applied.epoch), (State::Starting, 1));

    // A frozen container lets time pass without replaying anything.
    see(&mut status, waiting(100, 90));
    read_timeline(&mut status, 1);
    wait(&mut status, 5000);
    see(&mut status, waiting(100, 90));
    assert_eq!(status.state(), State::Starting);

    for _ in 0..10 {
        see(&mut status, waiting(100, 90));
    }
    assert_eq!((status.state(), status.report(false).position), (State::Fenced, Lsn(90)));
}

#[test]
fn winner_promotes_to_its_timeline_without_accepting_commits() {
    let promoting = |last_timeline| Roles { last_timeline, ..roles(2, Phase::Promoting, ME, &[(1, 0)]) };
    let status = settled(promoting(4), 100, 1);
    assert_eq!(status.decide(), Some(Step::Promote { from: 1, to: 4 }));
    assert_eq!(status.wanted().synchronous_names, NOBODY);

    assert_eq!(settled(promoting(4), 100, 3).decide(), Some(Step::ForgetTimelinesAbove(1)));
}

#[test]
fn gate_opens_for_a_standby_with_all_wal_and_closes_after_its_silence() {
    let mut status = primary(roles(1, Phase::Serving, ME, &[(1, 0)]));
    see_standby_at(&mut status, 99, "a");
    assert_eq!(status.state(), State::Primary { is_open: false });
    let stale = Sender { name: OTHER.standby_name(Version::default()), ..sender(&status, 100, "a") };
    see_primary(&mut status, vec![stale]);
    assert!(!status.wanted().is_open && status.report(false).standbys.is_empty());

    see_standby_at(&mut status, 100, "b");
    assert!(status.wanted().is_open);
    assert_eq!(status.report(false).standbys[0].member, OTHER);

    wait(&mut status, 2900);
    see_standby_at(&mut status, 100, "b");
    assert!(status.wanted().is_open);
    wait(&mut status, 100);
    see_standby_at(&mut status, 100, "b");
    assert!(!status.wanted().is_open);

    status.server.as_mut().unwrap().sample.as_mut().unwrap().has_clients = true;
    assert_eq!(status.decide(), Some(Step::TerminateClients));
}

#[test]
fn growth_is_applied_after_a_checkpoint_and_keeps_the_gate_open() {
    let mut status = primary(Roles { is_replicated: false, ..roles(1, Phase::Serving, ME, &[(1, 0)]) });
    assert!(status.wanted().is_open && status.wanted().synchronous_names.is_empty());

    let mut grown = roles(1, Phase::Serving, ME, &[(1, 0)]);
    grown.version.revision = 2;
    assign(&mut status, grown);
    see_standby_at(&mut status, 100, "a");
    assert_eq!(status.applied.revision, 1);

    finish(&mut status, JobKind::Checkpoint, Ok(None));
    see_standby_at(&mut status, 100, "b");
    assert_eq!((status.applied.revision, status.wanted().is_open), (2, true));
}

#[test]
fn replaced_primary_stops_at_once_and_returns_as_a_standby() {
    for (phase, winner) in [(Phase::Fencing, ME), (Phase::Serving, OTHER), (Phase::Serving, ME)] {
        let mut status = primary(roles(1, Phase::Serving, ME, &[(1, 0)]));
        see_standby_at(&mut status, 100, "a");

        assign(&mut status, roles(2, phase, winner, &[(1, 0), (2, 100)]));
        assert!(!status.wanted().is_open && status.wanted().synchronous_names == NOBODY);
        see_primary(&mut status, Vec::new());
        assert_eq!(status.applied.epoch, 1);

        stop(&mut status, Shutdown::Immediate);
        assert_eq!(status.decide(), Some(Step::Start { is_standby: true }));
    }
}

#[test]
fn switchover_checkpoints_and_is_applied_once_postgres_has_exited() {
    let mut status = primary(roles(1, Phase::Serving, ME, &[(1, 0)]));
    let mut stepping_down = roles(1, Phase::SteppingDown, ME, &[(1, 0)]);
    stepping_down.version.revision = 2;
    assign(&mut status, stepping_down);

    finish(&mut status, JobKind::Checkpoint, Ok(None));
    see_primary(&mut status, Vec::new());
    assert_eq!((status.decide(), status.applied.revision), (None, 1));

    wait(&mut status, 100);
    stop(&mut status, Shutdown::Fast);
    status.observe(None);
    assert_eq!(status.applied.revision, 2);
}

#[test]
fn diverged_standby_rewinds_and_clones_if_that_fails() {
    let diverged = || {
        let mut status = settled(roles(2, Phase::Serving, OTHER, &[(1, 0), (2, 100)]), 150, 1);
        survey(&mut status, 2, 0);
        stop(&mut status, Shutdown::Fast);
        status
    };

    let mut status = diverged();
    finish(&mut status, JobKind::TryRewind, Ok(None));
    finish(&mut status, JobKind::Rewind, Ok(None));
    status.set_stored(Stored { data: Data::Rewound { timeline: 2 }, ..status.stored.clone() });
    status.handle_start(true);
    assert_eq!((status.state(), status.wanted().upstream), (State::Copying, status.upstream()));

    let mut status = diverged();
    finish(&mut status, JobKind::TryRewind, Err("no common checkpoint".into()));
    wait(&mut status, 100);
    finish(&mut status, JobKind::Clone, Ok(None));
}

#[test]
fn data_is_replaced_only_from_a_primary_with_the_recorded_history() {
    let serving = || roles(2, Phase::Serving, OTHER, &[(1, 0), (2, 100)]);
    let mut status = member(Data::Damaged, serving());
    survey(&mut status, 1, 0);
    assert_eq!((status.decide(), status.state()), (None, State::Copying));
    wait(&mut status, 100);
    survey(&mut status, 2, 0);
    finish(&mut status, JobKind::Clone, Ok(None));

    let mut behind = settled(serving(), 50, 1);
    survey(&mut behind, 2, 64);
    stop(&mut behind, Shutdown::Fast);
    behind.job = Some(Job { kind: JobKind::Clone, upstream: behind.upstream() });
    assert_eq!(behind.decide(), None);
    assign(&mut behind, roles(3, Phase::Fencing, OTHER, &[(1, 0), (2, 100)]));
    assert_eq!(behind.decide(), Some(Step::CancelJob));
}

#[test]
fn repeated_exits_lead_to_a_clone_unless_the_disk_was_full() {
    for is_disk_full in [false, true] {
        let mut status = member(Data::Intact, roles(1, Phase::Serving, OTHER, &[(1, 0)]));
        status.space = if is_disk_full { Space::Low } else { Space::Enough };
        for _ in 0..5 {
            status.handle_start(true);
            status.handle_exit("it ended".into());
            wait(&mut status, 2000);
        }

        status.space = Space::Enough;
        assert_eq!(status.state(), State::Failed);
        assert_eq!(status.decide() == Some(Step::Start { is_standby: true }), is_disk_full);
    }
}
