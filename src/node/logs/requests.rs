//! Moves the proxy's access log, which is a short ring in its memory, into the archive while a sink ships it.

use super::{Configs, now_ms};
use nodectl_base::telemetry::Health;
use nodectl_logs::{Archive, NANOS_PER_MS};
use nodectl_proxy::{AccessQuery, Supervisor};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// A ring holds 1,000 requests, so these keep up with 10,000 and 50,000 a second on each proxy thread.
const IDLE_INTERVAL: Duration = Duration::from_millis(100);
const BUSY_INTERVAL: Duration = Duration::from_millis(20);
const BUSY_ENTRIES: usize = 100;

pub(super) async fn run(
    archive: Arc<Archive>,
    mut configs: Configs,
    proxy: Arc<Supervisor>,
) -> anyhow::Result<()> {
    // By tenant: the time up to which requests are archived.
    let mut cursors: BTreeMap<String, u64> = BTreeMap::new();
    let mut health = Health::new("archiving the access log");
    loop {
        let tenants = configs.borrow_and_update().as_ref().map(|config| config.access_log_tenants.clone());
        let tenants = tenants.unwrap_or_default();
        cursors.retain(|tenant, _| tenants.contains_key(tenant));
        if tenants.is_empty() {
            configs.changed().await?;
            continue;
        }

        let mut is_busy = false;
        for (tenant, since_ms) in tenants {
            let after = cursors.get(&tenant).copied().unwrap_or(since_ms.saturating_mul(NANOS_PER_MS));
            let archived = archive_tenant(archive.clone(), &proxy, tenant.clone(), after).await;
            health.record(archived.map(|(entries, until)| {
                is_busy |= entries >= BUSY_ENTRIES;
                cursors.insert(tenant, until);
            }));
        }
        tokio::time::sleep(if is_busy { BUSY_INTERVAL } else { IDLE_INTERVAL }).await;
    }
}

/// Returns the number of new entries, and the time at which they end.
async fn archive_tenant(
    archive: Arc<Archive>,
    proxy: &Arc<Supervisor>,
    tenant: String,
    after_unix_nanos: u64,
) -> anyhow::Result<(usize, u64)> {
    let (app, process) = (String::new(), String::new());
    let query = AccessQuery { request: 0, tenant: tenant.clone(), app, process, after_unix_nanos };
    let page = proxy.access_log(query).await.map_err(|error| anyhow::anyhow!("{error}"))?;

    let entries: Vec<(u64, String)> =
        page.entries.into_iter().map(|entry| (entry.at_unix_nanos, entry.json)).collect();
    let count = entries.len();
    if count > 0 {
        tokio::task::spawn_blocking(move || archive.add_requests(&tenant, &entries, now_ms())).await??;
    }
    Ok((count, page.until_unix_nanos))
}
