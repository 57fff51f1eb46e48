//! Keeps open previews in step with the secrets, config sets and dependencies that their connection grants.
//!
//! A withdrawn grant needs neither the forge nor a build: the leader stops the preview, replaces its release and starts
//! it again. A rollout would return to the old release if the code failed without the grant. A new grant needs the
//! manifest, so `plan.rs` deploys the pull request again.

use super::confine::Confinement;
use super::previews::AUTHOR;
use super::records::{Connection, Preview, PreviewOptions};
use crate::records::PREVIEW;
use crate::{Fault, Forge};
use nodectl_model::ClusterState;
use nodectl_model::app::edit::Basis;
use nodectl_model::app::{AppSpec, Release};
use nodectl_model::command::Action;
use nodectl_model::database::Change;
use nodectl_model::forge::{PREVIEWS, setting_key};
use nodectl_model::ids::{AppKey, ReleaseNumber};
use nodectl_model::instance::Desired;
use nodectl_proto::hash::content_hash;
use std::sync::Arc;

impl Preview {
    /// Its options without the grants that the connection has withdrawn.
    pub fn current_options(&self, state: &ClusterState, app: &AppKey) -> PreviewOptions {
        let mut options = self.options.clone();
        if self.pull_request.is_none() && self.own_grants.is_none() {
            return options;
        }

        let shared = Connection::of(state, &self.parent_key(app)).and_then(|it| it.previews);
        let sources = || shared.iter().chain(&self.own_grants);
        options.config_sets.retain(|set| sources().any(|it| it.config_sets.contains(set)));
        options.secrets.retain(|name| sources().any(|it| it.secrets.contains(name)));
        options.dependencies.retain(|name| sources().any(|it| it.dependencies.contains(name)));
        options
    }

    /// Whether `granted` has something that the preview was deployed without.
    pub fn lacks_grant(&self, granted: &PreviewOptions) -> bool {
        let own = &self.options;
        !granted.config_sets.iter().all(|set| own.config_sets.contains(set))
            || !granted.secrets.is_subset(&own.secrets)
            || !granted.dependencies.is_subset(&own.dependencies)
            || (granted.database.is_some() && own.database.is_none())
    }
}

/// Names the previews from `preview add` that lack a grant of the connection. The cluster has no manifest of theirs.
pub fn manual_preview_notes(state: &ClusterState, app: &AppKey) -> Vec<String> {
    let Some(granted) = Connection::of(state, app).and_then(|it| it.previews) else { return Vec::new() };
    let mut previews = Preview::all_of(state, &app.tenant);
    previews.retain(|(_, it)| it.parent == app.app && it.pull_request.is_none() && it.lacks_grant(&granted));

    let note = |(key, _): &(AppKey, Preview)| {
        format!(
            "the preview {key} has no pull request: run `nodectl preview add` again to give it the new grants"
        )
    };
    previews.iter().map(note).collect()
}

/// Refuses to return a preview to a release that has a withdrawn grant.
pub fn check_release(state: &ClusterState, app: &AppKey, spec: &AppSpec) -> Result<(), Fault> {
    state.read(&crate::records::PREVIEW, &setting_key(PREVIEWS, app))?;
    match confined(state, app, spec) {
        Some((_, lost)) => {
            Err(Fault::Conflict(format!("that release cannot run again: {}", lost.join("; "))))
        }
        None => Ok(()),
    }
}

/// The release without its withdrawn grants; `None` if it has none.
pub fn without_withdrawn(state: &ClusterState, release: &Release) -> Result<Option<Release>, Fault> {
    let app = &release.app;
    let Some((mut spec, _)) = confined(state, app, &release.spec) else { return Ok(None) };
    state.resolve_shared_volumes(app, &mut spec)?;

    let configured = state.configure(app, &spec);
    let spec = configured.map_err(|missing| Fault::Conflict(format!("the {missing} does not exist")))?.spec;
    Ok(Some(Release { hash: content_hash(&release.image, &spec), spec: Arc::new(spec), ..release.clone() }))
}

