//! Adds, lists, removes and tests alert receivers.
//!
//! A tenant's receiver is called `TENANT/NAME`. Administrators use that name, and owners may leave the tenant out.

use crate::public::dry_runs::forecast;
use crate::{Api, Fault, auth};
use nodectl_controller::alert::receiver::{Endpoint, Kind, Receiver, SmtpTls};
use nodectl_controller::alert::records::{RECEIVER, Records, receiver_key};
use nodectl_controller::alert::{BLOCKED, destination, is_blocked, send_test};
use nodectl_model::ClusterState;
use nodectl_model::cluster::services::Service;
use nodectl_model::cluster::settings::SettingWrite;
use nodectl_model::ids::{AppName, NameError, TenantName};
use nodectl_model::syntax::suggest::nearest;
use nodectl_proto::v1;
use zeroize::Zeroizing;

/// Each alert records its deliveries by receiver.
const RECEIVERS_MAX: usize = 100;
const RECEIVERS_PER_TENANT_MAX: usize = 10;
/// Of all tenants together. The leader compares each of them with every alert.
const TENANT_RECEIVERS_MAX: usize = 2000;
const DESTINATIONS_LISTED_MAX: usize = 10;

/// A receiver that a request names, and that the caller may manage.
struct Name {
    /// `None` is the cluster.
    tenant: Option<TenantName>,
    short: String,
}

impl Name {
    fn resolve(written: &str) -> Result<Self, Fault> {
        let (tenant, short) = match written.split_once('/') {
            Some((tenant, short)) => (Some(crate::tenant(tenant)?), short),
            None if auth::is_administrator() => (None, written),
            None => (Some(crate::tenant("")?), written),
        };
        Ok(Self { tenant, short: short.to_owned() })
    }

    fn qualified(&self) -> String {
        self.tenant.as_ref().map_or_else(|| self.short.clone(), |tenant| format!("{tenant}/{}", self.short))
    }

    /// Whether `other` has the same tenant, or like this one none.
    fn is_beside(&self, other: &Receiver) -> bool {
        other.owner.as_ref().map(|owner| &owner.tenant) == self.tenant.as_ref()
    }
}

impl Api {
    pub(super) async fn store_receiver(
        &self,
        request: v1::SetAlertReceiverRequest,
    ) -> Result<v1::AlertReceiver, Fault> {
        let (write, view) = Self::receiver_write(&self.view(false).await?.state, request)?;
        self.write_settings(vec![write]).await?;
        Ok(view)
    }

    /// Validates a receiver, and returns its write and its description.
    pub(crate) fn receiver_write(
        state: &ClusterState,
        request: v1::SetAlertReceiverRequest,
    ) -> Result<(SettingWrite, v1::AlertReceiver), Fault> {
        let (name, written) = (Name::resolve(&request.name)?, request.name.clone());
        AppName::new(&name.short)
            .map_err(|error| Fault::Invalid(NameError { kind: "receiver", ..error }.to_string()))?;

        let (receiver, mut endpoint) = parse(request).map_err(Fault::Invalid)?;
        receiver.qualify(state, name.tenant.clone(), &mut endpoint).map_err(Fault::Invalid)?;
        check_room(&Records::of(state), &name)?;
        if name.tenant.is_some() {
            check_destination(state, &receiver, &endpoint)?;
        }

        let write =
            RECEIVER.set(receiver_key(&name.qualified()), &receiver).with_secret(endpoint.to_secret());
        Ok((write, to_wire(&written, &receiver)))
    }

    /// All receivers for an administrator, and those of the current tenant for an owner.
    pub(super) async fn describe_receivers(&self) -> Result<Vec<v1::AlertReceiver>, Fault> {
        let own = if auth::is_administrator() { String::new() } else { format!("{}/", crate::tenant("")?) };
        let state = self.view(false).await?.state;
        let (records, destinations) = (Records::of(&state), destination::list(&state));

        let mut views = Vec::new();
        for (name, receiver) in &records.receivers {
            let Some(shown) = name.strip_prefix(own.as_str()) else { continue };
            let error = state.service_health(&Service::Receiver(name.clone())).error.unwrap_or_default();
            let mut view = v1::AlertReceiver { error, ..to_wire(shown, receiver) };
            if self
                .vault()
                .is_ok_and(|vault| is_blocked(&state, vault, &destinations, (name.as_str(), receiver)))
            {
                view.error = BLOCKED.to_owned();
            }
            views.push(view);
        }

        Ok(views)
    }

    pub(super) async fn delete_receiver(&self, written: &str) -> Result<(), Fault> {
        let name = Name::resolve(written)?;
        let records = Records::of(&self.view(false).await?.state);
        let receiver = find(&records, &name)?;
        self.write_settings(vec![SettingWrite::remove(receiver_key(&name.qualified()))]).await?;

        let messages = if receiver.takes_alerts() { "alerts" } else { "heartbeats" };
        forecast::add_effects([format!(
            "Receiver {written} gets no more {messages}, and its URL is deleted."
        )]);
        let alerted =
            records.receivers.values().filter(|other| name.is_beside(other) && other.takes_alerts());
        if receiver.takes_alerts() && alerted.count() == 1 {
            let owner = name.tenant.map_or("the cluster".to_owned(), |tenant| format!("tenant {tenant}"));
            forecast::add_warnings([format!("{owner} has no other receiver of alerts")]);
        }
        Ok(())
    }

