//! Plans the manifests of `nodectl apply` as a whole.
//!
//! Each deploy is simulated in the state that the earlier ones leave. One that conflicts there waits for
//! the others, which may free the quota, port, host or capacity that it needs. One that is refused wherever it comes
//! does not end the plan, so that the findings of all apps are reported together.

use super::moved_tags::TagReport;
use super::refusals::exposed_routes;
use super::rules::{Occasion, REJECTED};
use crate::{Api, Fault, auth, tenant};
use nodectl_model::ClusterState;
use nodectl_model::app::AppSpec;
use nodectl_model::command::Action;
use nodectl_model::finding::{Finding, code};
use nodectl_model::ids::AppKey;
use nodectl_model::manifest;
use nodectl_model::routes::exposure;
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

/// The plan of the entry to deploy next.
struct Next {
    /// Among the waiting entries.
    index: usize,
    plan: v1::PlanReply,
    after: ClusterState,
}

impl Api {
    /// Returns the plans in the order in which to deploy them.
    ///
    /// # Errors
    /// A deploy cannot be prepared wherever it comes.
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
        let mut refused = Vec::new();
        // After a search that found only refused entries, each of them is planned once more, without another search.
        let mut blocked: Vec<AppKey> = Vec::new();
        while !waiting.is_empty() {
            let mut indexes = candidates(&waiting);
            if let Some(key) = blocked.pop() {
                indexes.retain(|index| waiting[*index].key == key);
            }
            let Next { index, plan, after } = self.plan_next(&state, &waiting, &indexes, &refused).await?;

            if is_refused(&plan) {
                let others = indexes.iter().rev().filter(|other| **other != index);
                blocked.extend(others.map(|other| waiting[*other].key.clone()));
                refused.push(waiting[index].key.clone());
            }
            waiting.remove(index);
            plans.push(plan);
            state = after;
        }

        // A new route may bypass the protection of an app that is deployed after it.
        for key in keys.iter().filter(|key| !refused.contains(key)) {
            let Some(release) = state.app(key).and_then(|app| state.active_release(app)) else { continue };
            let Some(plan) = plans.iter_mut().find(|plan| plan.app == key.app.as_str()) else { continue };
            let exposed = exposed_routes::refused_between(
                &before,
                &state,
                key,
                &release.spec,
                exposure::Occasion::Edit,
            );
            for text in exposed {
                plan.findings.push((&Finding::conflict(key, text).with_code(code::EXPOSED_ROUTE)).into());
            }
        }

        Ok(plans)
    }

    /// Plans the first of `indexes` that is accepted and fits, or else the first that is accepted, or else the first.
    async fn plan_next(
        &self,
        state: &ClusterState,
        waiting: &[Entry],
        indexes: &[usize],
        refused: &[AppKey],
    ) -> Result<Next, Fault> {
        let mut unplaced = None;
        let mut refused_here = Vec::new();
        let mut conflict = None;
        for &index in indexes {
            let entry = &waiting[index];
            match Box::pin(self.plan_entry(state, entry, waiting, refused)).await {
                Ok((plan, after)) => {
                    let next = Next { index, plan, after };
                    if is_refused(&next.plan) {
                        refused_here.push(next);
                    } else if next.plan.unplaced.is_empty() {
                        return Ok(next);
                    } else {
                        unplaced.get_or_insert(next);
                    }
                }
                Err(fault @ Fault::Conflict(_)) => {
                    conflict.get_or_insert(about(&entry.key, fault));
                }
                Err(fault) => return Err(about(&entry.key, fault)),
            }
        }

        // An app that the build may still let through comes first, since the others may be waiting for it.
        let first_refused = refused_here.into_iter().min_by_key(|next| is_refused_for_certain(&next.plan));
        let cycle = || Fault::Invalid("the apps depend on each other in a cycle".into());
        unplaced.or(first_refused).ok_or_else(|| conflict.unwrap_or_else(cycle))
    }

    /// The `refused` apps count as deployed, so that their refusals cause no others.
    async fn plan_entry(
        &self,
        state: &ClusterState,
        entry: &Entry,
        waiting: &[Entry],
        refused: &[AppKey],
    ) -> Result<(v1::PlanReply, ClusterState), Fault> {
        let mut request = entry.request.clone();
        let has_routes_yet =
            |giver: &&AppKey| refused.contains(giver) || waiting.iter().any(|it| it.key == **giver);
        let givers = entry.givers.iter().filter(has_routes_yet).map(|giver| giver.app.to_string());
        request.takes_routes_from.splice(0..0, givers);
        let absent = refused.iter().filter(|key| key.tenant == entry.key.tenant && state.app(key).is_none());
        request.deployed_first.extend(absent.map(|key| key.app.to_string()));
        let takes_routes_from = request.takes_routes_from.clone();

        let prepared = self.prepare_deploy(request, &entry.tag, Some(state)).await?;
        let is_started = entry.request.starts_stopped && is_stopped(state, &entry.key);
        let is_deployed = is_started || needs_deploy(&prepared.state, &prepared.action);
        let occasion = if is_deployed { Occasion::Deploy } else { Occasion::Comparison };
        let (plan, after) = Box::pin(self.plan_prepared(prepared, entry.request.values, occasion)).await?;
        Ok((v1::PlanReply { takes_routes_from, ..plan }, after))
    }
}

/// Whether the entry has to wait for others, or fail. A refusal that only a build can settle, such as that of files which
/// are not uploaded yet, leaves its place in the order as it is.
fn is_refused(plan: &v1::PlanReply) -> bool {
    let depends_on_others = |it: &Finding| it.code == REJECTED || it.code == code::NO_CAPACITY;
    is_refused_for_certain(plan) || plan.refusals().any(|finding| depends_on_others(&finding))
}

fn is_refused_for_certain(plan: &v1::PlanReply) -> bool {
    plan.refusals().any(|finding| !finding.is_provisional)
}

fn is_stopped(state: &ClusterState, key: &AppKey) -> bool {
    state.app(key).is_some_and(|app| app.stopped)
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

/// An app that stays stopped is not deployed, so it neither gives nor takes a route.
fn find_givers(state: &ClusterState, entries: &mut [Entry]) {
    let stays_stopped = |entry: &Entry| is_stopped(state, &entry.key) && !entry.request.starts_stopped;
    for index in 0..entries.len() {
        let taker = &entries[index];
        let givers = entries.iter().filter(|giver| {
            !stays_stopped(taker)
                && !stays_stopped(giver)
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
pub(super) fn needs_deploy(state: &ClusterState, action: &Action) -> bool {
    let Action::Deploy { app: key, hash, reset_scale, .. } = action else { return true };
    let Some(app) = state.app(key) else { return true };
    let serving = app.serving.and_then(|number| state.release(key, number));
    let is_current = serving.is_some_and(|release| release.hash == *hash)
        && app.target == app.serving
        && (!reset_scale || app.scale.is_empty());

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
