//! Manages network policy and egress groups.

use crate::api::Api;
use crate::api::auth::Rules;
use crate::proto::v1;

pub(in crate::api) const RULES: Rules = &[];

#[tonic::async_trait]
impl v1::network_server::Network for Api {}
