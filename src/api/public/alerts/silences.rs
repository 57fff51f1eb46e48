//! Adds and ends silences, and resolves their targets.

use super::is_visible;
use crate::public::scope::Scope;
use crate::public::workloads::target;
use crate::{Api, Fault};
use nodectl_base::clock;
use nodectl_controller::alert::records::{Alert, RECEIVERS, Records, SILENCE, SILENCES, Silence};
use nodectl_controller::alert::rule_names;
use nodectl_model::ClusterState;
use nodectl_model::app::alert::{APP_RULES, AUTHENTICATOR_MISSING, AUTOSCALE_FAILING, WORKER_ERRORS};
use nodectl_model::cluster::condition::Kind;
use nodectl_model::cluster::services::LOG_SINKS;
use nodectl_model::cluster::settings::SettingChange;
use nodectl_model::command::Action;
use nodectl_model::ids::{AppKey, AppName, TenantName};
use nodectl_model::ingress::certificates::{acme_key, manual_key};
use nodectl_model::syntax::quantity::Span;
use nodectl_model::syntax::suggest::nearest;
use nodectl_model::tenant::rights::Role;
use nodectl_proto::v1;
use std::time::Duration;

const DEFAULT_MS: u64 = 3_600_000;
/// A rule that is never wanted belongs in the manifest's `disable`.
const DURATION_MAX_MS: u64 = 90 * 24 * 3_600_000;
const SILENCES_MAX: usize = 1000;
/// Keeps one tenant from using up the limit of the cluster.
const TENANT_SILENCES_MAX: usize = 100;
const REASON_BYTES_MAX: usize = 500;
/// The length of the ids that `alert ls` shows.
const ID_PREFIX_MIN: usize = 8;

impl Api {
    pub(super) async fn add_silence(
        &self,
        request: v1::SilenceAlertsRequest,
    ) -> Result<v1::AlertSilence, Fault> {
        let scope = Scope::of(&request.tenant)?;
        let duration_ms = if request.duration_ms == 0 { DEFAULT_MS } else { request.duration_ms };
        if duration_ms > DURATION_MAX_MS {
            return Err(Fault::Invalid("a silence lasts at most 90d".into()));
        }
        if request.reason.len() > REASON_BYTES_MAX || request.reason.contains(char::is_control) {
            return Err(Fault::Invalid(format!(
                "the reason must be one line of at most {REASON_BYTES_MAX} bytes"
            )));
        }

        let state = self.view(false).await?.state;
        let records = Records::of(&state);
        if records.silences.len() >= SILENCES_MAX {
            return Err(Fault::Invalid(format!("the limit is {SILENCES_MAX} silences: end one first")));
        }

        let of_tenant = records.silences.values().filter(|silence| tenant_of(silence) == Some(&scope.tenant));
        if !scope.is_cluster() && of_tenant.count() >= TENANT_SILENCES_MAX {
            return Err(Fault::Invalid(format!(
                "the limit is {TENANT_SILENCES_MAX} silences for a tenant: end one first"
            )));
        }

        let created_ms = self.store.now().unix_ms;
        let silence = Silence {
            created_ms,
            ends_ms: created_ms + duration_ms,
            created_by: self.by(),
            reason: request.reason.clone(),
            ..matcher(&state, &records, &scope, &request)?
        };
        if !is_permitted(&scope, &silence, Role::Deployer) {
            return Err(Fault::Denied("your access is limited to one app: name it in the silence".into()));
        }

        let id = hex::encode(clock::random_bytes::<4>());
        let description = format!(
            "was set by {} and lasts {}",
            silence.created_by,
            Span(Duration::from_millis(duration_ms))
        );
        let changes = vec![SILENCE.set(format!("{SILENCES}{id}"), &silence).if_version(0)];
        let action = Action::Record { changes, notices: vec![silence.notice(&id, &description)] };
        self.store.propose(&silence.created_by, action).await?;

        Ok(to_wire(&records, &scope, &id, &silence))
    }

