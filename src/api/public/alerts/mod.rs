//! The Alerts service: alerts, silences and receivers.

mod destinations;
mod receivers;
mod silences;

use crate::Api;
use crate::public::scope::Scope;
use nodectl_controller::alert::records::{Alert, Records};
use nodectl_model::ClusterState;
use nodectl_model::cluster::condition::Kind;
use nodectl_model::finding::Finding;
use nodectl_model::ids::AppKey;
use nodectl_model::tenant::rights::Role;
use nodectl_model::time::Timestamp;
use nodectl_proto::v1;
use nodectl_scheduler::explain::Subject;
use std::sync::Arc;
use tonic::{Request, Response, Status};

/// Keeps the reply within the limit for a message.
const LISTED_MAX: usize = 500;

#[nodectl_macros::async_impl]
impl v1::alerts_server::Alerts for Api {
    async fn list(&self, request: Request<v1::ListAlertsRequest>) -> Result<Response<v1::AlertList>, Status> {
        let request = request.into_inner();
        let scope = Scope::of(&request.tenant)?;
        let state = self.view(request.stale).await?.state;
        let app = match request.app.as_str() {
            "" => None,
            name => Some(scope.routed(&state, name)?.key),
        };

        let mut records = Records::of(&state);
        if let Some(created) = state.tenant_created_at(&scope.tenant) {
            // Older alerts belong to a removed tenant of the same name.
            records.alerts.retain(|_, alert| alert.is_firing() || alert.started_ms >= created.unix_ms);
        }

        Ok(Response::new(list(&records, &scope, app.as_ref(), request.all, self.store.now())))
    }

    async fn silence(
        &self,
        request: Request<v1::SilenceAlertsRequest>,
    ) -> Result<Response<v1::AlertSilence>, Status> {
        Ok(Response::new(self.add_silence(request.into_inner()).await?))
    }

    async fn unsilence(
        &self,
        request: Request<v1::UnsilenceAlertsRequest>,
    ) -> Result<Response<v1::AlertSilence>, Status> {
        Ok(Response::new(self.end_silence(&request.into_inner().id).await?))
    }

    async fn set_receiver(
        &self,
        request: Request<v1::SetAlertReceiverRequest>,
    ) -> Result<Response<v1::AlertReceiver>, Status> {
        Ok(Response::new(self.store_receiver(request.into_inner()).await?))
    }

    async fn list_receivers(
        &self,
        _: Request<v1::ListAlertReceiversRequest>,
    ) -> Result<Response<v1::AlertReceiverList>, Status> {
        Ok(Response::new(v1::AlertReceiverList { receivers: self.describe_receivers().await? }))
    }

    async fn remove_receiver(
        &self,
        request: Request<v1::AlertReceiverName>,
    ) -> Result<Response<v1::AlertReceiverName>, Status> {
        self.delete_receiver(&request.get_ref().name).await?;
        Ok(Response::new(request.into_inner()))
    }

    async fn test_receiver(
        &self,
        request: Request<v1::AlertReceiverName>,
    ) -> Result<Response<v1::AlertReceiverName>, Status> {
        self.send_test_alert(&request.get_ref().name).await?;
        Ok(Response::new(request.into_inner()))
    }
}

fn list(records: &Records, scope: &Scope, app: Option<&AppKey>, all: bool, now: Timestamp) -> v1::AlertList {
    let is_listed = |alert: &&Alert| match app {
        Some(_) => alert.app.as_ref() == app && (all || alert.is_firing()),
        None if scope.is_cluster() => all || (alert.is_firing() && alert.covered_by.is_none()),
        // Includes covered alerts, because a tenant does not see the outage that covers them.
        None => is_visible(scope, alert) && (all || alert.is_firing()),
    };
    let mut alerts: Vec<&Alert> = records.alerts.values().map(Arc::as_ref).filter(is_listed).collect();
    alerts.retain(|alert| !alert.is_deploy_notice());
    alerts.sort_by_key(|alert| {
        (!alert.is_firing(), alert.covered_by.is_some(), !alert.is_critical, alert.started_ms)
    });

    let silences = records.silences.iter().filter(|(_, silence)| {
        silence.ends_ms > now.unix_ms
            && silences::is_permitted(scope, silence, Role::Viewer)
            && (app.is_none() || silence.app.is_none() || silence.app.as_ref() == app)
            && app.zip(silence.tenant.as_ref()).is_none_or(|(app, tenant)| app.tenant == *tenant)
    });

    let receivers = records.receivers.values().filter(|receiver| {
        receiver.takes_alerts()
            && receiver.owner.as_ref().is_none_or(|owner| scope.is_cluster() || owner.tenant == scope.tenant)
    });
    v1::AlertList {
        alerts: alerts.iter().take(LISTED_MAX).map(|alert| to_wire(records, scope, alert, now)).collect(),
        silences: silences.map(|(id, silence)| silences::to_wire(records, scope, id, silence)).collect(),
        omitted: alerts.len().saturating_sub(LISTED_MAX) as u32,
        receivers: receivers.count() as u32,
    }
}

fn is_visible(scope: &Scope, alert: &Alert) -> bool {
    match &alert.app {
        Some(app) => scope.shows(app),
        None => {
            scope.is_cluster()
                || (alert.tenant() == Some(scope.tenant.as_str()) && scope.allows_tenant(Role::Owner))
        }
    }
}

