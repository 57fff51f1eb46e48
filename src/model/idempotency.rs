//! Idempotency: a command that reaches the log more than once is applied once.
//!
//! A server that forwards a command to a leader that then dies does not learn the outcome. It retries the
//! same call on the next leader and gets the original outcome, if there was one (RIFL, Lee et al. 2015; the
//! Raft dissertation, 6.3). Little must be stored: with each command a caller reports the number below which
//! its calls have completed, and those outcomes are discarded.

use super::command::{Outcome, Rejection, Reply};
use super::state::ClusterState;
use imbl::OrdMap;
use std::sync::Arc;

/// At most nine servers are up, and each restart creates a new caller. Beyond this limit, the least recently
/// active caller is evicted.
const CALLERS_KEPT: usize = 64;
/// The outcomes kept per caller; they accumulate while an earlier call hangs. A call whose outcome is evicted
/// early cannot report it, but is still not applied again.
const ENDED_KEPT: usize = 16_384;
/// The bytes kept of a rejection message, which may quote input as long as a command.
const TEXT_KEPT: usize = 1024;

/// Identifies a call across retries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Call {
    /// A random id for one run of a server process.
    pub caller: u64,
    /// Counts up from one.
    pub number: u64,
    /// All calls below this number have completed, and their outcomes will not be requested again.
    pub settled: u64,
}

/// The stored state of a caller.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Caller {
    /// The log index of this caller's last command.
    pub last_index: u64,
    pub settled: u64,
    /// The outcomes of unsettled calls by number, with `touched` cleared.
    pub ended: OrdMap<u64, Arc<Outcome>>,
}

impl ClusterState {
    /// The outcome of a call that must not be applied, because it already was or its caller abandoned it.
    pub(super) fn outcome_of(&self, call: &Call) -> Option<Outcome> {
        let caller = self.callers.get(&call.caller)?;
        if let Some(outcome) = caller.ended.get(&call.number) {
            return Some(Outcome::clone(outcome));
        }
        let is_over = call.number < caller.settled;
        is_over.then(|| Outcome { reply: Reply::Forgotten, ..Outcome::default() })
    }

    pub(super) fn remember(&mut self, index: u64, call: &Call, outcome: &Outcome) {
        if !self.callers.contains_key(&call.caller) && self.callers.len() >= CALLERS_KEPT {
            let longest = self.callers.iter().min_by_key(|(_, caller)| caller.last_index);
            if let Some(id) = longest.map(|(id, _)| *id) {
                self.callers.remove(&id);
            }
        }

        let caller = self.callers.entry(call.caller).or_default();
        caller.last_index = index;

        let mut kept = Outcome {
            result: outcome.result.clone(),
            reply: outcome.reply.clone(),
            touched: Default::default(),
            refused: outcome.refused,
        };
        if let Some(Rejection::NotFound(text) | Rejection::Invalid(text) | Rejection::Conflict(text)) =
            &mut kept.result
        {
            text.truncate(text.floor_char_boundary(TEXT_KEPT));
        }

        caller.ended.insert(call.number, Arc::new(kept));
        caller.settled = caller.settled.max(call.settled);
        if caller.ended.len() > ENDED_KEPT
            && let Some((oldest, _)) = caller.ended.get_min()
        {
            caller.settled = caller.settled.max(oldest + 1);
        }

        while let Some((number, _)) = caller.ended.get_min()
            && *number < caller.settled
        {
            let number = *number;
            caller.ended.remove(&number);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::{Action, Command};
    use crate::ids::{Digest, TenantName};

    /// A command that would be rejected if it were applied twice.
    fn remove(call: Call) -> Command {
        let action = Action::RemoveImage { tenant: tenant(), name: "shop:1".into() };
        Command { call: Some(call), ..Command::new(Default::default(), "test", action) }
    }

    fn with_an_image() -> ClusterState {
        let mut state = ClusterState::default();
        let image = crate::command::ImageRecord {
            digest: Digest::new(&format!("sha256:{:064x}", 7)).expect("a digest"),
            size_bytes: 1,
            platform: "linux/amd64".into(),
            loaded_at: Default::default(),
            provenance: None,
            variants: Default::default(),
        };
        let action = Action::SetImage { tenant: tenant(), name: "shop:1".into(), image };
        state.apply(1, &Command::new(Default::default(), "test", action));
        state
    }

    fn tenant() -> TenantName {
        TenantName::new("default").expect("a label")
    }

    fn call(caller: u64, number: u64, settled: u64) -> Call {
        Call { caller, number, settled }
    }

    #[test]
    fn duplicate_proposal_is_applied_once_with_the_same_reply() {
        let mut state = with_an_image();
        let (first, events) = state.apply(2, &remove(call(7, 1, 1)));
        assert_eq!((&first.result, events.len()), (&None, 1));

        let (again, events) = state.apply(3, &remove(call(7, 1, 1)));
        assert_eq!((again.result, again.reply, events.len()), (None, first.reply, 0));
        assert!(again.touched.is_empty());

        // Another call is applied separately, as is the same number from another caller.
        for other in [call(7, 2, 1), call(8, 1, 1)] {
            let (refused, _) = state.apply(4, &remove(other));
            assert!(refused.result.is_some());
            // A rejection is stored like any other outcome.
            assert_eq!(state.apply(5, &remove(other)).0.result, refused.result);
        }
    }

    #[test]
    fn abandoned_proposal_is_not_applied_later() {
        let mut state = with_an_image();
        state.apply(2, &Command { call: Some(call(7, 2, 2)), ..no_change() });
        let (late, events) = state.apply(3, &remove(call(7, 1, 1)));
        assert_eq!((late.reply, events.len(), state.images.len()), (Reply::Forgotten, 0, 1));
    }

    fn no_change() -> Command {
        Command::new(Default::default(), "test", Action::SetHolders { changes: Vec::new() })
    }

    #[test]
    fn deduplication_history_is_bounded() {
        let mut state = with_an_image();
        // Call 1 hangs.
        for number in 2..ENDED_KEPT as u64 + 10 {
            state.apply(number, &Command { call: Some(call(7, number, 1)), ..no_change() });
        }

        assert_eq!(state.callers[&7].ended.len(), ENDED_KEPT);
        assert_eq!(state.apply(1 << 20, &remove(call(7, 1, 1))).0.reply, Reply::Forgotten);

        // All earlier calls are settled.
        state.apply(1 << 21, &Command { call: Some(call(7, 1 << 20, 1 << 20)), ..no_change() });
        assert_eq!(state.callers[&7].ended.len(), 1);

        for caller in 100..100 + CALLERS_KEPT as u64 {
            state.apply((1 << 21) + caller, &Command { call: Some(call(caller, 1, 1)), ..no_change() });
        }
        assert_eq!(state.callers.len(), CALLERS_KEPT);
        assert!(!state.callers.contains_key(&7));
    }
}
