//! Records and serves the audit log.
//!
//! ```text
//!   call ─► recorder ─► subject (the fields that `(audit)` names in proto/)
//!              ├─ change ─► store::audit ─► the call's own command ────┐
//!              ├─ other outcome ───────► writer ─► Action::Audit ─► model::audit ─► Audit/List
//!              └─ refusal ─► refusals ─────┘
//! ```

mod custom;
mod entry;
mod origin;
mod other_subjects;
mod recorder;
mod refusals;
#[cfg(test)]
mod released_tests;
mod subject;
mod template;
#[cfg(test)]
mod tests;
mod verify;
mod writer;

pub(crate) use recorder::{Recorder, peek};

use crate::auth;
use crate::{Api, Fault};
use nodectl_model::ClusterState;
use nodectl_model::audit::{AuditQuery, Position};
use nodectl_model::ids::TenantName;
use nodectl_model::time::Timestamp;
use nodectl_proto::raw::TENANT_KEY;
use nodectl_proto::v1;
use tonic::{Request, Response, Status};

const PAGE_DEFAULT: usize = 100;
/// An entry has about 1 KiB at most, so a page fits in a message.
const PAGE_MAX: usize = 1000;

#[nodectl_macros::async_impl]
impl v1::audit_server::Audit for Api {
    async fn list(
        &self,
        request: Request<v1::ListAuditRequest>,
    ) -> Result<Response<v1::ListAuditReply>, Status> {
        let has_tenant_metadata = request.metadata().contains_key(TENANT_KEY);
        let request = request.into_inner();
        let tenant = addressed_log(&request.tenant, request.all_tenants, has_tenant_metadata)?;
        let state = self.view(request.stale).await?.state;

        let log = whole_log(&state, tenant);
        let query = AuditQuery {
            tenant: log.tenant,
            since: log.since.max(Timestamp::from_unix_ms(request.since_ms.unwrap_or(0))),
            before: parse_page_token(&request.page_token)?,
            user: request.user,
            app: request.app,
            only_refusals: request.refused,
        };

        let limit = if request.limit == 0 { PAGE_DEFAULT } else { PAGE_MAX.min(request.limit as usize) };
        let mut found = state.audit.find(&query, limit + 1);
        let has_more = found.len() > limit;
        found.truncate(limit);

        let last = found.last().filter(|_| has_more);
        Ok(Response::new(v1::ListAuditReply {
            next_page_token: last
                .map(|entry| format!("{}-{}", entry.at.unix_ms, entry.id))
                .unwrap_or_default(),
            entries: found.into_iter().map(v1::AuditEntry::from).collect(),
        }))
    }
}

/// The tenant whose log a request addresses. `None` is the whole cluster.
fn addressed_log(
    tenant: &str,
    all_tenants: bool,
    has_tenant_metadata: bool,
) -> Result<Option<TenantName>, Fault> {
    if all_tenants && !auth::is_administrator() {
        return Err(Fault::Denied("only an administrator may read the log of all tenants".into()));
    }

    let names_tenant = has_tenant_metadata || !tenant.is_empty();
    let is_whole_cluster = auth::is_administrator() && (all_tenants || !names_tenant);
    if is_whole_cluster { Ok(None) } else { crate::tenant(tenant).map(Some) }
}

fn whole_log(state: &ClusterState, tenant: Option<TenantName>) -> AuditQuery {
    // Older entries are those of a removed tenant with the same name.
    let since = tenant.as_ref().and_then(|tenant| state.tenant_created_at(tenant)).unwrap_or_default();
    AuditQuery { tenant, since, ..AuditQuery::default() }
}

fn parse_page_token(token: &str) -> Result<Option<Position>, Fault> {
    if token.is_empty() {
        return Ok(None);
    }
    let numbers = token.split_once('-').and_then(|(at, id)| at.parse().ok().zip(id.parse().ok()));
    let (at_ms, id) = numbers.ok_or_else(|| {
        Fault::Invalid("invalid page token: pass the `next_page_token` of the previous reply".into())
    })?;
    Ok(Some((Timestamp::from_unix_ms(at_ms), id)))
}
