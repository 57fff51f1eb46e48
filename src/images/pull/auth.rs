//! Parses `WWW-Authenticate` challenges (RFC 9110, section 11.6.1) and token responses, and builds
//! token requests. Pure.

use super::Login;
use http::HeaderValue;
use reqwest::Url;
use serde::Deserialize;
use std::collections::BTreeMap;

/// The username with which a credential helper marks its secret as an OAuth 2 refresh token.
const IDENTITY_TOKEN_USER: &str = "<token>";

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Challenge {
    Basic,
    Bearer { realm: String, service: Option<String>, scope: Option<String> },
}

impl Challenge {
    /// The supported challenge in a comma-separated list; Bearer if both are offered.
    ///
    /// It also accepts a URL without quotes, which the RFC's grammar does not.
    pub fn parse(header: &str) -> Option<Self> {
        let mut schemes: BTreeMap<String, BTreeMap<String, String>> = BTreeMap::new();
        let mut scheme = String::new();
        for item in split_unquoted(header) {
            let (names, value) =
                item.split_once('=').map_or((&*item, None), |(names, value)| (names, Some(value)));
            let mut words: Vec<String> = names.split_whitespace().map(str::to_ascii_lowercase).collect();
            let parameter = value.and_then(|value| Some((words.pop()?, value.trim().to_owned())));
            scheme = words.pop().unwrap_or(scheme);
            schemes.entry(scheme.clone()).or_default().extend(parameter);
        }

        let bearer = schemes.remove("bearer").and_then(|mut parameters| {
            Some(Challenge::Bearer {
                realm: parameters.remove("realm")?,
                service: parameters.remove("service"),
                scope: parameters.remove("scope"),
            })
        });
        bearer.or(schemes.contains_key("basic").then_some(Challenge::Basic))
    }
}

/// Splits at commas outside quotes, and removes the quoting.
fn split_unquoted(text: &str) -> Vec<String> {
    let (mut items, mut item, mut is_quoted) = (Vec::new(), String::new(), false);
    let mut characters = text.chars();
    while let Some(character) = characters.next() {
        match character {
            '"' => is_quoted = !is_quoted,
            '\\' if is_quoted => item.extend(characters.next()),
            ',' if !is_quoted => items.push(std::mem::take(&mut item)),
            other => item.push(other),
        }
    }

    items.push(item);
    items
}

/// The `Authorization` value for a login.
pub(super) fn basic(login: &Login) -> HeaderValue {
    let pair = zeroize::Zeroizing::new([login.username.as_bytes(), b":", login.password.expose()].concat());
    sensitive(format!("Basic {}", data_encoding::BASE64.encode(&pair)))
        .expect("base64 is a valid header value")
}

/// The refresh token of a login that has one in place of a password.
pub(super) fn identity_token(login: &Login) -> Option<String> {
    (login.username == IDENTITY_TOKEN_USER)
        .then(|| String::from_utf8_lossy(login.password.expose()).into_owned())
}

/// The URL at which a password, or no login at all, is exchanged for a token.
pub(super) fn token_url(mut realm: Url, service: Option<&str>, scope: Option<&str>) -> Url {
    realm
        .query_pairs_mut()
        .extend_pairs(service.map(|service| ("service", service)))
        .extend_pairs(scope.iter().flat_map(|scopes| scopes.split(' ')).map(|scope| ("scope", scope)));
    realm
}

/// The form with which a refresh token is exchanged for a token.
pub(super) fn refresh_form(realm: &Url, token: &str, service: Option<&str>, scope: Option<&str>) -> String {
    // A form is encoded like a query.
    let mut url = realm.clone();
    url.query_pairs_mut()
        .clear()
        .extend_pairs([("grant_type", "refresh_token"), ("client_id", "nodectl"), ("refresh_token", token)])
        .extend_pairs(service.map(|service| ("service", service)))
        .extend_pairs(scope.map(|scope| ("scope", scope)));
    url.query().unwrap_or_default().to_owned()
}

/// The `Authorization` value for a token server's response.
pub(super) fn bearer(response: &[u8]) -> Option<HeaderValue> {
    /// Servers send either field, or both.
    #[derive(Deserialize)]
    struct Grant {
        token: Option<String>,
        access_token: Option<String>,
    }
    let grant: Grant = serde_json::from_slice(response).ok()?;
    let token = grant.token.filter(|token| !token.is_empty()).or(grant.access_token)?;
    sensitive(format!("Bearer {token}"))
}

fn sensitive(text: String) -> Option<HeaderValue> {
    let mut value = HeaderValue::try_from(text).ok()?;
    value.set_sensitive(true);
    Some(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn auth_challenge_syntax_variants_are_parsed() {
        let bearer = |scope: Option<&str>| {
            let (realm, service) = ("https://auth.test/t?a=b".to_owned(), Some("my registry".to_owned()));
            Some(Challenge::Bearer { realm, service, scope: scope.map(str::to_owned) })
        };
        for (header, expected) in [
            (
                r#"Bearer realm="https://auth.test/t?a=b",service="my registry",scope="repository:a:pull,push""#,
                bearer(Some("repository:a:pull,push")),
            ),
            (
                r#"Basic realm="\"x", bearer Service = "my registry", REALM=https://auth.test/t?a=b"#,
                bearer(None),
            ),
            (r#"BASIC realm="Bearer realm=x""#, Some(Challenge::Basic)),
            ("Negotiate, Basic", Some(Challenge::Basic)),
            ("Bearer", None),
            ("=,\"", None),
        ] {
            assert_eq!(Challenge::parse(header), expected, "{header}");
        }
    }
}
