//! Chooses the release that a rollback returns to, and the form in which it runs. Start at [`Api::choose_rollback`].

use super::deploy::content_hash;
use super::releases::release;
use crate::{Api, Fault};
use nodectl_model::ClusterState;
use nodectl_model::app::edit::Metadata;
use nodectl_model::app::rollback::{self, Kept, Purpose, Target};
use nodectl_model::app::volume::copies::program;
use nodectl_model::app::{App, AppSpec, Release};
use nodectl_model::ids::{AppKey, Digest, ReleaseNumber};
use nodectl_proto::v1;
use std::sync::Arc;

pub(crate) struct Choice {
    /// As it is stored.
    pub old: Arc<Release>,
    /// `old` with the app's present edits, databases, secrets, restrictions and volumes; `old` itself if it has them.
    pub release: Arc<Release>,
    pub kept: Kept,
}

impl Api {
    /// # Errors
    /// There is no such release, or it differs from the present one only in what the rollback keeps.
    pub(crate) async fn choose_rollback(
        &self,
        state: &ClusterState,
        app: &App,
        request: &v1::RollbackRequest,
    ) -> Result<Choice, Fault> {
        let purpose = if request.with_secrets { Purpose::RollbackWithSecrets } else { Purpose::Rollback };
        let numbers = match request.release {
            Some(number) => vec![ReleaseNumber(number)],
            None => state.rollback_targets(&app.key),
        };

        let mut unchanged = None;
        let mut only_kept = None;
        for number in numbers {
            let old = release(state, app, number)?.clone();
            let edited = self.with_present_edits(state, &old, request.discard_edits).await?;
            let edited = with_present_databases(state, app, &old, edited);
            // A release that differs only in those is not the previous one.
            if is_current(state, app, &edited) || is_current_except_for_hash(state, app, &edited) {
                unchanged.get_or_insert(Choice { old, release: edited, kept: Kept::default() });
                continue;
            }

            let Target { mut release, kept } = rollback::target(state, &edited, purpose);
            if !kept.is_empty() {
                let hash = content_hash(&release.image, &release.spec);
                Arc::make_mut(&mut release).hash = hash;
            }
            let choice = Choice { old, release, kept };
            // A rollback with data stops the app, whose code may have returned already.
            let starts_app = app.stopped && request.release.is_some();
            if !starts_app && changes_nothing(state, app, &choice, purpose) {
                only_kept.get_or_insert(choice);
                continue;
            }

            // The user may mean the secret or the code, and a wrong guess would make an emergency worse.
            return match only_kept {
                Some(skipped) => Err(ambiguity(app, &skipped, Some(number))),
                None => Ok(choice),
            };
        }

        match only_kept {
            Some(skipped) => Err(ambiguity(app, &skipped, None)),
            None => unchanged.ok_or_else(|| nothing_before(state, app)),
        }
    }
}

/// Such as "keeping the present secrets: API_KEY".
pub(super) fn kept_notes(kept: &Kept) -> Vec<String> {
    let mut notes = Vec::new();
    for (kind, names) in kept.by_kind() {
        let names = super::reports::release_changes::limited(names.iter().cloned().collect()).join(", ");
        notes.push(format!("keeping the present {kind}: {names}"));
    }
    if let Some(note) = notes.first_mut().filter(|_| has_flag(kept)) {
        note.push_str(" (--with-secrets takes secrets and restrictions back too)");
    }
    notes
}

/// Refuses to give all traffic to an earlier release that has replaced secrets, or lacks a restriction.
pub(crate) fn check_traffic_keeps(state: &ClusterState, chosen: &Arc<Release>) -> Result<(), Fault> {
    let Release { app: key, number, .. } = &**chosen;
    // During a canary, the serving release has most of the traffic anyway.
    if state.app(key).is_none_or(|app| app.deployment.is_some() || app.serving <= Some(*number)) {
        return Ok(());
    }

    let kept = rollback::target(state, chosen, Purpose::Revert).kept;
    if !has_flag(&kept) {
        return Ok(());
    }
    Err(Fault::Conflict(format!(
        "v{number} lacks the app's present {}: `{} rollback {key} v{number}` gives it all traffic, and keeps them",
        kept.kinds(),
        program(key)
    )))
}

/// Whether a deploy that may be a rollback skips its release command. If so, it adds a note.
pub(super) fn skips_command_in_deploy(
    state: &ClusterState,
    key: &AppKey,
    image: &Digest,
    spec: &AppSpec,
    notes: &mut Vec<String>,
) -> bool {
    let skips =
        spec.release_command().is_some() && rollback::returns_to_earlier_image(state, key, image, spec);
    notes.extend(skips.then(|| skipped_command_note("this image")));
    skips
}

