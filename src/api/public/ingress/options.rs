//! Validates the values of `nodectl ingress set` and turns them into writes. Pure.

use nodectl_model::ClusterState;
use nodectl_model::app::secret::SecretValue;
use nodectl_model::cluster::settings::SettingWrite;
use nodectl_model::ingress::certificates::{ORDERS, order_key};
use nodectl_model::ingress::dashboard::DashboardAddress;
use nodectl_model::ingress::options::{EAB_KEY, IngressOption};
use nodectl_model::sign_in::PROVIDER;
use nodectl_pki::public;
use std::collections::BTreeMap;

/// An option with its new value; `None` restores the default.
type Change = (IngressOption, Option<String>);

/// Validates `values` and returns the writes for those that differ from `state`.
pub(super) fn writes(
    state: &ClusterState,
    mut values: BTreeMap<String, String>,
) -> Result<Vec<SettingWrite>, String> {
    let mut eab_key = take_eab_key(state, &mut values)?;
    let mut changes = Vec::new();
    for (name, value) in &values {
        let (option, value) = parse(name, value)?;
        let has_new_key = option == IngressOption::AcmeEabKid && eab_key.is_some();
        if value.as_deref() != option.get(state) || has_new_key {
            changes.push((option, value));
        }
    }
    check(state, &changes, eab_key.is_some())?;

    // Open orders and their backoff belong to the previous ACME configuration.
    let resets_orders = changes.iter().any(|(option, _)| option.name().starts_with("acme-"));
    let orders = state.settings_under(ORDERS).filter(|_| resets_orders);
    let writes = changes.into_iter().map(|(option, value)| {
        match (value, eab_key.take_if(|_| option == IngressOption::AcmeEabKid)) {
            (Some(value), Some(key)) => SettingWrite::set(option.key(), value).with_secret(key),
            (Some(value), None) => SettingWrite::set(option.key(), value),
            (None, _) => SettingWrite::remove(option.key()),
        }
    });
    Ok(writes.chain(orders.map(|(host, _)| SettingWrite::remove(order_key(host)))).collect())
}

/// Adds the node's unusual HTTPS port to a dashboard host that has none, unless a load balancer hides that port.
pub(super) fn add_dashboard_port(
    state: &ClusterState,
    values: &mut BTreeMap<String, String>,
    port: Option<u16>,
) {
    let (option, balancers) = (IngressOption::DashboardHost, IngressOption::TrustedProxies);
    let has_balancer =
        values.get(balancers.name()).map_or(balancers.get(state).is_some(), |list| !list.is_empty());
    let host = values.get(option.name()).and_then(|typed| option.normalize(typed).ok());

    if let Some((host, port)) = host.zip(port)
        && port != 443
        && !has_balancer
        && !host.contains(':')
    {
        values.insert(option.name().to_owned(), format!("{host}:{port}"));
    }
}

/// Removes the external account's key from `values`. It is stored as the secret of its key id, so a
/// change to the key becomes a change to that option.
fn take_eab_key(
    state: &ClusterState,
    values: &mut BTreeMap<String, String>,
) -> Result<Option<SecretValue>, String> {
    let Some(typed) = values.remove(EAB_KEY).map(zeroize::Zeroizing::new) else { return Ok(None) };
    let id = values.entry(IngressOption::AcmeEabKid.name().to_owned());
    if typed.is_empty() {
        id.or_default();
        return Ok(None);
    }
    if id.or_insert_with(|| IngressOption::AcmeEabKid.get(state).unwrap_or_default().to_owned()).is_empty() {
        return Err(format!("{EAB_KEY} needs acme-eab-kid, the key id that the CA issued with it"));
    }

    // CAs hand out base64url, with or without padding; some use plain base64.
    let mut base64 = data_encoding::BASE64URL_NOPAD.specification();
    (base64.translate.from, base64.translate.to) = ("+/".into(), "-_".into());
    (base64.ignore, base64.check_trailing_bits) = ("=\r\n".into(), false);
    match base64.encoding().expect("the specification is valid").decode(typed.trim().as_bytes()) {
        Ok(key) if !key.is_empty() => Ok(Some(SecretValue::new(key))),
        _ => Err(format!("invalid {EAB_KEY}: use the HMAC key as the CA shows it, in base64url")),
    }
}

