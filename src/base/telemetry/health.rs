//! Logs when a repeated step starts to fail and when it recovers, not on every repetition.

use std::fmt::Display;

pub struct Health {
    step: &'static str,
    is_failing: bool,
}

impl Health {
    /// `step` is the subject of the lines, such as "archiving logs".
    pub fn new(step: &'static str) -> Self {
        Self { step, is_failing: false }
    }

    /// Returns whether the step succeeded.
    pub fn record<T, E: Display>(&mut self, result: Result<T, E>) -> bool {
        self.record_error(result.as_ref().err().map(|error| error as &dyn Display));
        !self.is_failing
    }

    fn record_error(&mut self, error: Option<&dyn Display>) {
        match (std::mem::replace(&mut self.is_failing, error.is_some()), error) {
            (false, Some(error)) => tracing::warn!(%error, "{} failed", self.step),
            (true, None) => tracing::info!("{} works again", self.step),
            _ => {}
        }
    }
}
