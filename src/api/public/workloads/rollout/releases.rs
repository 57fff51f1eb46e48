//! Lists, compares and rolls back releases.

use super::plan::{image_difference, to_plan_differences};
use super::refusals::privileges;
use super::reports::{release_changes, restore_points};
use super::rollback_target::{Choice, is_current, is_current_except_for_hash, kept_notes};
use super::rules::{self, Candidate};
use super::site_rollback::ExtendedSite;
use crate::public::dry_runs::{forecast, summary};
use crate::public::edits::keep;
use crate::public::workloads::status::show;
use crate::public::workloads::{redact, target};
use crate::{Api, Fault, tenant};
use nodectl_images::Pin;
use nodectl_model::ClusterState;
use nodectl_model::app::edit::Basis;
use nodectl_model::app::{App, AppSpec, DeploymentStatus, Release};
use nodectl_model::command::{Action, Command, Reply};
use nodectl_model::finding::{self, Finding};
use nodectl_model::ids::ReleaseNumber;
use nodectl_model::reason::LOG_SEPARATOR;
use nodectl_proto::v1;
use std::sync::Arc;

pub(crate) struct PreparedRollback {
    /// The release that it returns to, and the form in which that runs.
    number: ReleaseNumber,
    release: Arc<Release>,
    pub action: Action,
    pub findings: Vec<Finding>,
    site: Option<ExtendedSite>,
    _pins: Vec<Pin>,
}

impl Api {
    pub(crate) async fn list_releases(&self, request: v1::AppRequest) -> Result<v1::ReleasesReply, Fault> {
        let tenant = tenant(&request.tenant)?;
        let state = self.view(false).await?.state;
        let app = target::app(&state, &tenant, &target::app_name(&request.app)?)?;
        let mut releases: Vec<v1::ReleaseView> =
            state.releases_of(&app.key).map(|release| view(&state, app, release)).collect();
        releases.reverse();
        let environment = Some(state.environment_name(&app.key).to_owned());
        Ok(v1::ReleasesReply { app: app.key.to_string(), releases, environment })
    }

    pub(crate) async fn roll_back(&self, request: v1::RollbackRequest) -> Result<v1::DeployReply, Fault> {
        let tenant = tenant(&request.tenant)?;
        let state = self.view(false).await?.state;
        let app = target::app(&state, &tenant, &target::app_name(&request.app)?)?;
        if !request.restore_point.is_empty() {
            return Err(Fault::Invalid("only DataRollbacks/Start takes a restore_point".into()));
        }
        let PreparedRollback { number, release, action, mut findings, site, _pins } =
            Box::pin(self.prepare_rollback(&state, app, &request)).await?;
        findings.extend(restore_points::rollback_warning(&state, &app.key, number));
        let mut notes = finding::notes(&findings);
        if let Some(original) = state.release(&app.key, number) {
            forecast::set_summary(summary::of_rollback(app, original));
        }

        let reply = self.propose_or_join(&action, None).await?;
        notes.extend(self.confirm_routes(&state, &app.key).await);
        if let Some(site) = &site
            && let Err(error) = self.record_holders(&site.replicas).await
        {
            // The rollback has started, and nodes also look for an image on the servers.
            tracing::warn!(app = %app.key, %error, "could not record the holders of a rollback's image");
        }

        match reply {
            Reply::Deployed { release: number, deployment, reused } => Ok(v1::DeployReply {
                app: app.key.to_string(),
                release: number.0,
                deployment: deployment.0,
                reused,
                notes,
                urls: self.ingress_report(&state).urls(&app.key, &release.spec),
                inside: show::tcp_names(app, &release.spec),
                findings: findings.iter().map(v1::Finding::from).collect(),
            }),
            Reply::Done | Reply::Unchanged | Reply::Forgotten | Reply::Joined { .. } => {
                Err(Fault::Internal("the store returned no release for the rollback".into()))
            }
        }
    }

