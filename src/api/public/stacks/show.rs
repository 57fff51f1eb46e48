//! Stacks and the apps on them, as clients see them.

use crate::auth;
use crate::public::tasks;
use nodectl_model::ClusterState;
use nodectl_model::app::App;
use nodectl_model::ids::TenantName;
use nodectl_model::stack::{Stack, Standing};
use nodectl_model::task::{Kind, Task};
use nodectl_model::tenant::rights::Role;
use nodectl_proto::v1;

pub(super) fn list(state: &ClusterState, tenant: &TenantName, all_tenants: bool) -> v1::ListStacksReply {
    let is_listed = |other: &TenantName| all_tenants || other == tenant;
    let records = state.tasks();
    let mut reply = v1::ListStacksReply::default();
    for found in state.stacks() {
        if found.id.tenant.as_ref().is_none_or(is_listed) {
            reply.stacks.push(stack(state, &records, &found));
        }
    }

    for app in state.apps.values().filter(|app| auth::sees_app(&app.key)) {
        let standings = state.stack_standings(app);
        if is_listed(&app.key.tenant) {
            reply.apps.extend(standings.iter().map(|standing| app_on_stack(state, app, standing)));
        } else if auth::is_administrator() && standings.iter().any(Standing::is_outdated) {
            reply.outdated_elsewhere += 1;
        }
    }

    reply
}

/// `records` are the cluster's tasks, newest first.
pub(super) fn stack(state: &ClusterState, records: &[Task], stack: &Stack) -> v1::StackView {
    let sees_builds = auth::has_role(&stack.id.build_tenant(), None, Role::Viewer);
    let view = v1::StackView {
        name: stack.id.name.clone(),
        tenant: stack.id.tenant.as_ref().map(ToString::to_string).unwrap_or_default(),
        base: stack.base.clone(),
        pending: state.pending_stack_change(stack).unwrap_or_default(),
        last_build: last_build(records, stack).filter(|_| sees_builds).map(|task| tasks::view(state, task)),
        ..Default::default()
    };

    let Some(current) = &stack.current else { return view };
    v1::StackView {
        version: current.number,
        image: current.image.to_string(),
        base_image: current.base_image.to_string(),
        size_bytes: current.size_bytes,
        platform: current.platform.clone(),
        built_at_ms: current.built_at.unix_ms,
        built_by: current.built_by.clone(),
        ..view
    }
}

/// The builds of an earlier stack of the same name do not count.
pub(super) fn last_build<'a>(records: &'a [Task], stack: &Stack) -> Option<&'a Task> {
    let (tenant, owner) = (stack.id.build_tenant(), stack.id.task_owner());
    let newest = records
        .iter()
        .find(|task| task.kind == Kind::Build && task.owner == owner && task.tenant == tenant.as_str());
    newest.filter(|task| task.created_at_ms >= stack.created_at.unix_ms)
}

fn app_on_stack(state: &ClusterState, app: &App, standing: &Standing) -> v1::StackApp {
    v1::StackApp {
        tenant: app.key.tenant.to_string(),
        app: app.key.app.to_string(),
        release: standing.release.0,
        stack: standing.used.name.clone(),
        is_cluster_stack: standing.stack.as_ref().is_some_and(|stack| stack.id.tenant.is_none()),
        version: standing.used.version,
        latest_version: standing.latest().unwrap_or(0),
        is_outdated: standing.is_outdated(),
        obstacle: state.plan_rebuild(app).err().map(|obstacle| obstacle.to_string()).unwrap_or_default(),
    }
}
