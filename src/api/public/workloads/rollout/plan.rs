//! Previews a deploy: prepares and judges it as usual, and runs the scheduler without proposing anything.

use super::prepare::Prepared;
use super::route_change;
use super::rules::{self, Occasion};
use super::viewer_plan;
use crate::{Api, Fault, auth};
use nodectl_model::ClusterState;
use nodectl_model::app::describe::{Difference, Line, differences};
use nodectl_model::app::job::preview::Preview;
use nodectl_model::app::schedule::Forecast;
use nodectl_model::app::{AppSpec, ProcessSpec};
use nodectl_model::command::{Action, Command};
use nodectl_model::finding::{Finding, Level, code};
use nodectl_model::ids::{AppKey, Digest};
use nodectl_model::tenant::rights::Role;
use nodectl_proto::v1;
use nodectl_scheduler::simulate::{self, Foreseen};

/// Lists the settings of a new app that differ from the defaults.
fn unusual(spec: &AppSpec) -> Vec<Difference> {
    let processes = spec.processes.keys().map(|name| (name.clone(), ProcessSpec::default()));
    let usual = AppSpec { processes: processes.collect(), ..AppSpec::default() };
    let said = differences(Some(&usual), spec).into_iter().filter(|difference| difference.after.is_some());
    said.map(|difference| Difference { before: None, ..difference }).collect()
}

/// Returns `None` if the image is unchanged.
pub(crate) fn image_difference(before: Option<&Digest>, after: &Digest) -> Option<Difference> {
    let line = |image: &Digest| match image.as_str() {
        nodectl_proto::UNBUILT_IMAGE => Line::from("(not built)".to_owned()),
        digest => Line::from(digest.to_owned()),
    };
    let (before, after) = (before.map(line), Some(line(after)));
    (before != after).then(|| Difference { key: "image".into(), before, after })
}

/// Converts differences to API messages. Environment values are hidden unless `values` is set, because plans
/// end up in logs.
pub(crate) fn to_plan_differences(changed: Vec<Difference>, values: bool) -> Vec<v1::PlanDifference> {
    let is_hidden = |line: &Line| line.is_private && !values;
    let shown = |line: &Line| if is_hidden(line) { "…".to_owned() } else { line.value.clone() };
    let origin = |line: &Option<Line>| line.as_ref().and_then(|line| line.origin.clone());
    let describe = |d: Difference| v1::PlanDifference {
        before_origin: origin(&d.before),
        after_origin: origin(&d.after),
        before: d.before.as_ref().map(shown),
        after: d.after.as_ref().map(shown),
        key: d.key,
    };
    changed.into_iter().map(describe).collect()
}

/// Simulates a change to an app. Runs on a blocking thread, because it is slow in a large cluster.
pub(crate) async fn foresee(state: &ClusterState, key: &AppKey, action: Action) -> Result<Foreseen, Fault> {
    Ok(foresee_state(state, key, action).await?.0)
}

pub(in crate::public::workloads) async fn foresee_state(
    state: &ClusterState,
    key: &AppKey,
    action: Action,
) -> Result<(Foreseen, ClusterState, Vec<String>), Fault> {
    let (state, key) = (state.clone(), key.clone());
    tokio::task::spawn_blocking(move || simulate::foresee_with_warnings(&state, &key, action))
        .await
        .map_err(|error| Fault::Internal(error.to_string()))?
        .map_err(|refused| Fault::from(crate::StoreError::Rejected(refused)))
}

/// The tenant's usage after a deploy, if it has a quota. [`foresee`] reports a refusal.
fn quota_note(state: &ClusterState, key: &AppKey, action: &Action) -> Option<String> {
    let tenant = &key.tenant;
    let quota = Some(state.tenant(tenant).quota).filter(|quota| !quota.is_unlimited())?;
    let mut after = state.clone();
    after.apply(state.index + 1, &Command::new(state.now, "simulation", action.clone()));
    Some(format!("tenant {tenant} would use {}", quota.describe_usage(after.tenant_usage(tenant))))
}

