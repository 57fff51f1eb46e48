//! Deliberate bugs that tests/sim enables one at a time to prove that it detects them. The switch
//! is thread-local and exists only with debug assertions; in release builds it is the constant
//! `false`.
//!
//! To add one: name it here, ask [`is_planted`] where it would be made, and say in
//! `tests/sim/planted.rs` which invariant has to notice.

/// A mistake that somebody could make, or has made.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
    /// The agent stops by a view older than what it had acted on.
    StopsByAnOldView,
    /// The agent takes a view that is older than the one it has.
    TakesOlderViews,
    /// A new life of an agent numbers its reports as if the one before had said nothing more.
    IgnoresWhatWasHeard,
    /// A stop signals at once, whoever is inside.
    StopsWithoutDrain,
    /// An instance that is killed for its health is started again before it is gone.
    RestartsBeforeTheEnd,
    /// What is adopted is not probed.
    AdoptsWithoutProbes,
    /// The agent notes times by its clock as if nobody set it.
    TrustsTheClock,

    /// An exclusive process is started by the view alone.
    StartsUnconfirmed,
    /// A shim's deadline counts from when the servers' word came, not from when they were asked.
    RenewsFromTheAnswer,

    /// A late report replaces a newer one.
    TakesLateReports,
    /// A change is made though what it read has moved.
    IgnoresWhatChangesExpect,
    /// A placement that was proposed twice is made twice.
    PlacesTwice,
    /// The index of what a node holds is not kept when an instance is removed.
    ForgetsAnIndex,
    /// A forced deploy leaves the one before it running.
    DeploysTwice,
    /// A cluster's time goes back with its leader's clock.
    TimeGoesBack,

    /// A table's difference is taken whatever it was made against.
    TakesAnyDifference,
    /// A table's difference does not say what is gone.
    KeepsWhatIsGone,

    /// Old instances are stopped before new ones are ready.
    StopsOldFirst,
    /// A release on trial takes the place of the old one already.
    ReplacesOnTrial,
    /// A deployment is not ended by its deadline.
    ForgetsDeadlines,
    /// What waits for room is not planned again when there is some.
    ForgetsWhatWaits,
}

/// Whether the bug is planted in this thread.
#[inline]
pub fn is_planted(bug: Bug) -> bool {
    switch::planted() == Some(bug)
}

#[cfg(debug_assertions)]
pub use switch::plant;

#[cfg(debug_assertions)]
mod switch {
    use super::Bug;
    use std::cell::Cell;

    thread_local! {
        static PLANTED: Cell<Option<Bug>> = const { Cell::new(None) };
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
}
