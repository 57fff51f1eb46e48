//! Records and serves the audit log.

mod recorder;

pub(in crate::api) use recorder::Recorder;

use crate::api::Api;
use crate::api::auth::Rules;
use crate::proto::v1;

pub(in crate::api) const RULES: Rules = &[];

#[tonic::async_trait]
impl v1::audit_server::Audit for Api {}
