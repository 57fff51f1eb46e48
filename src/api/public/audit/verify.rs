//! The `AuditChain` service, which checks this server's copy of the log.

use super::addressed_log;
use crate::{Api, Fault};
use bytes::Bytes;
use nodectl_model::audit::chain::Verification;
use nodectl_proto::raw::TENANT_KEY;
use nodectl_proto::v1;
use tonic::{Request, Response, Status};

/// For each log. A damaged one may have a problem in every entry.
const PROBLEMS_MAX: usize = 20;

#[nodectl_macros::async_impl]
impl v1::audit_chain_server::AuditChain for Api {
    async fn verify(
        &self,
        request: Request<v1::VerifyAuditRequest>,
    ) -> Result<Response<v1::VerifyAuditReply>, Status> {
        let has_tenant_metadata = request.metadata().contains_key(TENANT_KEY);
        let request = request.into_inner();
        let tenant = addressed_log(&request.tenant, request.all_tenants, has_tenant_metadata)?;
        let state = self.view(request.stale).await?.state;

        let query = super::whole_log(&state, tenant);
        let logs = tokio::task::spawn_blocking(move || state.audit.verify(&query)).await;
        let logs =
            logs.map_err(|error| Fault::Internal(format!("could not verify the audit log: {error}")))?;
        Ok(Response::new(v1::VerifyAuditReply { logs: logs.iter().map(to_wire).collect() }))
    }
}

fn to_wire(log: &Verification) -> v1::AuditVerification {
    v1::AuditVerification {
        tenant: log.tenant.as_ref().map(ToString::to_string),
        entries: log.entry_count as u64,
        dropped: log.head.dropped,
        sequence: log.head.sequence,
        hash: Bytes::copy_from_slice(&log.head.hash),
        problems: log.problems.iter().take(PROBLEMS_MAX).map(ToString::to_string).collect(),
    }
}
