//! Questions before a command deletes or abandons data. A script is never asked: a command that exists to remove or
//! restore goes ahead, and one that would leave a volume behind as a side effect is refused.

use super::commands::deployments::deploy_plan::prompt_yes_no;
use super::failure::Failure;
use super::output::{Out, Tone, plain, say};
use std::io::{self, IsTerminal};

/// Whether a person can be asked.
pub fn is_interactive(out: &Out) -> bool {
    !out.is_json() && io::stdin().is_terminal() && io::stderr().is_terminal()
}

/// Asks a yes-or-no question whose default is no.
///
/// # Errors
/// The answer is no.
pub fn require(prompt: &str) -> anyhow::Result<()> {
    match prompt_yes_no(&format!("{} [y/N] ", plain(prompt)))? {
        true => Ok(()),
        false => Err(Failure::new("nothing was changed").into()),
    }
}

/// The refusal of a deploy that nobody could be asked about. `advice` says how to consent, if not with `--yes`.
pub fn refuse_to_leave(volumes: &[String], advice: Option<&str>) -> Failure {
    let volumes = plain(&volumes.join(", "));
    Failure::new(format!("not deployed: this leaves the data of volume {volumes} behind")).hint(format!(
        "nothing was changed; mount the volume under its present name.\nto deploy without its data, {}",
        advice.unwrap_or("add --yes")
    ))
}

/// As [`refuse_to_leave`], for a deploy that gives an app another environment.
pub fn refuse_to_replace(plan: &nodectl_proto::v1::PlanReply, advice: Option<&str>) -> Failure {
    let replacement = plain(&plan.environment_replacement);
    Failure::new(format!("not deployed: this replaces {replacement} in app {}", plan.app)).hint(format!(
        "nothing was changed; select the app's environment with --environment, or give the other one an app of \
         its own.\nto replace it, {}",
        advice.unwrap_or("add --yes")
    ))
}

/// Prints warnings to standard error, also when the output is JSON.
pub fn warn(warnings: &[String]) {
    for warning in warnings {
        let text = warning.strip_prefix("warning: ").unwrap_or(warning);
        say(Tone::Warn, &format!("warning: {}", plain(text)));
    }
}