    /// Makes all checks of a rollback, and changes nothing.
    pub(crate) async fn prepare_rollback(
        &self,
        state: &ClusterState,
        app: &App,
        request: &v1::RollbackRequest,
    ) -> Result<PreparedRollback, Fault> {
        // The app's edits are applied with the help of the image's configuration.
        let mut pins = match request.release.and_then(|number| state.release(&app.key, ReleaseNumber(number)))
        {
            Some(named) => Box::pin(self.restore_images(named)).await?,
            None => Vec::new(),
        };
        let Choice { old, release, kept } = Box::pin(self.choose_rollback(state, app, request)).await?;
        let (number, is_edited, release) = (old.number, !Arc::ptr_eq(&old, &release), &release);
        let mut notes = Vec::new();
        if request.release.is_none() {
            let what =
                if app.serving == Some(number) { "the current release" } else { "the previous release" };
            notes.push(format!("v{number} ({what})"));
        }

        privileges::check_confinement(state, &app.key, &release.spec)?;

        // Check the target too: while a failed release is held, rolling back to the serving one is valid.
        let is_same =
            is_current(state, app, release) || is_edited && is_current_except_for_hash(state, app, release);
        if is_same && app.serving != Some(number) {
            return Err(Fault::Conflict(format!(
                "v{number} differs from the current release only in edits or databases, which a rollback keeps \
                 (`nodectl status {}` lists them): undo one with `nodectl app set`, `app unset` or `db detach`, or \
                 drop all edits with --discard-edits",
                app.key
            )));
        }

        let site = Box::pin(self.extend_site(state, &old, release)).await;
        let release = site.as_ref().map_or(release, |site| &site.release);
        if is_current(state, app, release) {
            return Err(Fault::Conflict(format!(
                "v{number} is already the current release: choose another (`nodectl \
                 releases {0}`), or run `nodectl restart {0}` to replace its instances",
                app.key
            )));
        }

        // Check that the image is still available before anything is stopped.
        pins.extend(Box::pin(self.restore_images(release)).await?);

        if !app.scale.is_empty() {
            let counts: Vec<String> =
                app.scale.iter().map(|(process, count)| format!("{process}={count}")).collect();
            notes.push(format!("count {} (from `nodectl scale`)", counts.join(" ")));
        }
        notes.extend(crate::public::databases::check_rollback(state, app, release)?);

        let mut present = state.base_release(app).map(|base| state.edits_of(base)).unwrap_or_default();
        present.retain(|edit| !edit.is_image());
        notes.extend(keep::notes(if request.discard_edits { "discarding" } else { "keeping" }, &present));
        notes.extend(kept_notes(&kept));

        let options = Basis {
            runs_command: request.run_release_command,
            restores_secrets: request.with_secrets,
            edited: if is_edited { Default::default() } else { state.basis_of(&old).edited },
            ..Basis::default()
        };
        let skips_command = !options.runs_command && state.has_served(&app.key, number);
        let action = match is_edited || site.is_some() || options.runs_command || options.restores_secrets {
            true => edited_rollback(state, release, request.force, options),
            false => Action::Rollback { app: app.key.clone(), release: number, force: request.force },
        };
        let candidate = Candidate::of_rollback(state, release, &action, skips_command);
        let of_rules = Box::pin(self.review_candidate(candidate)).await?;
        rules::admit(&of_rules, &[])?;
        if skips_command && release.spec.release_command().is_some() && request.restore_point.is_empty() {
            notes.push(super::rollback_target::skipped_command_note(&format!("v{number}")));
        }

        let mut after = state.clone();
        after.apply(state.index + 1, &Command::new(state.now, "simulation", action.clone()));
        let deployed = after.app(&app.key).and_then(|app| target::base_of(&after, app));
        let updated =
            deployed.filter(|it| it.number != number && after.next_deployment > state.next_deployment);
        let with_kept = format!("with the present {}", kept.kinds());
        let difference: &str = match (is_edited, request.discard_edits) {
            _ if !kept.is_empty() => &with_kept,
            (true, true) => "without edits",
            (true, false) if release.spec.metadata.edits == state.edits_of(&old) => {
                "with the app's present databases"
            }
            (true, false) => "with the app's present edits",
            (false, _) if site.is_some() => "with the hashed files that open pages still need",
            (false, _) => "with the current values from its dependencies",
        };
        notes.extend(updated.map(|it| format!("v{} is v{number} {difference}", it.number)));
        notes.extend(release_changes::rollback_notes(state, &after, updated.unwrap_or(release)));

        let describe = |note: &String| Finding::of_note(&app.key, note).with_code(finding::code::ROLLBACK);
        let findings = notes.iter().map(describe).chain(of_rules).collect();
        Ok(PreparedRollback { number, release: release.clone(), action, findings, site, _pins: pins })
    }

