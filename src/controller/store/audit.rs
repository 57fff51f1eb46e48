//! Puts a call's audit entry into the command that the call proposes, so that a change and its
//! entry are one log entry.

use super::changed_variables::with_variables;
use nodectl_model::ClusterState;
use nodectl_model::audit::{AuditBatch, AuditEntry};
use nodectl_model::command::{Action, Command};
use nodectl_model::tenant::change::TenantChange;
use std::sync::{Arc, OnceLock};

tokio::task_local! {
    static PENDING: Arc<Pending>;
}

struct Pending {
    entry: AuditEntry,
    stored: OnceLock<AuditEntry>,
}

/// Runs `handler`, and also returns `entry` as one of its commands has stored it, if any did. Commands
/// of the tasks that it spawns do not.
pub async fn offer<F: Future>(entry: AuditEntry, handler: F) -> (F::Output, Option<AuditEntry>) {
    let pending = Arc::new(Pending { entry, stored: OnceLock::new() });
    let output = PENDING.scope(pending.clone(), handler).await;
    let stored = Arc::try_unwrap(pending)
        .map_or_else(|shared| shared.stored.get().cloned(), |own| own.stored.into_inner());
    (output, stored)
}

/// Calls `propose` with `command`, which carries the current call's entry and request id until they are stored.
/// `state` is the one that the command is meant for.
pub async fn with_entry<T, E, F>(
    state: &ClusterState,
    command: Command,
    propose: impl FnOnce(Command) -> F,
) -> Result<T, E>
where
    F: Future<Output = Result<T, E>>,
{
    let pending = PENDING.try_with(Arc::clone).ok().filter(|pending| {
        pending.stored.get().is_none() && !is_preparation(&pending.entry.method, &command.action)
    });
    let entry = pending.as_ref().map(|pending| {
        let entry = with_target(pending.entry.clone(), state, &command.action);
        with_variables(entry, state, &command.action)
    });
    let audit = entry.clone().map(|entry| AuditBatch { entries: vec![entry] });

    let reply = super::request::with_key(Command { audit, ..command }, propose).await?;
    if let Some((pending, entry)) = pending.zip(entry) {
        pending.stored.get_or_init(|| entry);
    }
    Ok(reply)
}

/// Adds a target that the request does not name, because the handler has created or resolved it.
fn with_target(mut entry: AuditEntry, state: &ClusterState, action: &Action) -> AuditEntry {
    match action {
        Action::CreateToken(token) => entry.target.clone_from(&token.id),
        Action::Login { operator, token, name, .. } => {
            entry.target = format!("login {:08x}", operator >> 96);
            // A CI job gets its name from its ID token.
            if state.tokens.get(token).is_some_and(|token| token.trust.is_some()) {
                entry.user.clone_from(name);
            }
        }
        Action::ChangeTenant(TenantChange::Join { user: id, .. }) => {
            entry.target = format!("login {:08x}", id >> 96);
        }
        Action::Record { notices, .. } if entry.method.starts_with("Alerts/") => {
            let Some(notice) = notices.first().filter(|notice| !notice.target.is_empty()) else {
                return entry;
            };
            entry.target.clone_from(&notice.target);
            if let Some(key) = &notice.app {
                (entry.tenant, entry.app) = (Some(key.tenant.clone()), key.app.to_string());
            }
        }
        Action::ChangeSettings(changes) if entry.method == "Ingress/AddCertificate" => {
            let name = changes.first().and_then(|change| change.key.rsplit('/').next());
            entry.target = name.map_or(entry.target, str::to_owned);
        }
        _ => {}
    }

    entry
}

/// With one of these, the entry would report a change that a crash could still prevent.
fn is_preparation(method: &str, action: &Action) -> bool {
    match action {
        Action::Deploy { .. } | Action::ChangeDatabase { .. } => false,
        Action::Transaction { steps, .. } => steps.iter().all(|step| is_preparation(method, step)),
        Action::AddDataKey { .. } => method != "Secrets/RotateKey",
        _ => matches!(
            method,
            "Apps/Deploy"
                | "Databases/Create"
                | "Databases/Update"
                | "DatabaseArchives/Restore"
                | "DatabaseArchives/Fork"
        ),
    }
}
