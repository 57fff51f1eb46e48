//! Protobuf conversions for [`UptestSpec`].

use super::Error;
use crate::model::app::uptest::UptestSpec;
use crate::proto::v1;

impl From<&UptestSpec> for v1::UptestSpec {
    fn from(_spec: &UptestSpec) -> Self {
        Self {}
    }
}

impl TryFrom<v1::UptestSpec> for UptestSpec {
    type Error = Error;
    fn try_from(_spec: v1::UptestSpec) -> Result<Self, Error> {
        Ok(Self {})
    }
}