pub(super) fn skipped_command_note(subject: &str) -> String {
    format!(
        "skipping the release command, because {subject} has served before (--run-release-command runs it)"
    )
}

/// Whether the release differs from the present one only in what the rollback keeps.
fn changes_nothing(state: &ClusterState, app: &App, choice: &Choice, purpose: Purpose) -> bool {
    let Some(present) = rollback::present_release(state, app) else { return false };
    // A repeated request joins its rollout, or tries a held release again.
    let is_repeated = app.target != app.serving && app.serving != Some(choice.old.number);
    !choice.kept.is_empty()
        && !is_repeated
        && present.number != choice.old.number
        && rollback::has_same_content(&choice.release, &rollback::target(state, present, purpose).release)
}

fn has_flag(kept: &Kept) -> bool {
    !kept.secrets.is_empty() || !kept.restrictions.is_empty()
}

/// `code` is the newest release that differs in more than `skipped` does.
fn ambiguity(app: &App, skipped: &Choice, code: Option<ReleaseNumber>) -> Fault {
    let key = &app.key;
    let number = skipped.old.number;
    let kinds = skipped.kept.kinds();
    let program = program(key);
    let force = if app.deployment.is_some() { " --force" } else { "" };

    let for_code = match code {
        Some(code) => format!("for the earlier code, run `{program} rollback {key} v{code}`"),
        None => format!("for other code, choose a release from `{program} releases {key}`"),
    };
    let for_kept = match has_flag(&skipped.kept) {
        true => format!("run `{program} rollback {key} v{number} --with-secrets{force}`"),
        false => "deploy a manifest that has them".to_owned(),
    };
    Fault::Conflict(format!(
        "v{number} differs from the current release only in {kinds}, which a rollback keeps: {for_code}; for the \
         earlier {kinds}, {for_kept}"
    ))
}

/// `edited` is `old` with the app's present edits. Returning to the serving release only ends a rollout.
fn with_present_databases(
    state: &ClusterState,
    app: &App,
    old: &Arc<Release>,
    edited: Arc<Release>,
) -> Arc<Release> {
    let applies = app.serving != Some(old.number);
    let Some(mut spec) = state.with_present_databases(&edited).filter(|_| applies) else { return edited };
    if Arc::ptr_eq(old, &edited) {
        spec.metadata = Arc::new(Metadata { edits: state.edits_of(old), ..state.metadata_for_copy(old) });
    }

    let hash = content_hash(&old.image, &spec);
    Arc::new(Release { hash, spec: Arc::new(spec), ..Release::clone(old) })
}

/// Whether the app runs the content of `release`, and nothing else.
pub(super) fn is_current(state: &ClusterState, app: &App, release: &Release) -> bool {
    let serving = app.serving.and_then(|number| state.release(&app.key, number));
    let is_settled = app.target == app.serving && app.deployment.is_none() && !app.stopped;
    is_settled && serving.is_some_and(|serving| serving.hash == release.hash)
}

/// An app that has had variables records their origins, even if none is left. That record alone changes the hash.
pub(super) fn is_current_except_for_hash(state: &ClusterState, app: &App, release: &Release) -> bool {
    let hash = |it: &Release| content_hash(&it.image, &AppSpec { config: None, ..AppSpec::clone(&it.spec) });
    let origins = |it: &Release| -> Vec<_> {
        it.spec.env.keys().chain(it.spec.secrets.keys()).map(|name| it.spec.origin(name)).collect()
    };
    let serving = app.serving.and_then(|number| state.release(&app.key, number));
    serving.is_some_and(|serving| {
        is_current(state, app, serving)
            && serving.spec.config_sets() == release.spec.config_sets()
            && origins(serving) == origins(release)
            && hash(serving) == hash(release)
    })
}

fn nothing_before(state: &ClusterState, app: &App) -> Fault {
    let key = &app.key;
    if app.deployment.is_some() {
        return Fault::Conflict(format!(
            "app {key} has no previous release: cancel the current rollout with `nodectl rollout abort {key}`"
        ));
    }

    let others = state.releases_of(key).filter(|release| Some(release.number) != app.serving).count();
    let hint = match others {
        0 => "it has only this release".to_owned(),
        _ => format!("choose one from `nodectl releases {key}`"),
    };
    Fault::Conflict(format!("app {key} has no previous release: {hint}"))
}