/// The spec within today's limits, and the things that it loses. `None` if it loses nothing.
fn confined(state: &ClusterState, app: &AppKey, spec: &AppSpec) -> Option<(AppSpec, Vec<String>)> {
    let confinement = Confinement::of(state, app).ok()??;
    let mut spec = spec.clone();
    let lost = confinement.apply(&mut spec);
    (!lost.is_empty()).then_some((spec, lost))
}

impl Forge {
    /// Takes the next step of a withdrawal. Returns whether none is left.
    pub(crate) async fn withdraw_grants(
        &self,
        state: &ClusterState,
        key: &AppKey,
        preview: &Preview,
    ) -> Result<bool, Fault> {
        let Some(actions) = plan_withdrawal(state, key, preview)? else { return Ok(true) };
        for action in actions {
            self.store.propose(AUTHOR, action).await?;
        }
        Ok(false)
    }

    /// A database that was attached to the name of a new preview was not meant for a pull request's code.
    pub(crate) async fn detach_databases(
        &self,
        state: &ClusterState,
        app: &AppKey,
        by: &str,
    ) -> Result<(), Fault> {
        let attached = state.databases_of(&app.tenant).filter(|it| it.attachments.contains_key(&app.app));
        let detach = |database: &AppKey| Change::Detach { app: app.app.clone() }.of(database, Vec::new());
        let actions: Vec<Action> = attached.map(|database| detach(&database.key)).collect();
        for action in actions {
            self.store.propose(by, action).await?;
        }
        Ok(())
    }
}

/// `None` if nothing is to be withdrawn, and no actions while it has to wait.
fn plan_withdrawal(
    state: &ClusterState,
    key: &AppKey,
    preview: &Preview,
) -> Result<Option<Vec<Action>>, Fault> {
    let record = |changed: Preview| {
        let name = setting_key(PREVIEWS, key);
        let version = state.setting_version(&name);
        Action::ChangeSettings(vec![PREVIEW.set(name, &changed).if_version(version)])
    };
    let options = preview.current_options(state, key);
    if options != preview.options {
        return Ok(Some(vec![record(Preview { options, ..preview.clone() })]));
    }

    let Some(app) = state.app(key).filter(|app| !app.removing) else { return Ok(None) };
    let is_outdated = |number: ReleaseNumber| {
        state.release(key, number).is_some_and(|release| confined(state, key, &release.spec).is_some())
    };
    let shares = app.split.iter().flat_map(|split| split.wanted.keys().copied());
    let has_withdrawn = [app.target, app.serving].into_iter().flatten().chain(shares).any(is_outdated);
    if !has_withdrawn && !preview.is_suspended {
        return Ok(None);
    }

    let set_stopped = |stopped: bool| Action::SetStopped { app: key.clone(), stopped };
    let is_running = state.instances_of(key).any(|instance| instance.desired == Desired::Run);
    Ok(Some(match (has_withdrawn, app.stopped, state.base_release(app)) {
        _ if app.deployment.is_some() => Vec::new(),
        (true, false, _) => {
            vec![record(Preview { is_suspended: true, ..preview.clone() }), set_stopped(true)]
        }
        (true, true, Some(base)) => vec![replacement(state, base)?],
        (false, true, _) if is_running => Vec::new(),
        (false, true, Some(_)) => vec![set_stopped(false)],
        _ => vec![record(Preview { is_suspended: false, ..preview.clone() })],
    }))
}

/// A stopped app gets its release without a rollout.
fn replacement(state: &ClusterState, base: &Release) -> Result<Action, Fault> {
    let release = without_withdrawn(state, base)?.unwrap_or_else(|| base.clone());
    let basis = Some(Basis { keeps_stopped: true, ..state.basis_of(base) });
    Ok(Action::Deploy {
        app: release.app,
        image: release.image,
        image_name: release.image_name,
        hash: release.hash,
        spec: Arc::new(AppSpec { basis, ..AppSpec::clone(&release.spec) }),
        force: false,
        reset_scale: false,
        reads: Default::default(),
    })
}
