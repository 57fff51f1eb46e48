//! Reconnection policy for streams: retry timing and retryable errors.

use crate::failure::{self, Failure};
use crate::output::{Tone, say};
use nodectl_model::backoff;
use std::time::Duration;
use tonic::Status;

pub const LOST: &str = "connection to the node lost; reconnecting";

/// A node restarts within two seconds; the user should not wait much longer than it does.
const DELAYS: backoff::Backoff = backoff::Backoff::from_millis(100, 2000);

/// Waits between attempts, and notifies the user once per lost connection.
#[derive(Default)]
pub struct Backoff {
    delay: Option<Duration>,
    /// A response has arrived at least once, so the request itself is valid.
    has_worked: bool,
    is_lost: bool,
    /// The caller draws on the terminal and reports the lost connection itself.
    is_quiet: bool,
}

impl Backoff {
    /// Creates a backoff that prints nothing.
    pub fn quiet() -> Self {
        Self { is_quiet: true, ..Self::default() }
    }

    /// Records a response and resets the delay.
    pub fn succeeded(&mut self) {
        self.delay = None;
        self.has_worked = true;
        if std::mem::take(&mut self.is_lost) && !self.is_quiet {
            say(Tone::Dim, "reconnected to the node");
        }
    }

    /// Waits before the next attempt; `error` ended the last one.
    ///
    /// # Errors
    /// The request has never succeeded, or the error is permanent.
    pub async fn wait(&mut self, error: anyhow::Error) -> anyhow::Result<()> {
        if !self.has_worked || !may_pass(&error) {
            return Err(in_words(error));
        }

        let delay = DELAYS.after(self.delay.unwrap_or_default());
        // Do not report the first, quick retry.
        if self.delay.is_some() && !std::mem::replace(&mut self.is_lost, true) && !self.is_quiet {
            say(Tone::Dim, &format!("{LOST} (Ctrl-C to stop)"));
        }
        self.delay = Some(delay);
        tokio::time::sleep(delay).await;

        Ok(())
    }
}

/// Whether an error says that the node could not be reached, now or in mid-stream.
fn may_pass(error: &anyhow::Error) -> bool {
    if let Some(status) = error.downcast_ref::<Status>() {
        return failure::may_pass(status);
    }
    // A connection error from `Client`: the first success ruled out usage errors.
    error.is::<Failure>()
}

/// Converts a gRPC status to a user-facing error.
pub fn in_words(error: anyhow::Error) -> anyhow::Error {
    match error.downcast::<Status>() {
        Ok(status) => failure::from_status(status),
        Err(error) => error,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn reconnect_requires_a_previously_successful_connection() {
        let mut backoff = Backoff::default();
        let unavailable = || anyhow::Error::new(Status::unavailable("gone"));
        assert!(backoff.wait(unavailable()).await.is_err(), "it never worked");
        backoff.succeeded();
        assert!(backoff.wait(unavailable()).await.is_ok());
        assert!(backoff.wait(Status::not_found("no app").into()).await.is_err());
    }
}
