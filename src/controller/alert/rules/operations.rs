//! The rule for operations that can neither finish nor be undone.

use super::{Inputs, OPERATION_BLOCKED, Observation};
use crate::alert::records::Alert;

pub(super) fn evaluate(inputs: &Inputs<'_>, found: &mut Vec<Observation>) {
    for operation in inputs.state.active_operations().filter(|operation| operation.blocked.is_some()) {
        let apps = operation.apps();
        let alert =
            Alert::new(OPERATION_BLOCKED, apps.first(), operation.plan.subject(), &operation.to_string());
        found.push(alert.critical(true).into());
    }
}
