//! Keeps the grants of read-only users complete, beside the supervisor's loop, which never waits for it.

use crate::meter::Periodic;
use crate::session::Session;
use std::sync::Arc;
use std::time::Duration;

/// A round opens a session in each database, if the server has a read-only user.
const INTERVAL: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(crate) struct ReaderGrants {
    round: Periodic<Option<String>>,
    problem: Option<String>,
}

impl ReaderGrants {
    /// Starts a round if one is due. Returns the problem of a round that has ended, if it is a new one.
    pub async fn update(&mut self, session: Arc<Session>) -> Option<&str> {
        let round = || {
            tokio::spawn(async move {
                (session.grant_to_readers().await.err().map(|error| error.to_string()), INTERVAL)
            })
        };
        let problem = self.round.poll(round).await?;
        if problem == self.problem {
            return None;
        }
        self.problem = problem;
        self.problem.as_deref()
    }
}
