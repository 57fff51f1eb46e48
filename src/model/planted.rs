//! Deliberate bugs that tests/sim enables one at a time to prove that it detects them. The switch
//! is thread-local and exists only with debug assertions; in release builds it is the constant
//! `false`.
//!
//! To add one: add a variant here, check [`is_planted`] at the faulty code path, and list in
//! `tests/sim/planted.rs` the invariant that must detect it.

/// A plausible or past bug.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
    /// The agent stops instances based on a view older than one it has acted on.
    StopsByAnOldView,
    /// The agent takes a view that is older than the one it has.
    TakesOlderViews,
    /// A restarted agent numbers its reports without accounting for those sent before the restart.
    IgnoresWhatWasHeard,
    /// A stop sends the signal without draining requests in flight.
    StopsWithoutDrain,
    /// An instance killed as unhealthy is restarted before it has exited.
    RestartsBeforeTheEnd,
    /// Adopted containers are not probed.
    AdoptsWithoutProbes,
    /// The agent records times as if the wall clock never jumped.
    TrustsTheClock,

    /// An exclusive process is started without confirmation.
    StartsUnconfirmed,
    /// A shim's deadline counts from the servers' response instead of from the request.
    RenewsFromTheAnswer,

    /// A late report replaces a newer one.
    TakesLateReports,
    /// A change is applied although its preconditions no longer hold.
    IgnoresWhatChangesExpect,
    /// A placement that was proposed twice is made twice.
    PlacesTwice,
    /// The `by_node` index is not updated when an instance is removed.
    ForgetsAnIndex,
    /// A forced deploy leaves the one before it running.
    DeploysTwice,
    /// A cluster's time goes back with its leader's clock.
    TimeGoesBack,

    /// A table delta is applied regardless of its base version.
    TakesAnyDifference,
    /// A table delta omits removals.
    KeepsWhatIsGone,

    /// Old instances are stopped before new ones are ready.
    StopsOldFirst,
    /// A release replaces the old one while still in its trial stage.
    ReplacesOnTrial,
    /// A deployment is not ended by its deadline.
    ForgetsDeadlines,
    /// Apps waiting for capacity are not replanned when it becomes available.
    ForgetsWhatWaits,
    /// A rollout waits for instances that only a down node could run.
    WaitsForDownNodes,

    /// A slot is placed while an instance of another process has its volume.
    IgnoresOtherProcesses,
    /// An instance is stopped although its successor has no place.
    StopsWithoutPlace,

    /// A project's deploy replaces a hotfix that was deployed after its start.
    ReplacesHotfix,
    /// An import is accepted although an operation is about to replace the data.
    AcceptsImport,
    /// A suspended app gives up its quota and its places.
    SuspendsLikeStop,
    /// A node leaves with its trash, and asks for no consent, as in version 0.8.
    LeavesWithTrash,
}

#[cfg(debug_assertions)]
thread_local! {
    static PLANTED: std::cell::Cell<Option<Bug>> = const { std::cell::Cell::new(None) };
}

/// Whether the bug is planted in this thread.
#[cfg(debug_assertions)]
pub fn is_planted(bug: Bug) -> bool {
    PLANTED.get() == Some(bug)
}

#[cfg(not(debug_assertions))]
pub const fn is_planted(_: Bug) -> bool {
    false
}

/// Plants a bug in this thread, or none.
#[cfg(debug_assertions)]
pub fn plant(bug: Option<Bug>) {
    PLANTED.set(bug);
}
