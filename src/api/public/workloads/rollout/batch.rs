//! Plans the manifests of `nodectl apply` as a whole.
//!
//! Each deploy is simulated in the state that the earlier ones leave. One that conflicts there waits for
//! the others, which may free the quota, port, host or capacity that it needs.

use super::deploy::Prepared;
use super::moved_tags::TagReport;
use super::refusals::exposed_routes;
use crate::{Api, Fault, auth, tenant};
use nodectl_model::ClusterState;
use nodectl_model::app::AppSpec;
use nodectl_model::ids::AppKey;
use nodectl_model::manifest;
use nodectl_model::routes::exposure::Occasion;
use nodectl_proto::v1;
use nodectl_proto::v1::deploy_request::Source;

/// Every app costs at least one simulation of the cluster.
const APPS_MAX: usize = 1000;

/// One deploy of the batch.
struct Entry {
    key: AppKey,
    /// As the manifest has it, without the image's defaults.
    spec: AppSpec,
    request: v1::DeployRequest,
    /// The entries that hand a route over to this one.
    givers: Vec<AppKey>,
    tag: TagReport,
}

impl Api {
    /// Returns the plans in the order in which to deploy them.
    ///
    /// # Errors
    /// A deploy is invalid, or conflicts wherever it comes.
    pub(in crate::public::workloads) async fn plan_batch(
        &self,
        mut state: ClusterState,
        requests: Vec<v1::DeployRequest>,
    ) -> Result<Vec<v1::PlanReply>, Fault> {
        let mut waiting = read_entries(requests)?;
        let mut requests: Vec<_> = waiting.iter().map(|entry| entry.request.clone()).collect();
        let tags = Box::pin(self.follow_tags(&mut requests, true)).await?;
        for ((entry, request), tag) in waiting.iter_mut().zip(requests).zip(tags) {
            entry.request = request;
            entry.tag = tag;
        }
        find_givers(&state, &mut waiting);

        let before = state.clone();
        let keys: Vec<AppKey> = waiting.iter().map(|entry| entry.key.clone()).collect();
        let mut plans = Vec::new();
        while !waiting.is_empty() {
            let (index, plan, after) = self.plan_next(&state, &waiting).await?;
            waiting.remove(index);
            plans.push(plan);
            state = after;
        }

        // A new route may bypass the protection of an app that is deployed after it.
        for key in &keys {
            let Some(release) = state.app(key).and_then(|app| state.active_release(app)) else { continue };
            exposed_routes::check_between(&before, &state, key, &release.spec, Occasion::Edit)
                .map_err(|fault| about(key, fault))?;
        }

        Ok(plans)
    }

    /// Plans the first candidate that is accepted and fits, or else the first that is accepted.
    async fn plan_next(
        &self,
        state: &ClusterState,
        waiting: &[Entry],
    ) -> Result<(usize, v1::PlanReply, ClusterState), Fault> {
        let (mut unplaced, mut conflict) = (None, None);
        for index in candidates(waiting) {
            match self.plan_entry(state, &waiting[index], waiting).await {
                Ok((plan, after)) if plan.unplaced.is_empty() => return Ok((index, plan, after)),
                Ok((plan, after)) => unplaced = unplaced.or(Some((index, plan, after))),
                Err(fault @ Fault::Conflict(_)) => {
                    conflict = conflict.or(Some(about(&waiting[index].key, fault)))
                }
                Err(fault) => return Err(about(&waiting[index].key, fault)),
            }
        }

        let cycle = || Fault::Invalid("the apps depend on each other in a cycle".into());
        unplaced.ok_or_else(|| conflict.unwrap_or_else(cycle))
    }

    async fn plan_entry(
        &self,
        state: &ClusterState,
        entry: &Entry,
        waiting: &[Entry],
    ) -> Result<(v1::PlanReply, ClusterState), Fault> {
        let givers = entry.givers.iter().filter(|giver| waiting.iter().any(|other| other.key == **giver));
        let takes_routes_from: Vec<String> = givers
            .map(|giver| giver.app.to_string())
            .chain(entry.request.takes_routes_from.clone())
            .collect();
        let request =
            v1::DeployRequest { takes_routes_from: takes_routes_from.clone(), ..entry.request.clone() };

        let prepared = self.prepare_deploy_in(request, Some(state)).await?;
        let is_deployed = needs_deploy(&prepared, entry.request.reset_scale);
        if is_deployed {
            exposed_routes::check(&prepared, exposed_routes::occasion(&entry.request))?;
        }
        let refusal = entry.tag.refusal(&prepared, entry.request.reset_scale);
        let (mut plan, after) = self.plan_prepared(prepared, entry.request.values, is_deployed).await?;
        entry.tag.add_to(&mut plan, refusal);
        Ok((v1::PlanReply { takes_routes_from, ..plan }, after))
    }
}

