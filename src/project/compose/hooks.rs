//! Converts a service's `pre_stop` hooks into the one command that a process has.

use super::Outcome::{self, Changed, Kept, Unsupported};
use super::values::words;
use super::yaml::{is_true, items};
use serde_json::Value;

/// Sets `stop.pre_stop` of `process`.
pub(super) fn pre_stop(hooks: &Value, process: &mut Value) -> Result<Outcome, String> {
    let hook = match items(hooks) {
        [] => return Ok(Kept),
        [hook] => hook,
        _ => return Ok(Unsupported("none of the hooks runs; combine them into one with sh -c".into())),
    };
    let has_options = ["user", "working_dir", "environment"].iter().any(|key| !hook[*key].is_null());
    if has_options || is_true(&hook["privileged"]) {
        let advice = "the hook does not run; remove its user, working_dir, environment and privileged";
        return Ok(Unsupported(advice.into()));
    }

    let (command, operator) = words(&hook["command"])?;
    if command.is_empty() {
        return Err("its hook has no command".into());
    }
    process["stop"]["pre_stop"] = command.into();

    let ends =
        |operator| Changed(format!("it ends at {operator}, as in Compose, which runs no shell; use sh -c"));
    Ok(operator.map_or(Kept, ends))
}
