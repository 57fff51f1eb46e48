//! Tracks how much of a server's state its proxy serves, so that an API reply can wait for the proxy.
//!
//! The proxy's table version alone does not show this, because most changes produce no new table.

use nodectl_model::ids::ViewVersion;
use std::time::Duration;
use tokio::sync::watch;

/// The progress of the task that builds routing tables.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct TableProgress {
    /// The log index of the last state processed.
    pub index: u64,
    /// The version of the last table published.
    pub table: ViewVersion,
}

pub(crate) struct ProxyProgress {
    pub tables: watch::Receiver<TableProgress>,
    pub served: watch::Receiver<Option<ViewVersion>>,
}

impl ProxyProgress {
    /// Waits until the proxy serves the routes of the state at `index` or later, at most for `timeout`.
    /// Returns at once if no task builds tables, as on a worker.
    pub async fn wait_for(&self, index: u64, timeout: Duration) {
        let wait = async {
            if let Some(table) = self.table_of(index).await {
                self.wait_until_served(|served| served >= table).await;
            }
        };

        if tokio::time::timeout(timeout, wait).await.is_err() {
            tracing::debug!(index, "the proxy does not serve the latest routes yet");
        }
    }

    /// Waits until the proxy has the change of routes at `index`, also on a worker.
    pub async fn wait_for_change(&self, index: u64) {
        match self.table_of(index).await {
            Some(table) => self.wait_until_served(|served| served >= table).await,
            None => self.wait_until_served(|served| served.index >= index).await,
        }
    }

    /// The version of a table that covers the state at `index`. `None` if no task builds tables.
    async fn table_of(&self, index: u64) -> Option<ViewVersion> {
        let mut tables = self.tables.clone();
        // A closed channel still has its first value, which is no table.
        tables.has_changed().ok()?;
        let built = tables.wait_for(|progress| progress.index >= index).await;
        built.ok().map(|progress| progress.table)
    }

    async fn wait_until_served(&self, is_current: impl Fn(ViewVersion) -> bool) {
        let mut served = self.served.clone();
        // Fails only during shutdown.
        let _ = served.wait_for(|version| version.is_some_and(&is_current)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;
    use std::pin::pin;
    use tokio::time::Instant;

    const LONG: Duration = Duration::from_secs(600);

    fn version(index: u64) -> ViewVersion {
        ViewVersion { incarnation: 1, index, own: 0 }
    }

    /// The table of index 5 is built and served.
    fn channels() -> (watch::Sender<TableProgress>, watch::Sender<Option<ViewVersion>>, ProxyProgress) {
        let tables = watch::Sender::new(TableProgress { index: 5, table: version(5) });
        let served = watch::Sender::new(Some(version(5)));
        let progress = ProxyProgress { tables: tables.subscribe(), served: served.subscribe() };
        (tables, served, progress)
    }

    #[tokio::test]
    async fn waits_until_the_table_is_built_and_served() {
        let (tables, served, progress) = channels();
        let mut wait = pin!(progress.wait_for(6, LONG));
        assert!(wait.as_mut().now_or_never().is_none());

        tables.send_replace(TableProgress { index: 7, table: version(7) });
        assert!(wait.as_mut().now_or_never().is_none());

        served.send_replace(Some(version(7)));
        assert!(wait.now_or_never().is_some());
    }

    #[tokio::test]
    async fn change_without_a_new_table_does_not_wait_for_the_proxy() {
        let (tables, _served, progress) = channels();
        tables.send_replace(TableProgress { index: 6, table: version(5) });
        assert!(progress.wait_for(6, LONG).now_or_never().is_some());
    }

    #[tokio::test]
    async fn missing_proxy_delays_the_reply_only_until_the_timeout() {
        let (_tables, served, progress) = channels();
        served.send_replace(None);
        let (started, timeout) = (Instant::now(), Duration::from_millis(20));
        progress.wait_for(5, timeout).await;
        assert!(started.elapsed() >= timeout);
    }

    #[tokio::test]
    async fn node_that_builds_no_tables_does_not_wait() {
        let (tables, _served, progress) = channels();
        drop(tables);
        assert!(progress.wait_for(6, LONG).now_or_never().is_some());
    }
}
