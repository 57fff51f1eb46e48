//! Compares the protection of two routes.

use crate::routes::options::{RouteOptions, TlsMode};
use ipnet::IpNet;
use std::collections::BTreeSet;

/// The manifest keys with which `model` protects more than `route`.
///
/// Other users, other groups or another authenticator are a choice, and count as much as the same ones.
pub(super) fn missing_keys(route: &RouteOptions, model: &RouteOptions) -> Vec<&'static str> {
    let lacks_sign_in = match (&route.sign_in, &model.sign_in) {
        (_, None) => false,
        (None, Some(_)) => true,
        (Some(own), Some(model)) => admits_more(own.groups.iter().collect(), model.groups.iter().collect()),
    };
    // A route with `ask` would need that key too, and the certificate is the host's anyway.
    let https_key = if model.tls == TlsMode::Off || model.ask.is_some() { "https_redirect" } else { "tls" };

    let keys = [
        ("allow", !model.allow.is_empty() && !is_within(&route.allow, &model.allow)),
        ("basic_auth", admits_more(route.basic_auth.keys().collect(), model.basic_auth.keys().collect())),
        ("sign_in", lacks_sign_in),
        ("forward_auth", model.forward_auth.is_some() && route.forward_auth.is_none()),
        (https_key, model.redirects_to_https() && !route.chooses_scheme()),
    ];
    keys.into_iter().filter(|(_, is_missing)| *is_missing).map(|(key, _)| key).collect()
}

/// [`missing_keys`] without those about HTTPS, which each host decides for itself.
pub(super) fn access_keys(route: &RouteOptions, model: &RouteOptions) -> Vec<&'static str> {
    let mut keys = missing_keys(route, model);
    keys.retain(|key| !is_https_key(key));
    keys
}

/// Whether the key is about HTTPS, and not about the clients that a route admits.
pub(super) fn is_https_key(key: &str) -> bool {
    matches!(key, "tls" | "https_redirect")
}

/// Whether `own` admits everyone in `model`, and others. An empty set admits all.
fn admits_more(own: BTreeSet<&String>, model: BTreeSet<&String>) -> bool {
    !model.is_empty() && (own.is_empty() || (own.len() > model.len() && own.is_superset(&model)))
}

/// Whether `own` admits only addresses in `model`. An empty list admits all.
fn is_within(own: &[String], model: &[String]) -> bool {
    let parse =
        |networks: &[String]| -> Vec<IpNet> { networks.iter().filter_map(|it| it.parse().ok()).collect() };
    let allowed = IpNet::aggregate(&parse(model));
    !own.is_empty() && parse(own).iter().all(|network| allowed.iter().any(|wider| wider.contains(network)))
}
