//! Runs one task for each sink, which delivers its outbox and retries with backoff.

use super::{Configs, http, syslog};
use nodectl_base::outbound::apps::Call;
use nodectl_base::outbound::tls;
use nodectl_logs::Archive;
use nodectl_logs::sink::{Endpoint, Outbox, Protocol, Sink};
use nodectl_model::backoff::Backoff;
use nodectl_model::routes::policy::Requester;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::task::{AbortHandle, JoinSet};

/// The pause when there is nothing to send.
pub(super) const IDLE_PAUSE: Duration = Duration::from_millis(500);
/// Below the 1 MB that nginx accepts by default.
pub(super) const BATCH_BYTES: usize = 768 << 10;
const RETRY_DELAYS: Backoff = Backoff::from_millis(500, 10_000);
/// A receiver that asks for a longer pause is probably mistaken.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(300);

/// Why an attempt ended. Its unconfirmed lines are sent again.
pub(super) struct Failure {
    pub reason: String,
    pub retry_after: Duration,
}

impl From<String> for Failure {
    fn from(reason: String) -> Self {
        Self { reason, retry_after: Duration::ZERO }
    }
}

/// A failure of the connection at `stage`.
pub(super) fn failure(stage: &str, cause: &str) -> Failure {
    let hint = if tls::is_untrusted(cause) { "; add the sink again with --ca FILE" } else { "" };
    Failure::from(format!("{stage}: {cause}{hint}"))
}

/// One sink on this node.
pub(super) struct Shipper {
    pub sink: Sink,
    pub endpoint: Endpoint,
    pub node: String,
    outbox: Arc<Mutex<Outbox>>,
    /// The last retry delay; zero while the sink works.
    delay: Duration,
}

pub(super) async fn run(archive: Arc<Archive>, mut configs: Configs, node: String) -> anyhow::Result<()> {
    let mut tasks = JoinSet::<()>::new();
    let mut running: Vec<((Sink, Endpoint), AbortHandle)> = Vec::new();
    while configs.changed().await.is_ok() {
        let sinks = configs.borrow_and_update().as_ref().map(|config| config.sinks.clone());
        let Some(mut sinks) = sinks else { continue };
        let for_spans = |(sink, endpoint): &(Sink, Endpoint)| Some((sink.for_spans()?, endpoint.for_spans()));
        let span_sinks: Vec<_> = sinks.iter().filter_map(for_spans).collect();
        sinks.extend(span_sinks);

        for (_, task) in
            running.extract_if(.., |(settings, task)| task.is_finished() || !sinks.contains(settings))
        {
            task.abort();
        }
        while tasks.try_join_next().is_some() {}
        archive.retain_outboxes(|name| sinks.iter().any(|(sink, _)| sink.name == name));

        for settings in sinks {
            if running.iter().all(|(known, _)| *known != settings) {
                let (sink, endpoint) = settings.clone();
                tracing::info!(sink = sink.name.as_str(), "sending logs to a sink");
                running.push((
                    settings,
                    tasks.spawn(Box::pin(ship(archive.clone(), sink, endpoint, node.clone()))),
                ));
            }
        }
    }
    Ok(())
}

async fn ship(archive: Arc<Archive>, sink: Sink, endpoint: Endpoint, node: String) {
    let settings = sink.clone();
    let Ok(outbox) = tokio::task::spawn_blocking(move || Outbox::open(archive, settings)).await else {
        return;
    };
    let outbox = Arc::new(Mutex::new(outbox));
    let mut shipper = Shipper { sink, endpoint, node, outbox, delay: Duration::ZERO };

    loop {
        let Err(failure) = match shipper.sink.protocol {
            Protocol::Syslog => syslog::deliver(&mut shipper).await,
            Protocol::Otlp | Protocol::Loki => http::deliver(&mut shipper).await,
        };

        let reason = shipper.endpoint.redact(&failure.reason);
        if shipper.delay.is_zero() {
            tracing::warn!(
                sink = shipper.sink.name.as_str(),
                reason = reason.as_str(),
                "a log sink is failing"
            );
        }
        let _ = shipper.with_outbox(move |outbox| outbox.fail(reason)).await;

        shipper.delay = RETRY_DELAYS.after(shipper.delay);
        let jitter = Duration::from_millis(nodectl_base::clock::random_u64() % 250);
        tokio::time::sleep(shipper.delay.max(failure.retry_after.min(RETRY_AFTER_MAX)) + jitter).await;
    }
}

impl Shipper {
    /// The connection to the sink, if that is an app of the cluster.
    pub fn app_call(&self) -> Option<Call> {
        let requester = match (&self.sink.tenant, &self.sink.app) {
            (None, _) => Requester::Cluster,
            (Some(tenant), None) => Requester::Tenant(tenant.parse().ok()?),
            (Some(tenant), Some(app)) => Requester::Tenant(format!("{tenant}/{app}").parse().ok()?),
        };
        let call = Call::to_host(&self.endpoint.host, self.endpoint.port, requester)?;
        Some(Call { is_quiet: true, ..call })
    }

    /// Returns the number of lines taken, and their encoding.
    pub async fn take(&self, bytes_max: usize) -> Result<(usize, Vec<u8>), Failure> {
        let (encoding, node) = (self.sink.encoding(), self.node.clone());
        let encoded = self.with_outbox(move |outbox| {
            outbox.take(bytes_max).map(|records| (records.len(), encoding.encode(&node, &records)))
        });
        encoded.await?.map_err(|error| Failure::from(error.to_string()))
    }

    pub async fn confirm(&mut self) -> Result<(), Failure> {
        self.record_success();
        self.with_outbox(Outbox::confirm).await
    }

    pub fn record_success(&mut self) {
        if !std::mem::take(&mut self.delay).is_zero() {
            tracing::info!(sink = self.sink.name.as_str(), "a log sink works again");
        }
    }

    pub async fn with_outbox<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Outbox) -> T + Send + 'static,
    ) -> Result<T, Failure> {
        let outbox = self.outbox.clone();
        let done = tokio::task::spawn_blocking(move || {
            let mut outbox = outbox.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
            work(&mut outbox)
        });
        done.await.map_err(|error| Failure::from(error.to_string()))
    }
}
