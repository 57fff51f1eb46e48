//! Prepares and confirms a change of routes alone. See `model::apply::route_change`.

use super::deploy::content_hash;
use super::prepare::Prepared;
use crate::Api;
use nodectl_model::ClusterState;
use nodectl_model::app::edit::{Basis, Metadata};
use nodectl_model::app::front_page::{FrontPage, PageOutcome};
use nodectl_model::app::{AppSpec, Check, Release};
use nodectl_model::command::Action;
use nodectl_model::ids::{AppKey, Digest, ProcessName};
use nodectl_model::instance::Instance;
use nodectl_proto::v1;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// An app rejects a host at once. One that hangs must not delay the change.
const REJECTION_TIMEOUT: Duration = Duration::from_millis(500);

/// The release of which this image and spec change only the routes: the serving one, or the one being deployed.
pub(crate) fn changed_release<'a>(
    state: &'a ClusterState,
    key: &AppKey,
    image: &Digest,
    spec: &AppSpec,
) -> Option<&'a Arc<Release>> {
    let base = state.active_release(state.app(key)?)?;
    state.is_route_change(base, image, spec).then_some(base)
}

/// An edit usually rolls out the config changes that wait for a deploy. One of routes alone leaves them waiting, so
/// this returns its spec without them.
pub(super) fn without_pending_config(
    state: &ClusterState,
    key: &AppKey,
    image: &Digest,
    edited: &AppSpec,
) -> Option<AppSpec> {
    let base = state.active_release(state.app(key)?)?;
    let configured =
        Release { spec: Arc::new(state.configure(key, &base.spec).ok()?.spec), ..Release::clone(base) };
    state
        .is_route_change(&configured, image, edited)
        .then(|| AppSpec { routes: edited.routes.clone(), ..AppSpec::clone(&base.spec) })
}

/// Whether the deploy is that of the running deployment, perhaps with other routes, and so joins it.
pub(super) fn joins_deployment(state: &ClusterState, spec: &AppSpec, action: &Action) -> bool {
    let Action::Deploy { app: key, image, hash, force: false, .. } = action else { return false };
    let app = state.app(key).filter(|app| app.deployment.is_some());
    let is_same =
        |release: &Arc<Release>| release.hash == *hash || state.is_route_change(release, image, spec);
    app.and_then(|app| state.active_release(app)).is_some_and(is_same)
}

/// The action that gives a change of routes to all live releases. `None` if the deploy changes more, or if the app
/// is idle, so that the change can be a release of its own.
pub(crate) fn plan_amendment(prepared: &Prepared) -> Option<Action> {
    let Prepared { state, app: key, image, action: Action::Deploy { spec, .. }, .. } = prepared else {
        return None;
    };
    let app = state.app(key)?;
    let live = state.releases_with_traffic(app);
    let base =
        changed_release(state, key, image, spec).filter(|_| app.deployment.is_some() || live.len() > 1)?;

    let mut steps = vec![amend(base, AppSpec::clone(spec))];
    for other in live.into_iter().filter(|number| *number != base.number) {
        let other = state.release(key, other)?;
        let routes = other.spec.routes_with_change(&base.spec.routes, &spec.routes);
        if routes == other.spec.routes {
            continue;
        }

        let mut amended = AppSpec { routes, ..AppSpec::clone(&other.spec) };
        let is_edit = spec.basis.as_ref().is_some_and(|basis| !basis.is_manifest);
        let edits = match is_edit {
            true => state.edits_after(other, (&other.image_name, &other.image), &amended),
            false => state.edits_of(other),
        };
        amended.metadata = Arc::new(Metadata { edits, ..Metadata::clone(&other.spec.metadata) });
        steps.push(amend(other, amended));
    }
    Some(Action::Transaction { reads: BTreeMap::new(), steps })
}

fn amend(release: &Release, mut spec: AppSpec) -> Action {
    spec.basis = None;
    spec.takes_routes_from.clear();
    let hash = content_hash(&release.image, &spec);
    let amended_hash = Some(release.hash.clone());
    spec.basis = Some(Basis { release: release.number, amended_hash, ..Basis::default() });

    Action::Deploy {
        app: release.app.clone(),
        image: release.image.clone(),
        image_name: release.image_name.clone(),
        spec: Arc::new(spec),
        hash,
        force: false,
        reset_scale: false,
        reads: BTreeMap::new(),
    }
}

/// The request of the instance's HTTP health check under `spec`, if the routes of `spec` give it another host.
fn changed_check(old: &AppSpec, spec: &AppSpec, instance: &Instance) -> Option<FrontPage> {
    let health = &spec.processes.get(&instance.process)?.health;
    let Check::Http { path } = &health.check else { return None };
    let host = spec.health_check_host(&instance.process);
    let target = &health.target;
    let is_plain = target.host.is_none() && target.port.is_none() && target.headers.is_empty();
    if !is_plain || host == old.health_check_host(&instance.process) {
        return None;
    }

    let host = host.or_else(|| instance.observed.address.map(|address| address.to_string()))?;
    Some(FrontPage::new(&host, false).at(path))
}

/// A host at which a process fails its health check.
pub(crate) struct RejectedHost {
    pub process: ProcessName,
    pub host: String,
    /// Such as `GET /up answered 400`.
    pub answer: String,
}

impl Api {
    /// Tries the health checks of `old`'s instances at the hosts that the routes of `spec` would give them.
    pub(crate) async fn rejected_hosts(
        &self,
        state: &ClusterState,
        old: &Release,
        spec: &AppSpec,
    ) -> Vec<RejectedHost> {
        let key = &old.app;
        let ready = state.instances_of(key).filter(|it| it.release == old.number && it.is_ready());
        let checks: BTreeMap<_, _> = ready
            .filter_map(|it| Some((it.process.clone(), (it.id, changed_check(&old.spec, spec, it)?))))
            .collect();

        let mut rejected = Vec::new();
        for (process, (instance, page)) in checks {
            let reply =
                tokio::time::timeout(REJECTION_TIMEOUT, self.host.request_page(instance, &page)).await;
            if let Ok(Ok(reply)) = reply
                && matches!(reply.outcome, PageOutcome::Status(400..=421) | PageOutcome::Rejected)
            {
                let answer = page.describe(reply.outcome);
                rejected.push(RejectedHost { process, host: page.host.to_string(), answer });
            }
        }
        rejected
    }

    /// If the app serves other routes than it did `before`, waits until all reachable nodes have them. Returns a
    /// warning that names the other nodes.
    pub(crate) async fn confirm_routes(&self, before: &ClusterState, key: &AppKey) -> Option<String> {
        let routes = |state: &ClusterState| {
            let app = state.app(key)?;
            Some(state.release(key, app.serving.or(app.target)?)?.spec.routes.clone())
        };
        let after = self.store.view().state;
        if routes(before)? == routes(&after)? {
            return None;
        }

        let request = v1::AwaitProxyRequest { routes_index: after.app(key)?.modified, controls_version: 0 };
        let warning = Box::pin(self.await_proxies(request)).await?;
        Some(format!("warning: the new routes are {warning}"))
    }
}