fn parse(name: &str, value: &str) -> Result<Change, String> {
    let option = IngressOption::named(name)?;
    let value = match option {
        _ if value.is_empty() => None,
        IngressOption::AcmeCa => Some(
            public::certificates_only(value.as_bytes())
                .map_err(|error| format!("invalid {name}: {error}"))?,
        ),
        _ => Some(option.normalize(value)?),
    };
    Ok((option, value))
}

/// Checks the changes against each other and against the state.
fn check(state: &ClusterState, changes: &[Change], has_eab_key: bool) -> Result<(), String> {
    let after = |wanted: IngressOption| match changes.iter().find(|(option, _)| *option == wanted) {
        Some((_, value)) => value.as_deref(),
        None => wanted.get(state),
    };
    if after(IngressOption::ProxyProtocol) == Some("on") && after(IngressOption::TrustedProxies).is_none() {
        return Err("proxy-protocol needs trusted-proxies: only those addresses may send the header".into());
    }

    let is_changed = |wanted: IngressOption| changes.iter().any(|(option, _)| *option == wanted);
    if is_changed(IngressOption::DashboardHost) || is_changed(IngressOption::Domain) {
        match after(IngressOption::DashboardHost).map(DashboardAddress::parse) {
            Some(dashboard) => state
                .check_dashboard_host(&dashboard.host, after(IngressOption::Domain))
                .map_err(|conflict| conflict.to_string())?,
            None if state.setting(PROVIDER).is_some() => {
                return Err("sign-in needs the dashboard's host: first run `nodectl user oidc rm`".into());
            }
            None => {}
        }
    }

    for (option, value) in changes {
        let checked = match (option, value) {
            (IngressOption::Domain, Some(domain)) => state.check_domain(domain),
            (IngressOption::AcmeEabKid, Some(_)) if !has_eab_key => {
                return Err(format!("acme-eab-kid needs {EAB_KEY}, the key that the CA issued with it"));
            }
            (IngressOption::AcmeChallenge, Some(kind))
                if kind == "dns-01" && state.dns_provider().is_none() =>
            {
                return Err("dns-01 needs a DNS provider: first run `nodectl ingress dns set`".into());
            }
            _ => Ok(()),
        };
        checked.map_err(|conflict| conflict.to_string())?;
    }

    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodectl_model::cluster::settings::SettingOp;

    fn writes_of(values: &[(&str, &str)]) -> Result<Vec<SettingWrite>, String> {
        let mut state = ClusterState::default();
        state.feature_level = nodectl_model::cluster::features::NEWEST;
        writes(&state, values.iter().map(|(name, value)| ((*name).into(), (*value).into())).collect())
    }

    #[test]
    fn the_external_account_key_is_stored_only_as_a_secret() {
        for typed in ["-_8", "+/8=", " -_8=\r\n"] {
            let writes = writes_of(&[("acme-eab-kid", "kid-1"), (EAB_KEY, typed)]).unwrap();
            let [SettingWrite { op: SettingOp::Set { value, secret: Some(secret) }, .. }] = &writes[..]
            else {
                panic!("{writes:?}");
            };
            assert_eq!((value.as_str(), secret.expose()), ("kid-1", &[0xfb, 0xff][..]));
        }
    }

    #[test]
    fn an_incomplete_external_account_is_refused_without_showing_the_key() {
        for (values, cause) in [
            (&[("acme-eab-kid", "kid-1")][..], "needs acme-eab-key"),
            (&[(EAB_KEY, "hunter22")], "needs acme-eab-kid"),
            (&[("acme-eab-kid", "kid-1"), (EAB_KEY, "hunter2!")], "in base64url"),
        ] {
            let error = writes_of(values).unwrap_err();
            assert!(error.contains(cause) && !error.contains("hunter"), "{error}");
        }
    }
}
