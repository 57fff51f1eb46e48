//! Verifies an ID token (OpenID Connect Core 1.0, section 3.1.3.7), and reads a profile from its claims.

use super::Error;
use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::jwk::Jwk;
use jsonwebtoken::{AlgorithmFamily, DecodingKey, Validation};
use nodectl_model::sign_in::{Omissions, Profile, Provider};
use nodectl_model::tenant::trust::Trust;
use serde_json::Value;
use std::collections::BTreeSet;

/// The limit of the specification.
const SUBJECT_BYTES_MAX: usize = 255;
const EMAIL_BYTES_MAX: usize = 254;
const NAME_CHARACTERS_MAX: usize = 64;
/// Servers and proxies keep every user's groups in memory.
const GROUPS_BYTES_MAX: usize = 16 << 10;

/// The issuer that a token must be from, and the audience that it must be for.
#[derive(Clone, Copy)]
struct Parties<'a> {
    issuer: &'a str,
    audience: &'a str,
}

impl<'a> Parties<'a> {
    fn of(provider: &'a Provider) -> Self {
        Self { issuer: &provider.issuer, audience: &provider.client_id }
    }
}

/// Returns the claims of a CI job's token that one of `keys` signed for the trust's audience.
pub(super) fn verify_job(token: &str, keys: &[Value], trust: &Trust) -> Result<Value, Error> {
    let invalid = |problem: &str| Error::InvalidIdToken(problem.to_owned());
    let parties = Parties { issuer: &trust.issuer, audience: &trust.audience };
    decode(invalid, token, keys, parties, &["exp", "iss", "aud", "sub"])
}

/// Returns the claims of a token that one of `keys` signed for this client and attempt.
pub(super) fn verify(token: &str, keys: &[Value], provider: &Provider, nonce: &str) -> Result<Value, Error> {
    let invalid = |problem: &str| Error::InvalidIdToken(problem.to_owned());
    let claims = decode(invalid, token, keys, Parties::of(provider), &["exp", "iss", "aud", "sub"])?;

    let has_other_audiences = claims["aud"].as_array().is_some_and(|all| all.len() > 1);
    if (has_other_audiences || !claims["azp"].is_null()) && claims["azp"] != provider.client_id.as_str() {
        return Err(invalid("was issued to another client"));
    }
    if claims["nonce"] != nonce {
        return Err(Error::Invalid("the ID token belongs to another attempt to sign in".into()));
    }

    Ok(claims)
}

/// Returns the claims of a user info response, which is JSON or a signed token (section 5.3.2).
pub(super) fn read_user_info(body: &[u8], keys: &[Value], provider: &Provider) -> Result<Value, Error> {
    let invalid = |problem: &str| Error::Invalid(format!("the user info {problem}"));
    match serde_json::from_slice::<Value>(body) {
        Ok(claims) if claims["sub"].is_null() => Err(invalid("has no subject")),
        Ok(claims) => Ok(claims),
        Err(_) => {
            decode(invalid, String::from_utf8_lossy(body).trim(), keys, Parties::of(provider), &["sub"])
        }
    }
}

/// Checks the signature, and the issuer, audience and times as far as they are present or `required`.
fn decode(
    invalid: fn(&str) -> Error,
    token: &str,
    keys: &[Value],
    parties: Parties<'_>,
    required: &[&str],
) -> Result<Value, Error> {
    let header =
        jsonwebtoken::decode_header(token).map_err(|error| invalid(&format!("cannot be read ({error})")))?;
    if matches!(header.alg.family(), AlgorithmFamily::Hmac) {
        return Err(invalid("is signed with a shared secret: configure the provider to use RS256 or ES256"));
    }

    let mut validation = Validation::new(header.alg);
    validation.set_issuer(&[parties.issuer]);
    validation.set_audience(&[parties.audience]);
    validation.set_required_spec_claims(required);
    validation.validate_nbf = true;

    // A set may also hold keys of kinds that are unknown here.
    let mut result = Err(invalid("is signed with a key that the provider does not publish"));
    for key in keys {
        let is_named = header.kid.as_deref().is_none_or(|id| key["kid"] == id);
        let jwk = serde_json::from_value::<Jwk>(key.clone()).ok().filter(|_| is_named && key["use"] != "enc");
        let Some(key) = jwk.and_then(|jwk| DecodingKey::from_jwk(&jwk).ok()) else { continue };

        let decoded = jsonwebtoken::decode::<Value>(token, &key, &validation);
        result = decoded.map(|data| data.claims).map_err(|error| invalid(&explain(&error, parties)));
        if result.is_ok() {
            break;
        }
    }
    result
}

