//! Protobuf conversions for [`AutoscaleSpec`].

use super::Error;
use crate::model::app::autoscale::AutoscaleSpec;
use crate::proto::v1;

impl From<&AutoscaleSpec> for v1::AutoscaleSpec {
    fn from(_spec: &AutoscaleSpec) -> Self {
        Self {}
    }
}

impl TryFrom<v1::AutoscaleSpec> for AutoscaleSpec {
    type Error = Error;
    fn try_from(_spec: v1::AutoscaleSpec) -> Result<Self, Error> {
        Ok(Self {})
    }
}
