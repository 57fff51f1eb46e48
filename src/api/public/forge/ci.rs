//! Checks the options with which a connection waits for its CI.

use crate::Fault;
use nodectl_forge::access::Access;
use nodectl_forge::client::{CHECK_NAME_CHARS_MAX, Kind, OWN_PREFIX};
use nodectl_model::ClusterState;
use nodectl_project::label::some_of;

/// They are stored in the connection's record.
const REQUIRED_CHECKS_MAX: usize = 20;

/// The names of `--wait-for-check`, each once.
pub(super) fn required_checks(given: &[String]) -> Result<Vec<String>, Fault> {
    let mut names: Vec<String> = given.iter().map(|name| name.trim().to_owned()).collect();
    names.sort();
    names.dedup();
    if names.len() > REQUIRED_CHECKS_MAX {
        return Err(Fault::Invalid(format!(
            "--wait-for-check takes at most {REQUIRED_CHECKS_MAX} names; --wait-for-ci waits for all checks"
        )));
    }

    for name in &names {
        if name.is_empty() || name.chars().count() > CHECK_NAME_CHARS_MAX || name.contains(char::is_control) {
            return Err(Fault::Invalid(format!(
                "--wait-for-check needs a name of 1 to {CHECK_NAME_CHARS_MAX} characters, on one line"
            )));
        }
        if name.starts_with(OWN_PREFIX) {
            return Err(Fault::Invalid(format!("{name} is the status of a deploy: name a check of your CI")));
        }
    }
    Ok(names)
}

/// Refuses a connection that cannot wait for its CI, and warns of one that may wait for ever.
pub(super) async fn check_support(
    state: &ClusterState,
    access: &Access,
    notes: &mut Vec<String>,
) -> Result<(), Fault> {
    let connection = &access.connection;
    if !connection.waits_for_ci {
        return Ok(());
    }
    let is_github = connection.api.as_ref().is_some_and(|api| api.kind == Kind::GitHub);
    if is_github && access.credentials.token.is_empty() {
        return Err(Fault::Invalid(
            "waiting for CI needs a token, because GitHub allows few requests without one: add --token-stdin"
                .into(),
        ));
    }

    // The forge may not have the deploy key yet. The leader reports any failure that lasts.
    let Ok(Some(head)) = access.source(state, "")?.head_of(&connection.branch).await else { return Ok(()) };
    let Ok(Some(client)) = access.client(state).await else { return Ok(()) };
    let checks = match client.checks(&head, &connection.branch).await {
        Ok(checks) => checks,
        Err(error) if error.may_pass() => return Ok(()),
        Err(error) => {
            return Err(Fault::Invalid(format!("could not read the checks of commit {head:.12}: {error}")));
        }
    };

    if checks.lacks_check_runs {
        notes.push(
            "warning: the token reads only Actions and commit statuses, so the checks of other services are not seen; \
             to wait for those too, use a token that reads Checks"
                .to_owned(),
        );
    }

    let mut reported: Vec<String> = checks.all.into_iter().map(|check| check.name).collect();
    reported.dedup();
    let mut missing = connection.required_checks.clone();
    missing.retain(|name| !reported.contains(name));
    if reported.is_empty() {
        notes.push(format!(
            "warning: commit {head:.12} has no checks, and is not deployed until CI reports on it"
        ));
    } else if !missing.is_empty() {
        notes.push(format!(
            "warning: commit {head:.12} has no check named {}; its checks are {}",
            some_of(&missing),
            some_of(&reported)
        ));
    }
    Ok(())
}
