//! The rule for external dependencies that fail. Each alert has the name of the service's condition.

use super::{Inputs, Observation};
use crate::alert::message::rfc3339;
use crate::alert::records::Alert;
use nodectl_model::cluster::services::{Health, Service};
use std::time::Duration;

pub(super) fn evaluate(inputs: &Inputs<'_>, found: &mut Vec<Observation>) {
    for (service, Health { error, last_success_ms }) in inputs.state.outside_services() {
        let (Some(error), Some(delay)) = (error, delay(&service)) else { continue };

        let (kind, app) = (service.condition_kind(), service.app());
        let subject = app.map_or_else(|| service.name(), ToString::to_string);
        let success = last_success_ms.map(|ms| format!("\nthe last success was at {}", rfc3339(ms)));

        let is_down = matches!(&service, Service::Declared(key)
            if inputs.state.outside_status(key).servers.iter().all(|server| server.error.is_some()));
        let alert = Alert::new(kind.as_str(), app, &subject, &service.describe_failure(&error))
            .critical(is_down || kind.severity() == "critical")
            .with_details(&format!("{error}{}", success.unwrap_or_default()));
        found.push(Observation { alert, delay });
    }
}

/// Leaves time for a few retries. `None` for the backup store, whose failures raise `backup-failed`.
fn delay(service: &Service) -> Option<Duration> {
    let seconds = match service {
        Service::BackupStore => return None,
        Service::Build(_) => 0,
        Service::DnsProvider | Service::Balancer | Service::FloatingAddress(_) | Service::Declared(_) => 15,
        Service::Repository(_)
        | Service::CommitStatus(_)
        | Service::LogSink(_)
        | Service::IdentityProvider => 30,
        Service::Receiver(_) | Service::CertificateAuthority => 60,
    };
    Some(Duration::from_secs(seconds))
}
