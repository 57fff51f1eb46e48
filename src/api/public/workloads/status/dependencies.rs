//! Names the apps, databases and outside services that an app calls, and that are down. Pure.

use crate::auth;
use nodectl_controller::history::reliance;
use nodectl_model::ClusterState;
use nodectl_model::app::App;
use nodectl_model::database::roles::{Phase, Roles};
use nodectl_model::finding::{Finding, Level, Means};
use nodectl_model::ids::AppKey;
use nodectl_model::project::main_process;
use nodectl_scheduler::explain;

/// Covers only the direct dependencies that the caller may see. `why` of one of them names the next.
pub(super) fn check(state: &ClusterState, app: &App) -> Vec<Finding> {
    if app.stopped || app.removing {
        return Vec::new();
    }

    let callees = reliance::current_callees(state, app);
    let visible = callees.iter().filter(|callee| **callee != app.key && auth::sees_app(callee));
    visible.filter_map(|callee| outage(state, &app.key, callee)).collect()
}

fn outage(state: &ClusterState, caller: &AppKey, key: &AppKey) -> Option<Finding> {
    let (name, program) = if key.tenant == caller.tenant {
        (key.app.to_string(), "nodectl".to_owned())
    } else {
        (format!("{}/{}", key.tenant, key.app), format!("nodectl --tenant {}", key.tenant))
    };
    let noun = if state.database(key).is_some() { "database" } else { "dependency" };

    let (level, condition, command) = match state.app(key) {
        // It may be stopped on purpose.
        Some(app) if app.stopped && !app.removing => (Level::Warning, "stopped", format!("why {}", key.app)),
        Some(app) if is_down(state, app) => (Level::Problem, "down", format!("why {}", key.app)),
        None if is_outside_service_down(state, key) => {
            (Level::Problem, "down", "ingress outside ls".to_owned())
        }
        _ => return None,
    };
    let finding = Finding::new(level, &name, format!("its {noun} {name} is {condition}"));
    Some(finding.with_remedy("see the cause", Means::Command(format!("{program} {command}"))))
}

/// An app that sleeps, or that has yet to finish its first deploy, is not down.
fn is_down(state: &ClusterState, app: &App) -> bool {
    let Some(release) = app.serving.and_then(|number| state.release(&app.key, number)) else { return false };
    let Some(process) = main_process(&release.spec) else { return false };
    if app.removing || explain::wanted(state, app, process) == 0 {
        return false;
    }

    let mut instances = state.instances_of(&app.key).filter(|instance| instance.process == *process);
    !instances.any(|instance| state.counts_as_ready(instance) || instance.observed.has_completed())
        || state.database_with_roles(&app.key).is_some_and(|database| has_outage(&database.roles))
}

/// Connections only wait while a database is created, and during a switchover.
fn has_outage(roles: &Roles) -> bool {
    let is_planned =
        roles.system_id.is_none() || roles.phase == Phase::SteppingDown || roles.successor.is_some();
    roles.is_down() && (roles.blocked.is_some() || !is_planned)
}

fn is_outside_service_down(state: &ClusterState, key: &AppKey) -> bool {
    let servers = state.outside_status(key).servers;
    state.is_declared_service(key)
        && !servers.is_empty()
        && servers.iter().all(|server| server.error.is_some())
}