fn to_wire(records: &Records, scope: &Scope, alert: &Alert, now: Timestamp) -> v1::AlertView {
    let can_cover = alert.app.is_none() && alert.covered_by.is_none();
    v1::AlertView {
        id: alert.id.clone(),
        rule: alert.rule.clone(),
        subject: if scope.is_cluster() { alert.qualified_subject() } else { alert.subject.clone() },
        app: alert.app.as_ref().map(|key| scope.name(key)).unwrap_or_default(),
        severity: alert.severity().into(),
        status: status(records, alert, now).into(),
        summary: alert.summary.clone(),
        details: alert.details.clone(),
        fix: nodectl_controller::alert::fix(alert),
        team: alert.team.clone(),
        runbook: alert.runbook.clone(),
        started_at_ms: alert.started_ms,
        resolved_at_ms: alert.resolved_ms,
        covered_by: alert.covered_by.clone().unwrap_or_default(),
        covers: if can_cover { records.covered_by(&alert.id).count() as u32 } else { 0 },
        notified: alert.deliveries.keys().cloned().collect(),
    }
}

fn status(records: &Records, alert: &Alert, now: Timestamp) -> &'static str {
    match alert {
        Alert { resolved_ms: Some(_), .. } => "resolved",
        Alert { covered_by: Some(_), .. } => "covered",
        _ if records.is_silenced(alert, now.unix_ms) => "silenced",
        _ => "firing",
    }
}

/// For `nodectl why`: the firing alerts of the subject, and who was notified. It does not repeat the summary of one
/// that is among the `known` findings.
pub(crate) fn explain(
    state: &ClusterState,
    subject: &Subject,
    now: Timestamp,
    known: &[Finding],
) -> Vec<Finding> {
    let records = Records::of(state);
    let concerns = |alert: &&Alert| match subject {
        Subject::App(app) => alert.app.as_ref() == Some(app),
        Subject::Process(process) | Subject::Instance { process, .. } => {
            alert.app.as_ref() == Some(&process.app)
                && (alert.subject == process.to_string() || !alert.subject.contains('/'))
        }
        Subject::Node(name) => {
            Kind::from_name(&alert.rule).is_some() && alert.app.is_none() && alert.subject == name.as_str()
        }
    };

    let describe = |alert: &Alert| {
        let cause = alert.covered_by.as_ref().and_then(|id| records.alerts.get(id));
        let notified: Vec<&str> = alert.deliveries.keys().map(String::as_str).collect();
        let delivery = match (status(&records, alert, now), cause) {
            ("covered", Some(cause)) => format!("reported as part of {} {}", cause.rule, cause.subject),
            ("covered", None) => "reported as part of an outage".to_owned(),
            ("silenced", _) => "silenced".to_owned(),
            _ if !notified.is_empty() => format!("sent to {}", notified.join(", ")),
            _ if records.receivers.iter().any(|(name, receiver)| receiver.selects(name, alert)) => {
                "not delivered yet".to_owned()
            }
            _ => "not sent: no receiver matches it".to_owned(),
        };

        let runbook =
            if alert.runbook.is_empty() { String::new() } else { format!("; runbook: {}", alert.runbook) };
        let finding = alert.to_finding();
        let is_known = known.iter().any(|other| other.id() == finding.id());
        let summary =
            if is_known { format!(" for {}", alert.subject) } else { format!(": {}", alert.summary) };
        Finding { text: format!("alert {} is firing{summary} ({delivery}){runbook}", alert.rule), ..finding }
    };

    records
        .alerts
        .values()
        .map(Arc::as_ref)
        .filter(|alert| alert.is_firing())
        .filter(concerns)
        .map(describe)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodectl_controller::alert::records::Silence;
    use nodectl_model::ids::{AppName, TenantName};
    use nodectl_model::tenant::rights::{Grant, Rights};

    #[test]
    fn alerts_and_silences_stay_within_the_scope() {
        let key = |tenant, app| AppKey {
            tenant: TenantName::new(tenant).unwrap(),
            app: AppName::new(app).unwrap(),
        };
        let (shop, blog, other) = (key("red", "shop"), key("red", "blog"), key("blue", "shop"));

        let mut records = Records::default();
        for app in [Some(&shop), Some(&blog), Some(&other), None] {
            let alert = Alert::new("oom", app, app.map_or("node-1", |key| key.app.as_str()), "");
            records.alerts.insert(alert.id.clone(), Arc::new(alert));
        }

        let silence = Silence { tenant: Some(other.tenant.clone()), ends_ms: 2, ..Silence::default() };
        records.silences.insert("s".into(), silence);

        let listed = |tenant: &TenantName, rights| {
            let list =
                list(&records, &Scope::new(tenant.clone(), rights), None, false, Timestamp::from_unix_ms(1));
            let mut lines: Vec<_> =
                list.alerts.iter().map(|it| format!("{} {}", it.subject, it.status)).collect();
            lines.sort();
            (lines.join(", "), list.silences.len())
        };

        let member =
            |app| Rights::Member(vec![Grant { tenant: shop.tenant.clone(), role: Role::Owner, app }]);
        assert_eq!(listed(&shop.tenant, member(None)), ("blog firing, shop firing".into(), 0));
        assert_eq!(listed(&shop.tenant, member(Some(shop.app.clone()))), ("shop firing".into(), 0));
        assert_eq!(
            listed(&TenantName::default_tenant(), Rights::Administrator),
            ("blue/shop silenced, node-1 firing, red/blog firing, red/shop firing".into(), 1)
        );
    }
}