fn schedule_notes(spec: &AppSpec, now_ms: u64) -> Vec<String> {
    let notes = spec
        .jobs
        .iter()
        .filter_map(|job| Some(Preview::of(job, now_ms)?.notes(&format!("job {}", job.name))));
    let counts = Forecast::of_app(spec, now_ms).map(|(name, forecast)| format!("process {name} {forecast}"));
    notes.flatten().chain(counts).collect()
}

/// The instances that a change would preempt, and the priorities that the tenant's limit lowers.
fn preemption_notes(before: &ClusterState, after: &ClusterState, key: &AppKey) -> Vec<String> {
    let mut notes = Vec::new();
    let release = after.app(key).and_then(|app| after.current_releases(app).next());
    let limit = after.priority_limit(&key.tenant);
    for (name, process) in release.iter().flat_map(|release| &release.spec.processes) {
        if let Some(priority) = process.priority.filter(|priority| *priority > limit) {
            notes.push(format!(
                "the priority {priority} of {name} counts as {limit} against other tenants; an administrator \
                 can change that with `nodectl tenant priority`"
            ));
        }
    }

    for victim in after.preemptions_since(before) {
        let node = after.nodes.get(&victim.node()).map(|node| node.name.to_string()).unwrap_or_default();
        let name = if auth::sees_app(&victim.app) {
            victim.victim_name()
        } else {
            "an instance of another app".into()
        };
        let by = if auth::sees_app(&victim.by_app) { victim.preemptor_name() } else { "another app".into() };
        notes.push(format!("{by} would preempt {name} on {node}"));
    }

    for victim in
        nodectl_scheduler::jobs::pending_victims(after).iter().filter(|victim| victim.by.app == *key)
    {
        let node = after.nodes.get(&victim.node).map(|node| node.name.to_string()).unwrap_or_default();
        let name =
            if auth::sees_app(&victim.job.app) { victim.name() } else { "a job of another app".into() };
        notes.push(format!("{} would preempt {name} on {node}", victim.by));
    }

    notes
}

impl Api {
    pub(crate) async fn plan_deploy(&self, request: v1::DeployRequest) -> Result<v1::PlanReply, Fault> {
        let role = if viewer_plan::is_needed_for(&request) { Role::Viewer } else { Role::Deployer };
        auth::requiring(role, Box::pin(self.plan_request(request))).await
    }

    async fn plan_request(&self, mut request: v1::DeployRequest) -> Result<v1::PlanReply, Fault> {
        let reports_refusals = request.reports_refusals;
        let plan = if request.batch.is_empty() && request.assumed.is_empty() {
            let tag = self.follow_tag(&mut request).await?;
            let values = request.values;
            let prepared = self.prepare_deploy(request, &tag, None).await?;
            Box::pin(self.plan_prepared(prepared, values, Occasion::Deploy)).await?.0
        } else {
            let mut state = self.view(false).await?.state;
            let assumed = self.assume_all(&mut state, request.assumed).await?;
            let batch = self.plan_batch(state, request.batch).await?;
            v1::PlanReply { batch, assumed, supports_overrides: true, ..v1::PlanReply::default() }
        };

        match plan.rejection() {
            Some(rejection) if !reports_refusals => Err(rejection.into()),
            _ => Ok(plan),
        }
    }

