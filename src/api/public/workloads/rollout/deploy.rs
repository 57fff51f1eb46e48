//! A deploy: `prepare` makes its command, `rules` judges it, and this file proposes it.

pub(crate) use super::deploy_source::app_of_image;
pub(crate) use nodectl_model::app::prepare::{check_not_leaving, check_platform};
pub use nodectl_proto::hash::content_hash;

use super::deploy_source::DeploySource;
use super::moved_tags::TagReport;
use super::prepare::{Prepared, condition_of};
use super::refusals::superseded;
use super::route_change;
use super::rules::{self, Occasion};
use crate::public::workloads::configuration::build_secrets;
use crate::public::workloads::status::show;
use crate::{Api, Fault, StoreError};
use nodectl_model::command::{Action, Rejection, Reply};
use nodectl_model::finding::{self, Finding};
use nodectl_model::ids::AppName;
use nodectl_proto::{UNBUILT_IMAGE, v1};
use std::collections::BTreeSet;

/// Maximum attempts to merge a deploy with concurrently changing configs, which rarely change this often.
pub(crate) const MERGE_TRIES: u32 = 5;

/// A deploy that the store has accepted.
struct Proposed {
    prepared: Prepared,
    findings: Vec<Finding>,
    /// About the steps after the rules, such as the copy of the image.
    remarks: Vec<String>,
    reply: Reply,
}

impl Api {
    pub(crate) async fn deploy_app(&self, mut request: v1::DeployRequest) -> Result<v1::DeployReply, Fault> {
        let tag = self.follow_tag(&mut request).await?;
        // Until a release references an unnamed image, only this lock protects it from garbage collection.
        let _naming = self.naming.read().await;

        let request = v1::DeployRequest { deployed_first: Vec::new(), ..request };
        let build_secrets = build_secrets::named_by(&request);
        let Proposed { prepared, findings, remarks, reply } =
            Box::pin(self.propose_deploy(request, build_secrets.as_ref(), &tag)).await?;
        let Prepared { state, app, spec, urls, .. } = prepared;

        let mut notes = finding::notes(&findings);
        notes.extend(remarks);
        notes.extend(self.confirm_routes(&state, &app).await);
        notes.extend(self.grant_build_secrets(&app, build_secrets.as_ref()).await);

        let Reply::Deployed { release, deployment, reused } = reply else {
            return Err(Fault::Internal("the store returned no release for the deploy".into()));
        };
        let inside = self.store.view().state.app(&app).map(|app| show::tcp_names(app, &spec));
        Ok(v1::DeployReply {
            app: app.app.to_string(),
            release: release.0,
            deployment: deployment.0,
            reused,
            notes,
            urls,
            inside: inside.unwrap_or_default(),
            findings: findings.iter().map(v1::Finding::from).collect(),
        })
    }

    /// Prepares and proposes a deploy, and retries if a config or secret changes concurrently.
    async fn propose_deploy(
        &self,
        request: v1::DeployRequest,
        build_secrets: Option<&BTreeSet<String>>,
        tag: &TagReport,
    ) -> Result<Proposed, Fault> {
        let mut tries = 1;
        loop {
            let mut prepared = self.prepare_deploy(request.clone(), tag, None).await?;
            if prepared.image.as_str() == UNBUILT_IMAGE && !self.is_dry_run {
                return Err(Fault::Invalid("only a plan can do without an image: build it first".into()));
            }
            // An old image stays evictable until the deploy is committed.
            let _pin = self.pin_if_local(&prepared.image).await;
            let findings = self.review(&mut prepared, Occasion::Deploy).await?;
            rules::admit(&findings, &request.accepted())?;

            let Prepared { state, app, image, spec, .. } = &prepared;
            self.create_own_databases(app, spec).await?;
            let mut remarks = Vec::new();
            if route_change::changed_release(state, app, image, spec).is_none() {
                remarks = self.prefetch_for_rollout(state, app, image, spec).await?;
            }
            if request.refuse_if_superseded {
                // Copying the image may have taken minutes.
                superseded::check(&self.store.view().state, app, image)?;
            }

            let grant = build_secrets::plan_grant(state, app, build_secrets);
            let began = condition_of(&request).map(|it| it.record(state, app));
            let records: Vec<_> = grant.into_iter().chain(began).collect();
            let next = (!records.is_empty()).then_some(Action::ChangeSettings(records));
            let action = prepared.passwords.clone().into_action(prepared.action.clone());
            // The running deployment gets the new routes, and the call then joins it.
            if route_change::joins_deployment(state, spec, &prepared.action)
                && let Some(amendment) = route_change::plan_amendment(&prepared)
            {
                self.propose_with_baselines(amendment).await?;
                remarks
                    .push("only the routes differ from the running deployment's: they are in effect".into());
            }
            match self.propose_or_join(&action, next).await {
                Ok(reply) => return Ok(Proposed { prepared, findings, remarks, reply }),
                Err(error) if tries < MERGE_TRIES && self.has_moved(&prepared.action, &error) => tries += 1,
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Whether a deploy was rejected because a config, secret or release that it read has changed.
    pub(crate) fn has_moved(&self, action: &Action, error: &StoreError) -> bool {
        let Action::Deploy { app, spec, reads, .. } = action else { return false };
        let state = self.store.view().state;
        let base = state.app(app).and_then(|app| state.base_release(app)).map(|release| release.number);
        let is_outdated = spec.basis.as_ref().is_some_and(|basis| Some(basis.release) != base);
        matches!(error, StoreError::Rejected(Rejection::Conflict(_)))
            && (is_outdated
                || state.has_config_moved(reads)
                || state.missing_secret(&app.tenant, spec).is_some())
    }
}

/// The app that a request would deploy.
pub(crate) fn app_of_request(request: &v1::DeployRequest) -> Result<AppName, Fault> {
    let source = request.source.clone();
    let source =
        source.ok_or_else(|| Fault::Invalid("nothing to deploy: give a manifest or an image".into()))?;
    let environment = Some(request.environment.as_str()).filter(|name| !name.is_empty());
    Ok(DeploySource::read(source, request.image_override.clone(), environment)?.app)
}
