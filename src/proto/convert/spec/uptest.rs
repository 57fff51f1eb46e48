//! Protobuf conversions for uptests.

use crate::convert::{Error, millis};
use crate::v1;
use nodectl_model::app::uptest::{UptestResult, UptestSpec};
use std::time::Duration;

impl From<&UptestSpec> for v1::UptestSpec {
    fn from(spec: &UptestSpec) -> Self {
        Self {
            directory: spec.directory.clone(),
            timeout_ms: millis(spec.timeout),
            interval_ms: millis(spec.interval),
        }
    }
}

impl TryFrom<v1::UptestSpec> for UptestSpec {
    type Error = Error;
    fn try_from(spec: v1::UptestSpec) -> Result<Self, Error> {
        Ok(Self {
            directory: spec.directory,
            timeout: Duration::from_millis(spec.timeout_ms),
            interval: Duration::from_millis(spec.interval_ms),
        })
    }
}

impl From<UptestResult> for v1::UptestResult {
    fn from(result: UptestResult) -> Self {
        Self {
            name: result.name,
            passed: result.failure.is_none(),
            message: result.failure.unwrap_or_default(),
            output: result.output,
            duration_ms: result.duration_ms,
        }
    }
}

impl From<v1::UptestResult> for UptestResult {
    fn from(result: v1::UptestResult) -> Self {
        Self {
            name: result.name,
            failure: (!result.passed).then_some(result.message),
            output: result.output,
            duration_ms: result.duration_ms,
        }
    }
}
