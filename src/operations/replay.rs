//! Lets a pure function use the results of effects, and still read from top to bottom.
//!
//! The function runs again after every effect. Its earlier requests get their recorded outcomes, and the first new
//! request is the next effect. That request and all later ones fail with [`Error::Pending`], and the function's
//! result is discarded, so it does no harm if the function handles that error like any other.
//!
//! The cost is quadratic in the number of effects. Long loops therefore return `Progress::Continue` between passes.

use crate::effect::FromReply;
use crate::{Error, Outcome, Request};
use std::sync::Arc;

pub(crate) struct Replay {
    /// The outcome that was replayed last, which gives the time and the leader's local state.
    pub latest: Arc<Outcome>,
    pub pending: Option<Box<Request>>,
    remaining: std::vec::IntoIter<Arc<Outcome>>,
}

impl Replay {
    pub fn new(start: Arc<Outcome>, outcomes: Vec<Arc<Outcome>>) -> Self {
        Self { latest: start, pending: None, remaining: outcomes.into_iter() }
    }

    pub fn perform<T: FromReply>(&mut self, request: impl FnOnce() -> Request) -> Result<T, Error> {
        let Some(outcome) = self.remaining.next() else {
            self.pending.get_or_insert_with(|| Box::new(request()));
            return Err(Error::Pending);
        };

        self.latest = outcome;
        let reply = self.latest.result.as_ref().map_err(Error::clone)?;
        T::from_reply(reply).ok_or_else(|| Error::Internal("an effect gave the wrong kind of reply".into()))
    }
}