    /// Returns the plan and the state after it. A comparison, and a deploy that the store refuses, change no state.
    pub(in crate::public::workloads) async fn plan_prepared(
        &self,
        mut prepared: Prepared,
        values: bool,
        occasion: Occasion,
    ) -> Result<(v1::PlanReply, ClusterState), Fault> {
        let mut findings = self.review(&mut prepared, occasion).await?;
        let is_refused = findings.iter().any(Finding::is_refusal);
        if prepared.image.as_str() == nodectl_proto::UNBUILT_IMAGE {
            findings.push(rules::not_built_note(&prepared));
        }
        if viewer_plan::is_active() {
            findings.push(viewer_plan::note(&prepared.app));
        }

        let Prepared { app: key, action, spec, hash, image, state, input, .. } = prepared;
        let joins = route_change::joins_deployment(&state, &spec, &action);
        let app = state.app(&key);
        let current = app.and_then(|app| app.serving.or(app.target));
        let current = current.and_then(|number| state.release(&key, number)).cloned();
        let equal = state.releases_of(&key).find(|release| release.hash == hash).map(|r| r.number.0);
        let next = app.map_or(1, |app| app.next_release.max(1));

        let mut changed = match &current {
            Some(release) => differences(Some(&release.spec), &spec),
            None => unusual(&spec),
        };
        let mut concealed = current.as_ref().map(|it| state.concealed_variables(it)).unwrap_or_default();
        concealed.extend(spec.secret_variables());
        crate::public::workloads::redact::conceal(
            &mut changed,
            [concealed, state.own_secret_variables(&key)],
        );
        changed.splice(0..0, image_difference(current.as_ref().map(|release| &release.image), &image));

        let mut notes = schedule_notes(&spec, self.store.now().unix_ms);
        let (Foreseen { simulation, places, stopped }, after) = if occasion == Occasion::Deploy {
            notes.extend(quota_note(&state, &key, &action));
            let mut started = state.clone();
            if self.apply_to_copy(&mut started, action.clone()).is_ok() {
                notes.extend(super::reports::restore_points::forecast(&started, &key));
            }
            // The time of the state is that of its last command, which may lie in another window.
            let mut present = state.clone();
            if spec.processes.values().any(|process| !process.schedule.is_empty()) {
                present.now = present.now.max(self.store.now());
            }
            let (foreseen, after, warnings) = match foresee_state(&present, &key, action.clone()).await {
                // The simulation cannot finish every deployment, and this deploy need not wait for it.
                Err(Fault::Conflict(_)) if joins => (Foreseen::default(), state.clone(), Vec::new()),
                // The findings have the reason.
                Err(_) if is_refused => (Foreseen::default(), state.clone(), Vec::new()),
                result => result?,
            };
            notes.extend(warnings);
            (foreseen, after)
        } else {
            (Foreseen::default(), state.clone())
        };
        notes.extend(preemption_notes(&state, &after, &key));
        findings.extend(notes.iter().map(|note| Finding::of_note(&key, note).with_code(code::FORECAST)));

        let place = |(instance, node): (String, String)| v1::PlannedPlace { instance, node };

        // Other apps may belong to other tenants, so only administrators see the effects on them.
        let own = format!("{}/", key.qualified());
        let others =
            simulation.moves.iter().filter(|moved| auth::is_administrator() && !moved.name.starts_with(&own));
        let unplaced =
            simulation.unplaced.iter().filter(|unplaced| auth::is_administrator() || unplaced.app == key);

        let mut plan = v1::PlanReply {
            app: key.app.to_string(),
            release: equal.unwrap_or(next),
            reused: equal.is_some(),
            compared_with: current.map(|release| release.number.0),
            differences: to_plan_differences(changed, values),
            moves: others.map(|moved| place((moved.name.clone(), moved.to.to_string()))).collect(),
            places: places.iter().map(|(name, node)| place((name.clone(), node.to_string()))).collect(),
            stopped,
            unplaced: unplaced.map(ToString::to_string).collect(),
            supports_overrides: true,
            keeps_digest: input.tag.keeps_digest,
            settles: !simulation.unsettled,
            ..v1::PlanReply::default()
        };
        plan.set_findings(&findings);
        for finding in &findings {
            match (finding.code.as_str(), finding.level) {
                (code::UNCHECKED_TAG, Level::Warning) => plan.tag_warning = finding.to_note(),
                (code::UNCHECKED_TAG, _) => plan.tag_refusal = finding.sentence(),
                (code::REPLACED_ENVIRONMENT, _) => {
                    plan.environment_replacement = input.environment.replacement.clone().unwrap_or_default();
                }
                _ => {}
            }
        }
        Ok((plan, after))
    }
}
