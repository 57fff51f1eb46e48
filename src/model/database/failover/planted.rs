//! Deliberate bugs that the simulation enables one at a time, to prove that its invariants detect them. Outside
//! this crate's tests, none can be enabled.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Bug {
    /// An election waits for only one of the standbys that could have confirmed a commit.
    FencesOneStandby,
    /// A standby's position counts while it is still receiving or replaying.
    TrustsRunningStandby,
    /// A new copy of the data stands in for the one that its slot had before.
    TrustsWipedDisk,
    /// A dropped standby stops counting before another has all that it confirmed.
    ForgetsHolderEarly,
    /// An election after an unfinished one accepts a member without the commits that the first one found.
    ForgetsFloor,
    /// Positions are compared without their timelines.
    IgnoresTimelines,
    /// The number of an abandoned timeline is assigned again.
    ReusesTimeline,
    /// Without a standby, the primary acknowledges commits alone.
    FallsBackToAsync,
    /// The roles in a recovered cluster's state are trusted, although the disks may have newer ones.
    TrustsRecoveredRoles,
}

#[cfg(test)]
thread_local! {
    pub(super) static PLANTED: std::cell::Cell<Option<Bug>> = const { std::cell::Cell::new(None) };
}

#[cfg(test)]
pub(super) fn is_planted(bug: Bug) -> bool {
    PLANTED.get() == Some(bug)
}

#[cfg(not(test))]
pub(super) const fn is_planted(_: Bug) -> bool {
    false
}
