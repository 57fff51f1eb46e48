//! Keeps a new instance unready until it serves the page that the old release served. The agent never gives up:
//! the leader fails the deployment, or withdraws the page.

use crate::busy::DEFAULT_REQUEST_TIMEOUT;
use crate::probe::{self, Probe};
use crate::track::Seen;
use crate::{Answer, Containers};
use nodectl_model::app::front_page::{FrontPage, PageOutcome};
use nodectl_model::ids::InstanceId;
use nodectl_model::project::Assignments;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

/// The time between two requests, and between two reports while one is open.
const INTERVAL: Duration = Duration::from_secs(1);

/// Reports the instance's probes up to its first success.
pub(crate) async fn wait<C: Containers>(
    containers: &Arc<C>,
    probe: &Probe,
    page: &FrontPage,
    withdrawn: impl Future<Output = ()>,
    report: &(impl Fn(Seen) -> bool + Send + Sync),
) {
    let until_listening = |seen: Seen| seen != Seen::Probed(Answer::Well) && report(seen);
    probe::run(Arc::clone(containers), Probe { liveness: None, ..probe.clone() }, until_listening).await;

    tokio::select! {
        () = until_served(&**containers, probe, page, report) => {}
        () = withdrawn => {}
    }
    report(Seen::Probed(Answer::Well));
}

/// Completes when the instance no longer has to serve a page.
pub(crate) async fn until_withdrawn(mut assignments: watch::Receiver<Assignments>, instance: InstanceId) {
    let is_withdrawn = |assigned: &Assignments| {
        assigned.instances.iter().any(|it| it.instance.id == instance && it.instance.awaited_page.is_none())
    };
    let is_closed = assignments.wait_for(is_withdrawn).await.is_err();
    if is_closed {
        std::future::pending::<()>().await;
    }
}

async fn until_served(
    containers: &impl Containers,
    probe: &Probe,
    page: &FrontPage,
    report: &(impl Fn(Seen) -> bool + Send + Sync),
) {
    let Some(address) = probe.address else { return };
    let report_outcome = |outcome: PageOutcome| {
        report(Seen::Probed(Answer::Unwell(page.waiting_message(outcome))));
    };

    let mut outcome = PageOutcome::Silent;
    loop {
        // A server that is loading would later work through every abandoned request, so this one stays open.
        let request = containers.request_page(probe.instance, probe.attempt, address, page);
        let mut request = pin!(timeout(DEFAULT_REQUEST_TIMEOUT, request));
        outcome = loop {
            tokio::select! {
                result = &mut request => break result.unwrap_or(PageOutcome::Silent),
                () = sleep(INTERVAL) => report_outcome(outcome),
            }
        };
        if outcome.serves() {
            return;
        }
        report_outcome(outcome);
        sleep(INTERVAL).await;
    }
}