fn explain(error: &jsonwebtoken::errors::Error, parties: Parties<'_>) -> String {
    match error.kind() {
        ErrorKind::ExpiredSignature => "has expired, or the cluster's clock is wrong".to_owned(),
        ErrorKind::InvalidAudience => format!("is not for the audience {}", parties.audience),
        ErrorKind::InvalidIssuer => format!("is not from the issuer {}", parties.issuer),
        _ => format!("was refused ({error})"),
    }
}

/// Whether the provider's user info may say more than these claims. Okta's tokens have the address, but only its
/// user info says whether that is verified.
pub(super) fn is_incomplete(claims: &Value, provider: &Provider) -> bool {
    claims["email"].is_null()
        || verification_flag(claims).is_none()
        || find(claims, &provider.groups_claim).is_none()
}

/// The user of a verified token. `details` fills in the claims that the token lacks.
pub(super) fn profile(token: &Value, details: &Value, provider: &Provider) -> Result<Profile, Error> {
    let subject = token["sub"].as_str().filter(|subject| (1..=SUBJECT_BYTES_MAX).contains(&subject.len()));
    let subject = subject.ok_or_else(|| Error::InvalidIdToken("has no usable subject".into()))?;
    if details["sub"] != subject {
        return Err(Error::Invalid("the user info describes another user than the ID token".into()));
    }

    let sources = [token, details];
    let email = sources.into_iter().find_map(verified_email).filter(|email| is_vouched_for(email, token));
    let text =
        |name: &str| sources.into_iter().find_map(|claims| claims[name].as_str().filter(|it| !it.is_empty()));
    let name =
        email.as_deref().or_else(|| text("preferred_username")).or_else(|| text("name")).unwrap_or(subject);
    let name: String = name.chars().filter(|c| !c.is_control()).take(NAME_CHARACTERS_MAX).collect();

    let groups: BTreeSet<String> =
        match sources.into_iter().find_map(|claims| find(claims, &provider.groups_claim)) {
            Some(Value::Array(all)) => all.iter().filter_map(Value::as_str).map(str::to_owned).collect(),
            Some(Value::String(one)) => BTreeSet::from([one.clone()]),
            Some(Value::Object(by_name)) => by_name.keys().cloned().collect(),
            _ => BTreeSet::new(),
        };
    if groups.iter().map(|group| group.len() + 1).sum::<usize>() > GROUPS_BYTES_MAX {
        return Err(Error::Invalid(format!(
            "the user's groups exceed {GROUPS_BYTES_MAX} bytes: configure the provider to send only those that \
             this cluster uses"
        )));
    }

    Ok(Profile { issuer: provider.issuer.clone(), subject: subject.to_owned(), name, email, groups })
}

/// Explains what [`profile`] lacks. `failure` is that of the request for the user info.
pub(super) fn omissions(
    token: &Value,
    details: &Value,
    provider: &Provider,
    failure: Option<&Error>,
) -> Omissions {
    let (sources, claim) = ([token, details], provider.groups_claim.as_str());
    let failure = failure.map(|error| format!(" ({:.300})", error.to_string())).unwrap_or_default();

    let mut with_address = sources.into_iter().filter(|claims| claims["email"].is_string()).peekable();
    let email = match sources.into_iter().find_map(verified_email) {
        Some(email) if is_vouched_for(&email, token) => String::new(),
        Some(_) => "Google vouches only for Gmail addresses and those of Workspace accounts".to_owned(),
        None if with_address.peek().is_none() => {
            format!("the identity provider sent no email claim{failure}")
        }
        None if with_address.any(|claims| verification_flag(claims).is_some()) => {
            "the identity provider has not verified the account's email address".to_owned()
        }
        None => format!(
            "the account's address does not count, because the identity provider sent no email_verified claim{failure}: \
             an administrator must add it there, or xms_edov in Microsoft Entra ID"
        ),
    };

    // Entra ID leaves the claim out for a user in more than 200 groups, and marks the token instead.
    let is_overage =
        |claims: &&Value| !claims["_claim_names"][claim].is_null() || is_true(&claims["hasgroups"]);
    let groups = if sources.into_iter().any(|claims| find(claims, claim).is_some()) {
        String::new()
    } else if sources.iter().any(is_overage) {
        "the account is in too many groups for the identity provider to list them (a group overage): an \
         administrator must have it send only the groups that are assigned to this application, or app roles"
            .to_owned()
    } else {
        format!("the identity provider sent no {claim:.64} claim{failure}")
    };

    Omissions { email, groups }
}