    pub(super) async fn end_silence(&self, id: &str) -> Result<v1::AlertSilence, Fault> {
        let records = Records::of(&self.view(false).await?.state);
        let scope = Scope::of("")?;
        let silence =
            records.silences.get(id).filter(|silence| is_permitted(&scope, silence, Role::Deployer));
        let silence = silence
            .ok_or_else(|| Fault::NotFound(format!("there is no silence {id}: see `nodectl alert ls`")))?;
        let by = self.by();
        let notices = vec![silence.notice(id, &format!("was ended by {by}"))];
        let changes = vec![SettingChange::remove(format!("{SILENCES}{id}"))];
        self.store.propose(&by, Action::Record { changes, notices }).await?;
        Ok(to_wire(&records, &scope, id, silence))
    }
}

/// Whether the caller has `role` for everything that the silence matches.
pub(super) fn is_permitted(scope: &Scope, silence: &Silence, role: Role) -> bool {
    match &silence.app {
        Some(app) => scope.allows(app, role),
        None => {
            scope.is_cluster() || (tenant_of(silence) == Some(&scope.tenant) && scope.allows_tenant(role))
        }
    }
}

fn tenant_of(silence: &Silence) -> Option<&TenantName> {
    silence.app.as_ref().map(|key| &key.tenant).or(silence.tenant.as_ref())
}

pub(super) fn to_wire(records: &Records, scope: &Scope, id: &str, silence: &Silence) -> v1::AlertSilence {
    let matches = records.alerts.values().filter(|alert| alert.is_firing() && silence.matches(alert));
    // An empty app would read as a silence for the whole cluster.
    let all_apps = silence.tenant.as_ref().filter(|_| scope.is_cluster()).map(|tenant| format!("{tenant}/*"));
    let subject = match tenant_of(silence).filter(|tenant| **tenant != scope.tenant) {
        Some(tenant) if !silence.subject.is_empty() => format!("{tenant}/{}", silence.subject),
        _ => silence.subject.clone(),
    };
    v1::AlertSilence {
        id: id.to_owned(),
        app: silence.app.as_ref().map(|key| scope.name(key)).or(all_apps).unwrap_or_default(),
        rule: silence.rule.clone(),
        subject,
        created_at_ms: silence.created_ms,
        ends_at_ms: silence.ends_ms,
        created_by: silence.created_by.clone(),
        reason: silence.reason.clone(),
        matches: matches.count() as u32,
    }
}

/// Refuses a target that does not exist, since a typo would silence nothing.
fn matcher(
    state: &ClusterState,
    records: &Records,
    scope: &Scope,
    request: &v1::SilenceAlertsRequest,
) -> Result<Silence, Fault> {
    let v1::SilenceAlertsRequest { app, rule, subject, alert_id, all, .. } = request;
    if *all != [app, rule, subject, alert_id].iter().all(|field| field.is_empty()) {
        return Err(Fault::Invalid(
            "name an alert, app, node or --rule to silence, or else use --all".into(),
        ));
    }
    if !rule.is_empty() && !rule_names().any(|name| name == rule.as_str()) {
        let hint = match nearest(rule, rule_names().collect::<Vec<&str>>()) {
            Some(suggestion) => format!("did you mean {suggestion}?"),
            None => format!("use {}", rule_names().collect::<Vec<_>>().join(", ")),
        };
        return Err(Fault::Invalid(format!("there is no rule {rule}: {hint}")));
    }

    let id = if alert_id.is_empty() { subject } else { alert_id };
    let mut alerts = records.alerts.values().filter(|alert| {
        id.len() >= ID_PREFIX_MIN && alert.id.starts_with(id.as_str()) && is_visible(scope, alert)
    });
    match (alerts.next(), alerts.next()) {
        (Some(alert), None) => {
            let Alert { app, rule, subject, .. } = Alert::clone(alert);
            return Ok(Silence { app, rule, subject, ..Silence::default() });
        }
        (Some(_), Some(_)) => {
            return Err(Fault::Invalid(format!("several alerts start with {id}: use the full id")));
        }
        _ if !alert_id.is_empty() => {
            return Err(Fault::NotFound(format!("there is no alert {id}: see `nodectl alert ls`")));
        }
        _ => {}
    }

    let (app, subject) = match (app.as_str(), subject.as_str()) {
        ("", "") => (None, String::new()),
        ("", subject) => resolve(state, scope, subject, rule)?,
        (app, part) => {
            let part = part.rsplit('/').next().filter(|part| !part.is_empty() && *part != app);
            resolve_in_app(state, scope, app, part)?
        }
    };
    let tenant = (app.is_none() && !scope.is_cluster()).then(|| scope.tenant.clone());
    Ok(Silence { tenant, app, rule: rule.clone(), subject, ..Silence::default() })
}

