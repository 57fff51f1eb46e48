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
}

/// A bug in the rules for volumes. Separate from [`Bug`], which is released and cannot gain variants.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VolumeBug {
    /// A slot is placed while an instance of another process has its volume.
    IgnoresOtherProcesses,
    /// An instance is stopped although its successor has no place.
    StopsWithoutPlace,
}

/// Like [`is_planted`], for a [`VolumeBug`].
#[inline]
pub fn is_volume_bug_planted(bug: VolumeBug) -> bool {
    switch::planted_volume_bug() == Some(bug)
}

/// A bug in the holds and suspensions of operations.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OperationBug {
    /// A project's deploy replaces a hotfix that was deployed after its start.
    ReplacesHotfix,
    /// An import is accepted although an operation is about to replace the data.
    AcceptsImport,
    /// A suspended app gives up its quota and its places.
    SuspendsLikeStop,
}

/// Like [`is_planted`], for an [`OperationBug`].
#[inline]
pub fn is_operation_bug_planted(bug: OperationBug) -> bool {
    switch::planted_operation_bug() == Some(bug)
}

/// Whether the bug is planted in this thread.
#[inline]
pub fn is_planted(bug: Bug) -> bool {
    switch::planted() == Some(bug)
}

#[cfg(debug_assertions)]
pub use switch::{plant, plant_operation_bug, plant_volume_bug};

#[cfg(debug_assertions)]
mod switch {
    use super::{Bug, OperationBug, VolumeBug};
    use std::cell::Cell;

    thread_local! {
        static PLANTED: Cell<Option<Bug>> = const { Cell::new(None) };
        static PLANTED_VOLUME_BUG: Cell<Option<VolumeBug>> = const { Cell::new(None) };
        static PLANTED_OPERATION_BUG: Cell<Option<OperationBug>> = const { Cell::new(None) };
    }

    pub fn planted_operation_bug() -> Option<OperationBug> {
        PLANTED_OPERATION_BUG.get()
    }

    /// Like [`plant`], for an [`OperationBug`].
    pub fn plant_operation_bug(bug: Option<OperationBug>) {
        PLANTED_OPERATION_BUG.set(bug);
    }

    pub fn planted_volume_bug() -> Option<VolumeBug> {
        PLANTED_VOLUME_BUG.get()
    }

    /// Like [`plant`], for a [`VolumeBug`].
    pub fn plant_volume_bug(bug: Option<VolumeBug>) {
        PLANTED_VOLUME_BUG.set(bug);
    }

    pub fn planted() -> Option<Bug> {
        PLANTED.get()
    }

    /// Plants a bug in this thread, or none.
    pub fn plant(bug: Option<Bug>) {
        PLANTED.set(bug);
    }
}

#[cfg(not(debug_assertions))]
mod switch {
    pub const fn planted() -> Option<super::Bug> {
        None
    }

    pub const fn planted_operation_bug() -> Option<super::OperationBug> {
        None
    }

    pub const fn planted_volume_bug() -> Option<super::VolumeBug> {
        None
    }
}