/// Some providers send a flag as text or as a number.
fn is_true(flag: &Value) -> bool {
    *flag == true
        || *flag == 1
        || flag.as_str().is_some_and(|it| it == "1" || it.eq_ignore_ascii_case("true"))
}

fn verified_email(claims: &Value) -> Option<String> {
    let is_verified = is_true(verification_flag(claims)?);
    let email = claims["email"].as_str().filter(|email| is_verified && email.len() <= EMAIL_BYTES_MAX);
    email.map(str::to_ascii_lowercase)
}

/// Anyone can register a personal Google account with a company's address, and keeps it after leaving. Google
/// vouches only for Gmail addresses and for Workspace accounts, which have the claim `hd`.
fn is_vouched_for(email: &str, token: &Value) -> bool {
    token["iss"] != "https://accounts.google.com" || email.ends_with("@gmail.com") || token["hd"].is_string()
}

/// Microsoft Entra ID never sends `email_verified`. Its optional claim `xms_edov` means that the owner of the
/// address's domain is verified.
fn verification_flag(claims: &Value) -> Option<&Value> {
    find(claims, "email_verified").or_else(|| find(claims, "xms_edov"))
}

/// The claim of this name, which may be a URL, or else the one at this path.
fn find<'a>(claims: &'a Value, name: &str) -> Option<&'a Value> {
    let found = claims.get(name).or_else(|| name.split('.').try_fold(claims, |inner, part| inner.get(part)));
    found.filter(|value| !value.is_null())
}

#[cfg(test)]
mod tests {
    use super::*;
    use data_encoding::{BASE64URL_NOPAD, HEXLOWER};
    use jsonwebtoken::{Algorithm, EncodingKey, Header};
    use serde_json::json;

    /// The first key of RFC 8032, section 7.1, with the private half in PKCS #8.
    const PRIVATE: &str =
        "302e020100300506032b6570042204209d61b19deffd5a60ba844af492ec2cc44449c5697b326919703bac031cae7f60";
    const PUBLIC: &str = "d75a980182b10ab7d54bfed3c964073a0ee172f3daa62325af021a68f707511a";

    fn provider(groups_claim: &str) -> Provider {
        let (issuer, client_id) = ("https://id.test".into(), "nodectl".into());
        Provider { issuer, client_id, groups_claim: groups_claim.into(), ..Provider::default() }
    }

    fn sign(kid: &str, claims: &Value) -> String {
        let mut header = Header::new(Algorithm::EdDSA);
        header.kid = Some(kid.to_owned());
        let key = EncodingKey::from_ed_der(&HEXLOWER.decode(PRIVATE.as_bytes()).unwrap());
        jsonwebtoken::encode(&header, claims, &key).unwrap()
    }

    fn keys() -> [Value; 3] {
        let public = BASE64URL_NOPAD.encode(&HEXLOWER.decode(PUBLIC.as_bytes()).unwrap());
        [
            json!({"kty": "future"}),
            json!({"kty": "OKP", "crv": "Ed25519", "kid": "old", "x": BASE64URL_NOPAD.encode(&[9; 32])}),
            json!({"kty": "OKP", "crv": "Ed25519", "kid": "new", "x": public}),
        ]
    }

    fn is_accepted(kid: &str, (name, value): (&str, Value)) -> bool {
        let mut claims =
            json!({"iss": "https://id.test", "aud": "nodectl", "sub": "1", "nonce": "n", "exp": 1_u64 << 33});
        claims[name] = value;
        verify(&sign(kid, &claims), &keys(), &provider("groups"), "n").is_ok()
    }

    #[test]
    fn signed_user_info_counts_if_the_provider_signed_it_for_this_client() {
        let read = |kid: &str, audience: &str| {
            let claims = json!({"iss": "https://id.test", "aud": audience, "sub": "1", "groups": ["ops"]});
            read_user_info(sign(kid, &claims).as_bytes(), &keys(), &provider("groups"))
        };

        assert_eq!(read("new", "nodectl").unwrap()["groups"], json!(["ops"]));
        assert!(read("old", "nodectl").is_err() && read("new", "other").is_err());
    }

