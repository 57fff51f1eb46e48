//! Moves the requests that the proxy selected into the archive, where searches find them.

use super::now_ms;
use nodectl_base::clock;
use nodectl_base::telemetry::Health;
use nodectl_logs::{Archive, Error, RequestClass, Requests, Source};
use nodectl_proxy::{ServiceBacklog, Supervisor};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

const INTERVAL: Duration = Duration::from_secs(1);

pub(super) async fn run(archive: Arc<Archive>, proxy: Arc<Supervisor>) -> anyhow::Result<()> {
    let mut health = Health::new("archiving requests");
    loop {
        if !proxy.is_idle() {
            health.record(collect(archive.clone(), &proxy).await);
        }
        clock::tick(INTERVAL).await;
    }
}

/// Archives the last requests of a proxy that is about to stop.
pub(crate) async fn collect_last(archive: Arc<Archive>, proxy: &Supervisor) {
    let collected = tokio::time::timeout(INTERVAL, collect(archive, proxy)).await;
    if let Err(error) = collected.unwrap_or_else(|elapsed| Err(elapsed.into())) {
        tracing::info!(%error, "could not archive the last requests");
    }
}

async fn collect(archive: Arc<Archive>, proxy: &Supervisor) -> anyhow::Result<()> {
    let backlogs = proxy.take_backlogs().await?;
    if backlogs.is_empty() {
        return Ok(());
    }

    // One app's error does not stop the others.
    let stored = tokio::task::spawn_blocking(move || {
        let mut result = Ok::<(), Error>(());
        for backlog in backlogs {
            for (class, requests) in by_class(&backlog) {
                result = archive.store_requests(&backlog.app, class, &requests, now_ms()).and(result);
            }
        }
        result
    });
    Ok(stored.await??)
}

fn by_class(backlog: &ServiceBacklog) -> BTreeMap<RequestClass, Requests> {
    let mut classes = BTreeMap::<RequestClass, Requests>::new();
    let app = backlog.app.split_once('.').map_or(backlog.app.as_str(), |(app, _)| app);

    for request in &backlog.requests {
        let class = match request.class() {
            nodectl_proxy::RequestClass::Sample => RequestClass::Sample,
            nodectl_proxy::RequestClass::Problem => RequestClass::Problem,
            nodectl_proxy::RequestClass::Onset => RequestClass::Onset,
        };
        let source = Source {
            process: backlog.process.clone(),
            instance: request.instance.unwrap_or(0),
            release: request.release.unwrap_or(0),
            app_number: backlog.app_number,
            ..Source::default()
        };
        let json = request.to_stored_json(app, &backlog.process);
        classes.entry(class).or_default().lines.push((request.at_unix_nanos, source, json));
    }

    let skipped =
        [(RequestClass::Sample, backlog.skipped_samples), (RequestClass::Problem, backlog.skipped_problems)];
    for (class, period) in skipped {
        if let Some(period) = period {
            classes.entry(class).or_default().skipped = Some((period.from_nanos, period.until_nanos));
        }
    }
    classes
}