    pub(crate) async fn compare_releases(
        &self,
        request: v1::CompareRequest,
    ) -> Result<v1::CompareReply, Fault> {
        let tenant = tenant(&request.tenant)?;
        let state = self.view(false).await?.state;
        let app = target::app(&state, &tenant, &target::app_name(&request.app)?)?;
        let from = match request.from {
            Some(number) => ReleaseNumber(number),
            None => app.serving.or(app.target).ok_or_else(|| {
                Fault::Conflict(format!("app {} has no serving release: specify two releases", app.key))
            })?,
        };
        let (from, to) = (release(&state, app, from)?, release(&state, app, ReleaseNumber(request.to))?);
        let mut changed = redact::differences(&app.key, &from.spec, &to.spec);
        redact::conceal(&mut changed, [from, to].map(|release| state.concealed_variables(release)));
        changed.splice(0..0, image_difference(Some(&from.image), &to.image));

        Ok(v1::CompareReply {
            app: app.key.to_string(),
            from: from.number.0,
            to: to.number.0,
            differences: to_plan_differences(
                changed,
                request.values && redact::sees_values(&tenant, Some(&app.key.app)),
            ),
        })
    }
}

/// `release` has the number of the one that it is derived from.
fn edited_rollback(state: &ClusterState, release: &Release, force: bool, options: Basis) -> Action {
    let base = state.app(&release.app).and_then(|app| state.base_release(app));
    let basis = base.map(|base| Basis { release: base.number, rollback_to: Some(release.number), ..options });
    Action::Deploy {
        app: release.app.clone(),
        image: release.image.clone(),
        image_name: release.image_name.clone(),
        spec: Arc::new(AppSpec { basis, ..AppSpec::clone(&release.spec) }),
        hash: release.hash.clone(),
        force,
        reset_scale: false,
        reads: Default::default(),
    }
}

pub(super) fn release<'a>(
    state: &'a ClusterState,
    app: &App,
    number: ReleaseNumber,
) -> Result<&'a Arc<Release>, Fault> {
    state.release(&app.key, number).ok_or_else(|| {
        let kept: Vec<u64> = state.releases_of(&app.key).map(|release| release.number.0).collect();
        let kept = match (kept.first(), kept.last()) {
            (Some(first), Some(last)) if first < last => format!("v{first} to v{last} are available"),
            (Some(only), _) => format!("only v{only} is available"),
            (None, _) => "it has none yet".to_owned(),
        };
        Fault::NotFound(format!(
            "app {0} has no release v{number}: {kept}; see `nodectl releases {0}`",
            app.key
        ))
    })
}

/// Whether the release receives a share of the traffic split.
fn has_part(app: &App, release: &Release) -> bool {
    app.split.as_ref().is_some_and(|split| split.live.contains_key(&release.number))
}

fn view(state: &ClusterState, app: &App, release: &Release) -> v1::ReleaseView {
    let restore_point = restore_points::view(state, release);
    let last = state.deployments_of(&app.key).filter(|d| d.release == release.number).last();
    let changes = release_changes::of_release(state, release);
    let redeployed = last.filter(|deployment| deployment.started_at > release.created_at);
    let has_served = state.has_served(&app.key, release.number);
    let state = match last.map(|deployment| deployment.status) {
        Some(DeploymentStatus::Running) => "deploying",
        _ if app.serving == Some(release.number) || has_part(app, release) => "serving",
        Some(DeploymentStatus::Done) => "served",
        Some(DeploymentStatus::Failed) => "failed",
        Some(DeploymentStatus::Reverted) => "reverted",
        Some(DeploymentStatus::Cancelled) => "cancelled",
        None if has_served => "served",
        None => "",
    };

    v1::ReleaseView {
        revision: nodectl_model::manifest::built::revision(&release.spec).to_owned(),
        commit_subject: release.spec.metadata.commit_subject().to_owned(),
        number: release.number.0,
        hash: release.hash.clone(),
        stacks: release.spec.provenance.as_ref().map(|it| it.summary()).unwrap_or_default(),
        image_digest: release.image.to_string(),
        image_name: release.image_name.clone(),
        created_at_ms: release.created_at.unix_ms,
        created_by: release.created_by.clone(),
        state: state.to_owned(),
        changes,
        restore_point,
        warnings: release.spec.metadata.all_warnings(),
        redeployed_by: redeployed.map(|deployment| deployment.by.clone()).unwrap_or_default(),
        problem: last.and_then(|it| it.warning.split(LOG_SEPARATOR).next()).unwrap_or_default().to_owned(),
        message: last.map(|deployment| deployment.message.to_string()).unwrap_or_default(),
    }
}