/// Returns the app and the subject that `text` names.
fn resolve(
    state: &ClusterState,
    scope: &Scope,
    text: &str,
    rule: &str,
) -> Result<(Option<AppKey>, String), Fault> {
    if let Some((app, part)) = text.split_once('/') {
        return resolve_in_app(state, scope, app, Some(part));
    }
    if !scope.is_cluster() {
        return resolve_in_app(state, scope, text, None);
    }

    let key = AppName::new(text).ok().map(|app| AppKey { tenant: scope.tenant.clone(), app });
    let app = key.filter(|key| state.app(key).is_some() || state.is_declared_service(key));
    let keys = [manual_key(text), acme_key(text), format!("{RECEIVERS}{text}"), format!("{LOG_SINKS}{text}")];
    let is_of_cluster =
        state.nodes.values().any(|node| node.name.as_str() == text || node.zone.as_str() == text)
            || keys.iter().any(|key| state.setting(key).is_some());

    let is_app_rule = APP_RULES.contains(&rule)
        || rule == AUTHENTICATOR_MISSING
        || rule == AUTOSCALE_FAILING
        || rule == WORKER_ERRORS
        || rule.starts_with("database-")
        || matches!(
            Kind::from_name(rule),
            Some(
                Kind::ImageUnavailable
                    | Kind::VolumeStranded
                    | Kind::VolumeMissing
                    | Kind::OutsideServiceFailing
            )
        );
    match (app, is_of_cluster) {
        (Some(_), true) if rule.is_empty() => Err(Fault::Invalid(format!(
            "{text} names an app and also a node, zone, certificate or receiver: use --app {text}, or add --rule"
        ))),
        (Some(app), _) if is_app_rule || rule.is_empty() => Ok((Some(app), String::new())),
        (_, true) if !is_app_rule => Ok((None, text.to_owned())),
        (None, false) if rule_names().any(|name| name == text) => {
            Err(Fault::Invalid(format!("{text} is a rule: use --rule {text}")))
        }
        (None, false) => Err(Fault::NotFound(format!(
            "there is no alert, app, node, zone, certificate or receiver {text}: see `nodectl alert ls`"
        ))),
        _ => Err(Fault::Invalid(format!("the rule {rule} does not apply to {text}: remove --rule"))),
    }
}

/// `part` is a process or a job.
fn resolve_in_app(
    state: &ClusterState,
    scope: &Scope,
    app: &str,
    part: Option<&str>,
) -> Result<(Option<AppKey>, String), Fault> {
    let Some(part) = part else { return Ok((Some(scope.routed(state, app)?.key), String::new())) };
    let app = scope.app(state, app)?;
    if !state.jobs_of(&app.key).any(|(job, _)| job.name.as_str() == part) {
        target::process(state, app, &target::process_name(part)?)?;
    }
    Ok((Some(app.key.clone()), format!("{}/{part}", app.key)))
}
