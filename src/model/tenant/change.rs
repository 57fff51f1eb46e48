//! Commands that change tenants and their members.

use crate::model::ClusterState;
use crate::model::apply::Effects;
use crate::model::command::{Rejection, Reply};

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TenantChange {}

impl ClusterState {
    pub(in crate::model) fn change_tenant(
        &mut self,
        _fx: &mut Effects<'_>,
        change: &TenantChange,
    ) -> Result<Reply, Rejection> {
        match *change {}
    }
}