    pub(super) async fn send_test_alert(&self, written: &str) -> Result<(), Fault> {
        let name = Name::resolve(written)?;
        let state = self.view(false).await?.state;
        let (qualified, receiver) = (name.qualified(), find(&Records::of(&state), &name)?.clone());

        let sent = send_test(&state, self.vault()?, (qualified.as_str(), &receiver), self.store.now()).await;
        // A rehearsal sends nothing, which is no fault of the receiver.
        if !state.is_rehearsal() {
            self.report_service(&state, Service::Receiver(qualified), sent.clone().err()).await;
        }
        sent.map_err(|error| Fault::Conflict(format!("could not deliver to {written}: {error}")))
    }
}

fn check_room(records: &Records, name: &Name) -> Result<(), Fault> {
    let all = records.receivers.values();
    let (beside, of_tenants) = (
        all.clone().filter(|other| name.is_beside(other)).count(),
        all.filter(|other| other.owner.is_some()).count(),
    );

    let problem = match &name.tenant {
        _ if records.receivers.contains_key(&name.qualified()) => return Ok(()),
        None if beside >= RECEIVERS_MAX => format!("the limit is {RECEIVERS_MAX} receivers"),
        Some(_) if beside >= RECEIVERS_PER_TENANT_MAX => {
            format!("the limit is {RECEIVERS_PER_TENANT_MAX} receivers for each tenant")
        }
        Some(_) if of_tenants >= TENANT_RECEIVERS_MAX => {
            format!("the limit is {TENANT_RECEIVERS_MAX} receivers for all tenants together")
        }
        _ => return Ok(()),
    };
    Err(Fault::Invalid(format!("{problem}: remove one first")))
}

fn check_destination(state: &ClusterState, receiver: &Receiver, endpoint: &Endpoint) -> Result<(), Fault> {
    let allowed = destination::list(state);
    if destination::is_allowed(&allowed, receiver, endpoint) {
        return Ok(());
    }

    let choice = match allowed.len() {
        0 => "no destination is allowed yet".to_owned(),
        1..=DESTINATIONS_LISTED_MAX => format!("it must be within {}", allowed.join(", ")),
        _ => "see `nodectl alert destination ls`".to_owned(),
    };
    Err(Fault::Denied(format!(
        "a tenant's receiver cannot have this URL: {choice}. An administrator allows one with `nodectl alert \
         destination add`"
    )))
}

fn parse(request: v1::SetAlertReceiverRequest) -> Result<(Receiver, Endpoint), String> {
    let v1::SetAlertReceiverRequest {
        kind,
        url,
        password,
        teams,
        critical_only,
        deploys,
        interval_ms,
        from,
        to,
        tls,
        ca_pem,
        ..
    } = request;

    let (url, password) = (Zeroizing::new(url), Zeroizing::new(password));
    let kind = Kind::ALL.into_iter().find(|known| known.as_str() == kind);
    let kind = kind.ok_or(
        "the kind of a receiver must be webhook, slack, discord, telegram, teams, ntfy, email or heartbeat",
    )?;

    let tls = match tls.as_str() {
        "" => None,
        "starttls" => Some(SmtpTls::Starttls),
        "tls" => Some(SmtpTls::Tls),
        "none" => Some(SmtpTls::Plain),
        other => return Err(format!("invalid TLS mode {other:?}: use starttls, tls or none")),
    };

    let endpoint = Endpoint::new(kind, &url, &password)?;
    let receiver = Receiver {
        kind,
        teams,
        critical_only,
        deploys,
        interval_ms,
        from,
        to,
        tls,
        ca_pem,
        ..Receiver::default()
    };
    Ok((receiver.validate(&endpoint)?, endpoint))
}

fn find<'a>(records: &'a Records, name: &Name) -> Result<&'a Receiver, Fault> {
    records.receivers.get(&name.qualified()).ok_or_else(|| {
        let beside = records.receivers.iter().filter(|(_, other)| name.is_beside(other));
        let known: Vec<&str> = beside.filter_map(|(other, _)| other.rsplit('/').next()).collect();
        let hint = match nearest(&name.short, known.iter().copied()) {
            Some(suggestion) => format!("did you mean {suggestion}?"),
            None => "see `nodectl alert receiver ls`".to_owned(),
        };
        Fault::NotFound(format!("there is no receiver {}: {hint}", name.short))
    })
}

fn to_wire(name: &str, receiver: &Receiver) -> v1::AlertReceiver {
    v1::AlertReceiver {
        name: name.to_owned(),
        kind: receiver.kind.as_str().into(),
        teams: receiver.teams.clone(),
        critical_only: receiver.critical_only,
        deploys: receiver.deploys,
        interval_ms: receiver.interval_ms,
        to: receiver.to.clone(),
        error: String::new(),
        from: receiver.from.clone(),
        tls: String::from(match receiver.tls {
            None => "",
            Some(SmtpTls::Starttls) => "starttls",
            Some(SmtpTls::Tls) => "tls",
            Some(SmtpTls::Plain) => "none",
        }),
        ca_pem: receiver.ca_pem.clone(),
    }
}
