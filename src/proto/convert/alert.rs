//! Protobuf conversions for [`AlertSpec`].

use super::Error;
use crate::model::app::alert::AlertSpec;
use crate::proto::v1;

impl From<&AlertSpec> for v1::AlertSpec {
    fn from(_spec: &AlertSpec) -> Self {
        Self {}
    }
}

impl TryFrom<v1::AlertSpec> for AlertSpec {
    type Error = Error;
    fn try_from(_spec: v1::AlertSpec) -> Result<Self, Error> {
        Ok(Self {})
    }
}