    /// The overage claims are those of Microsoft's "ID token claims reference".
    #[test]
    fn a_missing_address_or_group_list_is_explained() {
        let explain = |claims: Value| omissions(&claims, &claims, &provider("groups"), None);

        let complete = json!({"email": "ann@corp.test", "email_verified": true, "groups": []});
        assert_eq!(explain(complete), Omissions::default());
        assert!(explain(json!({"email": "ann@corp.test"})).email.contains("no email_verified claim"));
        assert!(
            explain(json!({"email": "ann@corp.test", "xms_edov": "0"})).email.contains("has not verified")
        );
        assert_eq!(explain(json!({})).groups, "the identity provider sent no groups claim");
        for overage in [json!({"_claim_names": {"groups": "src1"}}), json!({"hasgroups": true})] {
            assert!(explain(overage).groups.contains("too many groups"));
        }
    }

    #[test]
    fn token_must_be_signed_by_the_provider_for_this_client_and_attempt() {
        assert!(is_accepted("new", ("azp", json!("nodectl"))));
        assert!(!is_accepted("old", ("sub", json!("1"))) && !is_accepted("unknown", ("sub", json!("1"))));

        for change in [
            ("iss", json!("https://other.test")),
            ("aud", json!("other")),
            ("aud", json!(["nodectl", "other"])),
            ("azp", json!("other")),
            ("nonce", json!("other")),
            ("nonce", Value::Null),
            ("exp", json!(1000)),
            ("sub", Value::Null),
        ] {
            assert!(!is_accepted("new", change.clone()), "{change:?}");
        }
    }

    #[test]
    fn address_counts_only_if_its_own_source_has_verified_it() {
        let token = json!({"sub": "1", "email": "boss@corp.test", "preferred_username": "ann"});
        let read = |details: Value| profile(&token, &details, &provider("groups"));

        let unverified = read(json!({"sub": "1", "email_verified": true})).unwrap();
        assert_eq!((unverified.name.as_str(), unverified.email), ("ann", None));
        let verified = read(json!({"sub": "1", "email": "Ann@Corp.test", "email_verified": "true"})).unwrap();
        assert_eq!(verified.email.as_deref(), Some("ann@corp.test"));
        assert!(read(json!({"sub": "2"})).is_err());
    }

    #[test]
    fn user_info_is_needed_if_the_token_does_not_say_whether_the_address_is_verified() {
        let mut token = json!({"sub": "1", "email": "ann@corp.test", "groups": ["ops"]});
        assert!(is_incomplete(&token, &provider("groups")));

        token["email_verified"] = json!(false);
        assert!(!is_incomplete(&token, &provider("groups")));
    }

    #[test]
    fn entra_verifies_an_address_with_its_own_claim() {
        let is_verified = |claims: Value| verified_email(&claims).is_some();

        for flag in [json!(true), json!("1"), json!("True"), json!(1)] {
            assert!(is_verified(json!({"email": "ann@corp.test", "xms_edov": flag})), "{flag}");
        }
        for flag in [json!(false), json!("0"), json!("false"), json!(""), json!(0)] {
            assert!(!is_verified(json!({"email": "ann@corp.test", "xms_edov": flag})), "{flag}");
        }
        assert!(!is_verified(json!({"email": "ann@corp.test", "xms_edov": true, "email_verified": false})));
    }

    #[test]
    fn personal_google_account_has_no_company_address() {
        let has_email = |email: &str, hd: Option<&str>| {
            let iss = "https://accounts.google.com";
            let token = json!({"iss": iss, "sub": "1", "email": email, "email_verified": true, "hd": hd});
            profile(&token, &token, &provider("groups")).unwrap().email.is_some()
        };

        assert!(has_email("ann@corp.test", Some("corp.test")));
        assert!(has_email("ann@gmail.com", None));
        assert!(!has_email("ann@corp.test", None));
    }

    #[test]
    fn groups_are_found_as_providers_send_them() {
        for (claim, claims) in [
            ("groups", json!({"sub": "1", "groups": ["ops", 7]})),
            ("groups", json!({"sub": "1", "groups": "ops"})),
            ("realm_access.roles", json!({"sub": "1", "realm_access": {"roles": ["ops"]}})),
            ("https://corp.test/roles", json!({"sub": "1", "https://corp.test/roles": {"ops": {}}})),
        ] {
            let groups = profile(&json!({"sub": "1"}), &claims, &provider(claim)).unwrap().groups;
            assert_eq!(groups, BTreeSet::from(["ops".to_owned()]), "{claims}");
        }
    }
}
