//! Decides what a new upload does to one path of a synced volume. Pure. Start with [`History::decide`].
//!
//! An upload replaces only what an earlier upload wrote. A return to an earlier upload, as after a failed deploy,
//! undoes the decisions since then.

use super::Entry;
use serde::{Deserialize, Serialize};

/// Bounds the state for a file that stays in conflict through many deploys.
const STEPS_MAX: usize = 16;

/// A path in the previous upload, in the new upload and in the volume; `None` where it is absent.
#[derive(Clone, Copy)]
pub(super) struct Versions<'a> {
    pub old: Option<&'a Entry>,
    pub new: Option<&'a Entry>,
    pub current: Option<&'a Entry>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Action {
    Keep,
    SetMode(u32),
    /// Make the path as it is in the new upload.
    Apply,
    Remove,
}

/// The uploads that changed a path after a container did, oldest first.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct History(Vec<Step>);

#[derive(Clone, PartialEq, Serialize, Deserialize)]
struct Step {
    /// The path in the upload before this one.
    before: Option<Entry>,
    outcome: Outcome,
}

#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
enum Outcome {
    /// The container's version was kept, and the upload has another.
    Conflict,
    /// The container's version was kept, and the upload has the same or none.
    Agreed,
    /// The upload brought back a file that a container had deleted.
    Recreated,
}

impl History {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn is_conflict(&self) -> bool {
        self.0.last().is_some_and(|step| step.outcome == Outcome::Conflict)
    }

    /// Returns the action, and records it.
    pub fn decide(&mut self, versions: Versions<'_>) -> Action {
        let Versions { old, new, current } = versions;
        // Deleting a file that is in conflict selects the release's version.
        if self.is_conflict() && current.is_none() {
            self.0.clear();
            return Action::Apply;
        }
        if self.is_conflict() && is_same(current, old) {
            self.0.clear();
        }
        if is_same(old, new) {
            return change_of_mode(versions);
        }

        if let Some(position) = self.0.iter().rposition(|step| is_same(step.before.as_ref(), new)) {
            let was_deleted = self.0[position].outcome == Outcome::Recreated;
            self.0.truncate(position);
            return if was_deleted && is_same(current, old) { Action::Remove } else { Action::Keep };
        }

        if is_same(current, old) {
            self.0.clear();
            Action::Apply
        } else if is_same(current, new) || new.is_none() {
            self.push(old, Outcome::Agreed);
            Action::Keep
        } else if current.is_none() {
            self.0.clear();
            self.push(old, Outcome::Recreated);
            Action::Apply
        } else {
            self.add_conflict(old, new);
            Action::Keep
        }
    }

    pub fn add_conflict(&mut self, old: Option<&Entry>, new: Option<&Entry>) {
        if !is_same(old, new) {
            self.push(old, Outcome::Conflict);
        }
    }

    fn push(&mut self, before: Option<&Entry>, outcome: Outcome) {
        if self.0.len() >= STEPS_MAX {
            self.0.remove(0);
        }
        self.0.push(Step { before: before.cloned(), outcome });
    }
}

/// Ignores permissions: entrypoints often change them, and so do checkouts.
pub(super) fn is_same(one: Option<&Entry>, other: Option<&Entry>) -> bool {
    match (one, other) {
        (Some(Entry::File(one, _)), Some(Entry::File(other, _))) => one == other,
        _ => one == other,
    }
}

/// Permissions follow the upload unless a container has set its own.
fn change_of_mode(versions: Versions<'_>) -> Action {
    match (versions.old, versions.new, versions.current) {
        (Some(Entry::File(_, old)), Some(Entry::File(_, new)), Some(Entry::File(_, current)))
            if old != new && current == old =>
        {
            Action::SetMode(*new)
        }
        _ => Action::Keep,
    }
}
