//! Turns an app's maintenance mode on and off, and describes it for `status` and `why`.

use super::{Planned, describe_networks, parse_networks};
use crate::Fault;
use crate::public::scope::Scope;
use crate::public::workloads::rollout::deploy::check_not_leaving;
use nodectl_model::ClusterState;
use nodectl_model::app::App;
use nodectl_model::cluster::records::MAINTENANCE;
use nodectl_model::cluster::settings::SettingWrite;
use nodectl_model::ids::AppKey;
use nodectl_model::ingress::controls::{AppMaintenance, maintenance_key};
use nodectl_proto::v1;
use std::collections::BTreeSet;

/// Every node holds the message and the networks, and a request is compared with each network.
const MESSAGE_BYTES_MAX: usize = 4096;
const ALLOWED_MAX: usize = 100;

pub(super) fn plan(
    state: &ClusterState,
    request: &v1::SetMaintenanceRequest,
    by: &str,
    now_ms: u64,
) -> Result<Planned, Fault> {
    let app = &Scope::of(&request.tenant)?.app(state, &request.app)?.key;
    state.check_not_database(app)?;
    check_not_leaving(state, app)?;
    check_options(request)?;

    let present = state.maintenance_of(app);
    if !request.on {
        let serving = state.app(app).map(|app| describe_routes(state, app));
        return Ok(Planned {
            writes: Vec::from_iter(present.map(|_| SettingWrite::remove(maintenance_key(app)))),
            summary: format!("maintenance mode of {app} is off"),
            warnings: Vec::from_iter(serving.flatten()),
        });
    }

    let wanted = AppMaintenance {
        message: request.message.trim().to_owned(),
        allow: parse_networks(&request.allow)?,
        ..present.clone().unwrap_or_else(|| AppMaintenance {
            since_ms: now_ms,
            by: by.to_owned(),
            ..AppMaintenance::default()
        })
    };
    let mut dropped = present.as_ref().map(|present| present.allow.clone()).unwrap_or_default();
    dropped.retain(|old| !wanted.allow.iter().any(|new| new.covers(old)));
    let warning = (!dropped.is_empty()).then(|| {
        format!("this replaces the allowed addresses, so {} gets 503 too", describe_networks(&dropped))
    });

    let write = (present.as_ref() != Some(&wanted)).then(|| MAINTENANCE.set(maintenance_key(app), &wanted));
    Ok(Planned {
        writes: Vec::from_iter(write),
        summary: format!("maintenance mode of {app} is on: {}", describe_effect(&wanted)),
        warnings: Vec::from_iter(warning),
    })
}

fn check_options(request: &v1::SetMaintenanceRequest) -> Result<(), Fault> {
    let has_options = !request.message.is_empty() || !request.allow.is_empty();
    let problem = if has_options && !request.on {
        "a message and allowed addresses apply only while maintenance mode is on".to_owned()
    } else if request.message.len() > MESSAGE_BYTES_MAX {
        format!("the message is too long: the limit is {MESSAGE_BYTES_MAX} bytes")
    } else if request.allow.len() > ALLOWED_MAX {
        format!("too many allowed addresses: name up to {ALLOWED_MAX} networks")
    } else {
        return Ok(());
    };
    Err(Fault::Invalid(problem))
}

/// One sentence for the app's maintenance mode, and one for that of its routes.
pub(crate) fn describe(state: &ClusterState, app: &App) -> Vec<String> {
    let key = &app.key;
    let own = state.maintenance_of(key).map(|maintenance| {
        format!(
            "maintenance mode was turned on by {}: {}; end it with `nodectl app maintenance off -a {key}`",
            maintenance.by,
            describe_effect(&maintenance)
        )
    });
    own.into_iter().chain(describe_routes(state, app)).collect()
}

/// Describes the change of an app's maintenance mode, for a dry run.
pub(super) fn effect(before: &ClusterState, after: &ClusterState, app: &AppKey) -> Option<String> {
    let new = after.maintenance_of(app);
    (before.maintenance_of(app) != new).then(|| match &new {
        Some(maintenance) => format!("Turns on maintenance mode of {app}: {}.", describe_effect(maintenance)),
        None => format!("Ends maintenance mode of {app}."),
    })
}

fn describe_effect(maintenance: &AppMaintenance) -> String {
    match maintenance.allow.as_slice() {
        [] => "visitors get 503".to_owned(),
        allowed => format!("visitors get 503, except {}", describe_networks(allowed)),
    }
}

fn describe_routes(state: &ClusterState, app: &App) -> Option<String> {
    let release = state.release(&app.key, app.serving.or(app.target)?)?;
    let closed = release.spec.routes.iter().filter(|route| route.options.maintenance.is_some());
    let names: BTreeSet<String> = closed
        .map(|route| format!("{}{}", route.host.as_deref().unwrap_or("*"), route.path.trim_end_matches('/')))
        .collect();

    (!names.is_empty()).then(|| {
        format!(
            "visitors of {} get 503, because the route has `maintenance`: remove that key from the manifest, or \
             with `nodectl app unset`",
            Vec::from_iter(names).join(", ")
        )
    })
}
