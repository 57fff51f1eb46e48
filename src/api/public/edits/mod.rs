//! The Edits service: changes to a deployed app without its manifest.
//!
//! ```text
//!   release ──export──▶ draft ──change──▶ draft ──parse──▶ the checks of a deploy ──▶ Action::Deploy
//! ```
//!
//! `rollout.rs` has these steps. The command names the release that it started from, so an edit that loses a
//! race is made again on top of the winner. `keep.rs` carries the edits through later deploys and rollbacks.

mod dns;
pub(crate) mod domains;
mod export;
mod image;
pub(crate) mod keep;
mod rename;
mod rollout;
pub(crate) mod secret;
pub(crate) mod variables;

use super::workloads::rollout::deploy;
use super::workloads::target;
use crate::{Api, Fault, auth, tenant};
use nodectl_model::ClusterState;
use nodectl_model::app::Release;
use nodectl_model::ids::AppKey;
use nodectl_proto::v1;
use rollout::Change;
use std::sync::Arc;
use tonic::{Request, Response, Status};

/// More keys or hosts than anybody changes at once; a manifest is the way to set more.
const CHANGES_MAX: usize = 100;

#[nodectl_macros::async_impl]
impl v1::edits_server::Edits for Api {
    async fn export(&self, request: Request<v1::AppRequest>) -> Result<Response<v1::ExportReply>, Status> {
        let key = app_key(&request.get_ref().tenant, &request.get_ref().app)?;
        Ok(Response::new(Box::pin(self.export_app(&key, request.get_ref())).await?))
    }

    async fn set(&self, request: Request<v1::EditRequest>) -> Result<Response<v1::EditReply>, Status> {
        let v1::EditRequest { tenant, app, set, unset, options, redeploy } = request.into_inner();
        let key = app_key(&tenant, &app)?;
        let change = match set.len() + unset.len() {
            0 if redeploy => {
                return Ok(Response::new(
                    Box::pin(self.redeploy_app(&key, options.unwrap_or_default())).await?,
                ));
            }
            _ if redeploy => return Err(Fault::Invalid("a redeploy changes no keys".into()).into()),
            count => {
                check_count(count, "a key, such as web.memory=512MB")?;
                Change::Keys { set, unset }
            }
        };
        Ok(Response::new(self.edit_app(&key, &change, options.unwrap_or_default()).await?.reply))
    }

    async fn add_domain(
        &self,
        request: Request<v1::DomainRequest>,
    ) -> Result<Response<v1::EditReply>, Status> {
        Ok(Response::new(self.add_domains(request.into_inner()).await?))
    }

    async fn remove_domain(
        &self,
        request: Request<v1::DomainRequest>,
    ) -> Result<Response<v1::EditReply>, Status> {
        Ok(Response::new(self.remove_domains(request.into_inner()).await?))
    }

    async fn list_domains(
        &self,
        request: Request<v1::ListDomainsRequest>,
    ) -> Result<Response<v1::ListDomainsReply>, Status> {
        Ok(Response::new(self.domains(request.into_inner()).await?))
    }

    async fn rename(
        &self,
        request: Request<v1::RenameAppRequest>,
    ) -> Result<Response<v1::ChangeReply>, Status> {
        let v1::RenameAppRequest { tenant, app, name } = request.into_inner();
        let (old, new) = (app_key(&tenant, &app)?, app_key(&tenant, &name)?);
        Ok(Response::new(Box::pin(self.rename_app(&old, &new)).await?))
    }

    async fn set_secret(
        &self,
        request: Request<v1::SetAppSecretRequest>,
    ) -> Result<Response<v1::SetAppSecretReply>, Status> {
        Ok(Response::new(Box::pin(self.set_app_secret(request.into_inner())).await?))
    }
}

/// Authorizes the app that a request names.
fn app_key(tenant_name: &str, app: &str) -> Result<AppKey, Fault> {
    let key = AppKey { tenant: tenant(tenant_name)?, app: target::app_name(app)? };
    auth::check_app(&key)?;
    Ok(key)
}

fn base_release(state: &ClusterState, key: &AppKey) -> Result<Arc<Release>, Fault> {
    let app = target::app(state, &key.tenant, &key.app)?;
    state.check_not_database(key)?;
    deploy::check_not_leaving(state, key)?;
    let release = state.base_release(app).cloned();
    release.ok_or_else(|| Fault::Conflict(format!("app {key} has no release: deploy it first")))
}

fn check_count(count: usize, expected: &str) -> Result<(), Fault> {
    match count {
        0 => Err(Fault::Invalid(format!("specify {expected}"))),
        1..=CHANGES_MAX => Ok(()),
        _ => Err(Fault::Invalid(format!(
            "{count} changes are too many for one request: the limit is {CHANGES_MAX}"
        ))),
    }
}
