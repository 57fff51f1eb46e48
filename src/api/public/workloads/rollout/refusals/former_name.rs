//! Refuses a deploy that would create a second app under the former name of a renamed one.

use crate::Fault;
use crate::public::workloads::rollout::deploy::Prepared;

/// The new app would start without the renamed one's data, so the consent is that for leaving volumes behind.
pub(crate) fn check(prepared: &Prepared, has_consent: bool) -> Result<(), Fault> {
    let former = &prepared.app;
    let Some(renamed) = prepared.state.renamed_from(former).filter(|_| !has_consent) else { return Ok(()) };
    Err(Fault::Conflict(format!(
        "app {former} was renamed to {renamed}: write app = \"{renamed}\" in its manifest, and in the URL of its git \
         remote. To create a second app named {former}, add --yes, or -o yes to a push"
    )))
}
