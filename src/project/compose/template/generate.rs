//! The passwords, keys and tokens of a template.
//!
//! Each is derived from the project's seed and the place that asks for it. So a later deploy gets the same values
//! without reading them back, and a variable that a newer template adds does not change the others.

use data_encoding::{BASE64, BASE64URL_NOPAD, HEXLOWER};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};

pub const LOWER: &str = "abcdefghijklmnopqrstuvwxyz";
pub const UPPER: &str = "ABCDEFGHIJKLMNOPQRSTUVWXYZ";
pub const DIGITS: &str = "0123456789";
/// They need no escaping in a URL, since templates put passwords there.
pub const SYMBOLS: &str = "-_.~";
const TOKEN_LIFETIME_SECONDS: u64 = 100 * 365 * 86_400;

pub struct Generator {
    seed: [u8; 32],
    /// The time of the project's first deploy.
    pub created_at_ms: u64,
    pub secrets: Vec<String>,
    /// The random secrets by place, starting with those of earlier deploys.
    pub kept: BTreeMap<String, String>,
    /// The placeholders that [`Self::host`] has returned.
    pub hosts: BTreeSet<String>,
}

impl Generator {
    pub fn new(seed: [u8; 32], created_at_ms: u64) -> Self {
        Self { seed, created_at_ms, secrets: Vec::new(), kept: BTreeMap::new(), hosts: BTreeSet::new() }
    }

    /// Marks a value as secret, and returns it.
    pub fn secret(&mut self, value: String) -> String {
        self.secrets.push(value.clone());
        value
    }

    /// As [`Self::secret`], but a place keeps its first value, even if a newer template asks for another length.
    pub fn lasting_secret(&mut self, place: &str, value: String) -> String {
        let value = self.kept.entry(place.to_owned()).or_insert(value).clone();
        self.secret(value)
    }

    /// A placeholder. The real host depends on the services behind it, which are known only later.
    pub fn host(&mut self, place: &str) -> String {
        let host = format!("{}.template.invalid", super::names::hash(place));
        self.hosts.insert(host.clone());
        host
    }

    /// Text that starts with a character of the first class and, if it is long enough, has one of each.
    pub fn text(&self, place: &str, length: usize, classes: &[&str]) -> String {
        let all = classes.concat();
        let pick = |(index, pair): (usize, &[u8; 2])| {
            let class = classes.get(index).copied().unwrap_or(&all).as_bytes();
            char::from(class[usize::from(u16::from_le_bytes(*pair)) % class.len()])
        };
        self.bytes(place, 2 * length).as_chunks::<2>().0.iter().enumerate().map(pick).collect()
    }

    pub fn hex(&self, place: &str, length: usize) -> String {
        HEXLOWER.encode(&self.bytes(place, length))[..length].to_owned()
    }

    pub fn base64(&self, place: &str, bytes: usize) -> String {
        BASE64.encode(&self.bytes(place, bytes))
    }

    /// Version 4 of RFC 9562.
    pub fn uuid(&self, place: &str) -> String {
        let hex = self.hex(place, 30);
        format!("{}-{}-4{}-a{}-{}", &hex[..8], &hex[8..12], &hex[12..15], &hex[15..18], &hex[18..])
    }

    /// A JSON Web Token (RFC 7519), signed with HS256. `claims` is an object.
    pub fn token(&self, key: &str, mut claims: Value) -> String {
        let issued_at = self.created_at_ms / 1000;
        for (name, default) in [("iat", issued_at), ("exp", issued_at + TOKEN_LIFETIME_SECONDS)] {
            if claims[name].is_null() {
                claims[name] = default.into();
            }
        }

        let parts = [r#"{"alg":"HS256","typ":"JWT"}"#.to_owned(), claims.to_string()];
        let signed = parts.map(|part| BASE64URL_NOPAD.encode(part.as_bytes())).join(".");
        format!("{signed}.{}", BASE64URL_NOPAD.encode(&hmac(key.as_bytes(), signed.as_bytes())))
    }

    pub fn bytes(&self, place: &str, length: usize) -> Vec<u8> {
        let mut bytes = vec![0; length];
        blake3::Hasher::new_keyed(&self.seed).update(place.as_bytes()).finalize_xof().fill(&mut bytes);
        bytes
    }
}

/// HMAC-SHA256 (RFC 2104).
fn hmac(key: &[u8], message: &[u8]) -> Vec<u8> {
    let key = aws_lc_rs::hmac::Key::new(aws_lc_rs::hmac::HMAC_SHA256, key);
    aws_lc_rs::hmac::sign(&key, message).as_ref().to_vec()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signatures_match_the_test_cases_of_rfc_4231() {
        assert_eq!(
            HEXLOWER.encode(&hmac(b"Jefe", b"what do ya want for nothing?")),
            "5bdcc146bf60754e6a042426089575c75a003f089d2739839dec58b964ec3843"
        );
        assert_eq!(
            HEXLOWER.encode(&hmac(&[0xaa; 131], b"Test Using Larger Than Block-Size Key - Hash Key First")),
            "60e431591ee0b67f0d8a26aacbf5b77f8e0bc6213728c5140546040f0ee37f54"
        );
    }
}
