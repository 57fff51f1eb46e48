//! Runs a node's background tasks, each with a name and an exit policy.

use futures_util::future::BoxFuture;
use std::future::Future;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

/// The consequence of a task ending before the node does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Policy {
    /// The node cannot do its work without it: it shuts down and says which task ended.
    Essential,
    /// Its work is done when it ends.
    Finite,
}

/// A step of a node's end that takes longer is worth a word: whoever waits for it knows for what.
const LONG: Duration = Duration::from_secs(5);

/// As `tokio::spawn`. The future is boxed, so that tokio's task machinery is compiled once for each type of
/// output instead of once for each caller.
pub fn spawn<T: Send + 'static>(
    work: impl Future<Output = T> + Send + 'static,
) -> tokio::task::JoinHandle<T> {
    let work: BoxFuture<'static, T> = Box::pin(work);
    tokio::spawn(work)
}

/// Runs `work` on a blocking thread. If it panics or the runtime stops, `interrupted` makes the error.
pub async fn blocking<T: Send + 'static, E: Send + 'static>(
    work: impl FnOnce() -> Result<T, E> + Send + 'static,
    interrupted: fn(String) -> E,
) -> Result<T, E> {
    // Boxed for the same reason as in `spawn`.
    let work: Box<dyn FnOnce() -> Result<T, E> + Send> = Box::new(work);
    tokio::task::spawn_blocking(work).await.unwrap_or_else(|error| Err(interrupted(error.to_string())))
}

/// Does `work`, and says that `description` is waited for if it takes long.
pub async fn waited_for<T>(description: &str, work: impl Future<Output = T>) -> T {
    notify_if_slow(LONG, work, || eprintln!("still waiting for {description}")).await
}

async fn notify_if_slow<T>(long: Duration, work: impl Future<Output = T>, on_slow: impl FnOnce()) -> T {
    tokio::pin!(work);
    match tokio::time::timeout(long, &mut work).await {
        Ok(done) => done,
        Err(_) => {
            on_slow();
            work.await
        }
    }
}

/// The tasks of one node. All end when the token is cancelled.
pub struct Tasks {
    set: tokio::task::JoinSet<()>,
    pub shutdown: CancellationToken,
    failed: mpsc::Sender<String>,
}

impl Tasks {
    /// The tasks, and a channel for the failure of an essential one. If that is dropped, failures are logged.
    pub fn new() -> (Tasks, mpsc::Receiver<String>) {
        // One: the first failure ends the node, later ones say nothing new.
        let (failed, failures) = mpsc::channel(1);
        (Tasks { set: tokio::task::JoinSet::new(), shutdown: CancellationToken::new(), failed }, failures)
    }

    pub fn spawn(
        &mut self,
        name: &'static str,
        policy: Policy,
        work: impl Future<Output = anyhow::Result<()>> + Send + 'static,
    ) {
        self.spawn_boxed(name, policy, Box::pin(work));
    }

    /// As [`Tasks::spawn`], for work that does not watch for the shutdown itself: it is dropped then.
    pub fn spawn_until_shutdown(
        &mut self,
        name: &'static str,
        policy: Policy,
        work: impl Future<Output = anyhow::Result<()>> + Send + 'static,
    ) {
        let work = self.shutdown.clone().run_until_cancelled_owned(Box::pin(work));
        self.spawn(name, policy, async move { work.await.unwrap_or(Ok(())) });
    }

    /// Not generic, so that tokio's task machinery is compiled once instead of once per task.
    fn spawn_boxed(
        &mut self,
        name: &'static str,
        policy: Policy,
        work: BoxFuture<'static, anyhow::Result<()>>,
    ) {
        let (shutdown, failed) = (self.shutdown.clone(), self.failed.clone());
        self.set.spawn(async move {
            // In a task of its own: a panic is this task's failure, told like any other.
            let ended = tokio::spawn(work).await;
            let failure = match ended {
                Ok(Ok(())) if policy == Policy::Finite || shutdown.is_cancelled() => return,
                Ok(Ok(())) => format!("{name} ended"),
                Ok(Err(error)) => format!("{name}: {error:#}"),
                Err(error) => format!("{name}: {error}"),
            };
            if shutdown.is_cancelled() {
                tracing::debug!(failure, "while shutting down");
            } else if policy == Policy::Essential && !failed.is_closed() {
                let _ = failed.try_send(failure);
            } else {
                tracing::warn!(failure);
            }
        });
    }

    /// Leaves the tasks running, and supervised, until the shutdown token is cancelled.
    pub fn detach(mut self) {
        self.set.detach_all();
    }

    /// Asks all tasks to end and waits for them, up to `limit`.
    pub async fn finish(mut self, limit: Duration) {
        self.shutdown.cancel();
        let all = async { while self.set.join_next().await.is_some() {} };
        if tokio::time::timeout(limit, all).await.is_err() {
            tracing::warn!("some tasks did not end in time");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn slow_task_warns_once_and_still_completes() {
        for (long, expected) in [(Duration::from_secs(60), 0), (Duration::from_millis(1), 1)] {
            let mut warnings = 0;
            let work = async {
                tokio::time::sleep(Duration::from_millis(50)).await;
                "done"
            };
            assert_eq!(notify_if_slow(long, work, || warnings += 1).await, "done");
            assert_eq!(warnings, expected, "{long:?}");
        }
    }
}
