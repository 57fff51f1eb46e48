//! Adds, removes and tests alert receivers.

use crate::{Api, Fault};
use nodectl_controller::alert::receiver::{Endpoint, Kind, Receiver, SmtpTls};
use nodectl_controller::alert::records::{Alert, RECEIVERS, Records};
use nodectl_controller::alert::{RECEIVER_FAILING, send_test};
use nodectl_model::cluster::settings::SettingWrite;
use nodectl_model::ids::{AppName, NameError};
use nodectl_model::syntax::suggest::nearest;
use nodectl_proto::v1;
use zeroize::Zeroizing;

/// Each alert records its deliveries by receiver.
const RECEIVERS_MAX: usize = 100;

impl Api {
    pub(super) async fn store_receiver(
        &self,
        request: v1::SetAlertReceiverRequest,
    ) -> Result<v1::AlertReceiver, Fault> {
        let name = request.name.clone();
        AppName::new(&name)
            .map_err(|error| Fault::Invalid(NameError { kind: "receiver", ..error }.to_string()))?;

        let (receiver, endpoint) = parse(request).map_err(Fault::Invalid)?;
        let records = Records::of(&self.view(false).await?.state);
        if records.receivers.len() >= RECEIVERS_MAX && !records.receivers.contains_key(&name) {
            return Err(Fault::Invalid(format!("the limit is {RECEIVERS_MAX} receivers: remove one first")));
        }

        let write =
            SettingWrite::json(format!("{RECEIVERS}{name}"), &receiver).with_secret(endpoint.to_secret());
        self.write_settings(vec![write]).await?;
        Ok(to_wire(&Records::default(), &name, &receiver))
    }

    pub(super) async fn delete_receiver(&self, name: &str) -> Result<(), Fault> {
        find(&Records::of(&self.view(false).await?.state), name)?;
        self.write_settings(vec![SettingWrite::remove(format!("{RECEIVERS}{name}"))]).await
    }

    pub(super) async fn send_test_alert(&self, name: &str) -> Result<(), Fault> {
        let state = self.view(false).await?.state;
        let receiver = find(&Records::of(&state), name)?.clone();
        let sent = send_test(&state, self.vault()?, (name, &receiver), self.store.now()).await;
        sent.map_err(|error| Fault::Conflict(format!("could not deliver to {name}: {error}")))
    }
}

fn parse(request: v1::SetAlertReceiverRequest) -> Result<(Receiver, Endpoint), String> {
    let v1::SetAlertReceiverRequest {
        kind,
        url,
        password,
        teams,
        critical_only,
        interval_ms,
        from,
        to,
        tls,
        ca_pem,
        ..
    } = request;

    let (url, password) = (Zeroizing::new(url), Zeroizing::new(password));
    let kind = Kind::ALL.into_iter().find(|known| known.as_str() == kind);
    let kind = kind.ok_or("the kind of a receiver must be webhook, slack, email or heartbeat")?;

    let tls = match tls.as_str() {
        "" => None,
        "starttls" => Some(SmtpTls::Starttls),
        "tls" => Some(SmtpTls::Tls),
        "none" => Some(SmtpTls::Plain),
        other => return Err(format!("invalid TLS mode {other:?}: use starttls, tls or none")),
    };

    let endpoint = Endpoint::new(kind, &url, &password)?;
    let receiver = Receiver { version: 0, kind, teams, critical_only, interval_ms, from, to, tls, ca_pem };
    Ok((receiver.validate(&endpoint)?, endpoint))
}

fn find<'a>(records: &'a Records, name: &str) -> Result<&'a Receiver, Fault> {
    records.receivers.get(name).ok_or_else(|| {
        let hint = match nearest(name, records.receivers.keys().map(String::as_str)) {
            Some(suggestion) => format!("did you mean {suggestion}?"),
            None => "see `nodectl alert receiver ls`".to_owned(),
        };
        Fault::NotFound(format!("there is no receiver {name}: {hint}"))
    })
}

pub(super) fn to_wire(records: &Records, name: &str, receiver: &Receiver) -> v1::AlertReceiver {
    let failing = records.firing(&Alert::id_of(RECEIVER_FAILING, None, name));
    v1::AlertReceiver {
        name: name.to_owned(),
        kind: receiver.kind.as_str().into(),
        teams: receiver.teams.clone(),
        critical_only: receiver.critical_only,
        interval_ms: receiver.interval_ms,
        to: receiver.to.clone(),
        error: failing.map(|alert| alert.details.clone()).unwrap_or_default(),
    }
}
