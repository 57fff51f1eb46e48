//! Values that a browser holds for the cluster, as `BASE64(JSON).MAC`. Anyone can read them, and only the
//! holders of the key can make them.

use data_encoding::BASE64URL_NOPAD;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::fmt;
use zeroize::Zeroize;

/// A value that can be signed.
pub trait Signed: Serialize + DeserializeOwned {
    /// Unique to the type, so that a value of one type never passes for another.
    const PURPOSE: &'static str;

    fn expires_at_ms(&self) -> u64;
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Key(pub [u8; 32]);

impl Key {
    pub fn sign<T: Signed>(&self, value: &T) -> String {
        let json = serde_json::to_vec(value).expect("signed types serialize to JSON");
        let payload = BASE64URL_NOPAD.encode(&json);
        let mac = BASE64URL_NOPAD.encode(self.mac(T::PURPOSE, &payload).as_bytes());
        format!("{payload}.{mac}")
    }

    /// The value, if it was signed with this key and has not expired.
    pub fn verify<T: Signed>(&self, text: &str, now_ms: u64) -> Option<T> {
        let (payload, mac) = text.split_once('.')?;
        let mac: [u8; 32] = BASE64URL_NOPAD.decode(mac.as_bytes()).ok()?.try_into().ok()?;
        // Hashes compare in constant time.
        if self.mac(T::PURPOSE, payload) != blake3::Hash::from(mac) {
            return None;
        }

        let value: T = serde_json::from_slice(&BASE64URL_NOPAD.decode(payload.as_bytes()).ok()?).ok()?;
        (now_ms < value.expires_at_ms()).then_some(value)
    }

    fn mac(&self, purpose: &str, payload: &str) -> blake3::Hash {
        let mut hasher = blake3::Hasher::new_keyed(&self.0);
        hasher.update(purpose.as_bytes()).update(&[0]).update(payload.as_bytes());
        hasher.finalize()
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Key")
    }
}

impl Drop for Key {
    fn drop(&mut self) {
        self.0.zeroize();
    }
}

/// The names and values of a request's cookies. It splits bytes, so that a malformed cookie, which a site on a
/// sibling host can set, hides no other.
pub fn cookies(headers: &http::HeaderMap) -> impl Iterator<Item = (&str, &str)> {
    let lines = headers.get_all(http::header::COOKIE).into_iter();
    let pairs = lines.flat_map(|line| line.as_bytes().split(|byte| *byte == b';'));
    pairs.filter_map(|pair| str::from_utf8(pair.trim_ascii()).ok()?.split_once('='))
}

pub fn cookie<'a>(headers: &'a http::HeaderMap, name: &str) -> Option<&'a str> {
    cookies(headers).find(|(other, _)| *other == name).map(|(_, value)| value)
}

/// The `Set-Cookie` value for a name that starts with `__Host-`. Browsers accept such a cookie only from the
/// host itself, over HTTPS. An age of zero removes it.
pub fn host_cookie(name: &str, value: &str, age_seconds: u64) -> String {
    format!("{name}={value}; Path=/; Max-Age={age_seconds}; Secure; HttpOnly; SameSite=Lax")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Expiry<const IS_OTHER: bool>(u64);

    impl<const IS_OTHER: bool> Signed for Expiry<IS_OTHER> {
        const PURPOSE: &'static str = if IS_OTHER { "other" } else { "own" };

        fn expires_at_ms(&self) -> u64 {
            self.0
        }
    }

    #[test]
    fn value_is_valid_only_unchanged_in_time_and_for_its_key_and_purpose() {
        let key = Key([1; 32]);
        let text = key.sign(&Expiry::<false>(10));
        let extended = format!("{}.{}", BASE64URL_NOPAD.encode(b"99"), text.split_once('.').unwrap().1);

        assert_eq!(key.verify(&text, 9), Some(Expiry::<false>(10)));
        assert_eq!(key.verify::<Expiry<false>>(&text, 10), None);
        assert_eq!(key.verify::<Expiry<true>>(&text, 9), None);
        assert_eq!(Key([2; 32]).verify::<Expiry<false>>(&text, 9), None);
        for invalid in [extended.as_str(), "", ".", "é.é", &text[..text.len() - 1]] {
            assert_eq!(key.verify::<Expiry<false>>(invalid, 9), None, "{invalid}");
        }
    }

    #[test]
    fn malformed_cookie_neither_hides_nor_imitates_another() {
        let line = http::HeaderValue::from_bytes(b"a=\xff; \xc2\xa0name=planted; name=real").unwrap();
        let headers = http::HeaderMap::from_iter([(http::header::COOKIE, line)]);

        assert_eq!(cookie(&headers, "name"), Some("real"));
    }
}
