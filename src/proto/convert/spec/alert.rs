//! Protobuf conversions for [`AlertSpec`].

use crate::convert::{Error, millis};
use crate::v1;
use nodectl_model::app::alert::AlertSpec;
use std::time::Duration;

impl From<&AlertSpec> for v1::AlertSpec {
    fn from(spec: &AlertSpec) -> Self {
        Self {
            team: spec.team.clone(),
            runbook: spec.runbook.clone(),
            error_basis_points: spec.error_basis_points,
            after_ms: spec.after.map(millis),
            disabled: spec.disabled.iter().cloned().collect(),
        }
    }
}

impl TryFrom<v1::AlertSpec> for AlertSpec {
    type Error = Error;
    fn try_from(spec: v1::AlertSpec) -> Result<Self, Error> {
        Ok(Self {
            team: spec.team,
            runbook: spec.runbook,
            error_basis_points: spec.error_basis_points,
            after: spec.after_ms.map(Duration::from_millis),
            disabled: spec.disabled.into_iter().collect(),
        })
    }
}