fn read_entries(requests: Vec<v1::DeployRequest>) -> Result<Vec<Entry>, Fault> {
    if requests.len() > APPS_MAX {
        return Err(Fault::Invalid(format!(
            "{} apps cannot be planned together; the limit is {APPS_MAX}",
            requests.len()
        )));
    }

    let mut entries: Vec<Entry> = Vec::new();
    for request in requests {
        let Some(Source::Manifest(source)) = &request.source else {
            return Err(Fault::Invalid("every deploy of a batch needs a manifest".into()));
        };
        let environment = Some(request.environment.as_str()).filter(|name| !name.is_empty());
        let mut manifest = manifest::parse_environment(&source.file_name, &source.text, environment)
            .map_err(Fault::Manifest)?;
        manifest.follow_renamed(&super::refusals::environments::context_of(&request).renamed_apps);

        let key = AppKey { tenant: tenant(&request.tenant)?, app: manifest.app };
        auth::check_app(&key)?;
        if entries.iter().any(|entry| entry.key == key) {
            return Err(Fault::Invalid(format!("app {key} is in the batch twice")));
        }
        entries.push(Entry {
            key,
            spec: manifest.spec,
            request,
            givers: Vec::new(),
            tag: TagReport::default(),
        });
    }

    Ok(entries)
}

/// A stopped app is not deployed, so it neither gives nor takes a route.
fn find_givers(state: &ClusterState, entries: &mut [Entry]) {
    let is_stopped = |entry: &Entry| state.app(&entry.key).is_some_and(|app| app.stopped);
    for index in 0..entries.len() {
        let taker = &entries[index];
        let givers = entries.iter().filter(|giver| {
            !is_stopped(taker)
                && !is_stopped(giver)
                && (state.is_route_handover((&giver.key, &giver.spec), (&taker.key, &taker.spec))
                    || (giver.key.tenant == taker.key.tenant
                        && state.is_port_handover((&giver.key, &giver.spec), &taker.spec)))
        });
        let givers = givers.map(|giver| giver.key.clone()).collect();
        entries[index].givers = givers;
    }
}

/// The entries whose dependencies are planned. Those that give up a route come last, so that it is always served.
fn candidates(waiting: &[Entry]) -> Vec<usize> {
    let is_waiting = |key: AppKey| waiting.iter().any(|entry| entry.key == key);
    let is_blocked = |entry: &Entry| {
        entry.spec.network.depends_on.iter().any(|dependency| is_waiting(dependency.key(&entry.key.tenant)))
    };

    let mut indexes: Vec<usize> = (0..waiting.len()).filter(|index| !is_blocked(&waiting[*index])).collect();
    let givers: Vec<&AppKey> = waiting.iter().flat_map(|taker| &taker.givers).collect();
    indexes.sort_by_key(|index| givers.contains(&&waiting[*index].key));
    indexes
}

/// False for an app that is stopped, or that already serves this release at the requested scale.
pub(super) fn needs_deploy(prepared: &Prepared, resets_scale: bool) -> bool {
    let Some(app) = prepared.state.app(&prepared.app) else { return true };
    let serving = app.serving.and_then(|number| prepared.state.release(&app.key, number));
    let is_current = serving.is_some_and(|release| release.hash == prepared.hash)
        && app.target == app.serving
        && (!resets_scale || app.scale.is_empty());

    !app.stopped && !is_current
}

/// Names the app in an error that may not.
fn about(key: &AppKey, fault: Fault) -> Fault {
    match fault {
        Fault::Conflict(text) => Fault::Conflict(format!("{}: {text}", key.app)),
        Fault::Invalid(text) => Fault::Invalid(format!("{}: {text}", key.app)),
        Fault::NotFound(text) => Fault::NotFound(format!("{}: {text}", key.app)),
        other => other,
    }
}
