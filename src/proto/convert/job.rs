//! Protobuf conversions for [`JobSpec`].

use super::Error;
use crate::model::app::job::JobSpec;
use crate::proto::v1;

impl From<&JobSpec> for v1::JobSpec {
    fn from(_spec: &JobSpec) -> Self {
        Self {}
    }
}

impl TryFrom<v1::JobSpec> for JobSpec {
    type Error = Error;
    fn try_from(_spec: v1::JobSpec) -> Result<Self, Error> {
        Ok(Self {})
    }
}
