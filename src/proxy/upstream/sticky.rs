//! The release affinity cookie, such as `_rel1f3a9c2d=13`. Its name contains a hash of the process,
//! since several may share a host, and its value is the release number. A forged cookie can only
//! select a release that already gets traffic. App cookies are untouched.
//!
//! A route with `sticky = true` sets a second cookie of the same form, `_ins1f3a9c2d=42`, for the instance.

use http::header::{CACHE_CONTROL, COOKIE, SET_COOKIE};
use http::{HeaderMap, HeaderValue};
use nodectl_model::ids::{InstanceId, ProcessKey, ReleaseNumber};

/// Returns the cookie name, which is the same on every node and in every version.
pub fn name(key: &ProcessKey) -> String {
    prefixed_name("_rel", key)
}

pub fn prefixed_name(prefix: &str, key: &ProcessKey) -> String {
    let text = format!("{}/{}/{}", key.app.tenant, key.app.app, key.process);
    // 32-bit FNV-1a. On a collision, two processes of one host would read each other's numbers.
    let hash = text.bytes().fold(0x811c_9dc5u32, |hash, b| (hash ^ u32::from(b)).wrapping_mul(0x0100_0193));
    format!("{prefix}{hash:08x}")
}

/// Returns the release that the client's cookie names.
pub fn release(headers: &HeaderMap, name: &str) -> Option<ReleaseNumber> {
    number(headers, name).map(ReleaseNumber)
}

/// Returns the instance that a client is pinned to.
pub fn instance(headers: &HeaderMap, key: &ProcessKey) -> Option<InstanceId> {
    number(headers, &prefixed_name("_ins", key)).map(InstanceId)
}

pub fn number(headers: &HeaderMap, name: &str) -> Option<u64> {
    let pairs = headers.get_all(COOKIE).iter().flat_map(|value| value.as_bytes().split(|b| *b == b';'));
    let mut values =
        pairs.filter_map(|pair| pair.trim_ascii().strip_prefix(name.as_bytes())?.strip_prefix(b"="));
    let value = values.next()?;
    let digits = !value.is_empty() && value.iter().all(u8::is_ascii_digit);
    let number = std::str::from_utf8(value).ok().filter(|_| digits)?;
    number.parse().ok()
}

/// Adds the release cookie beside the app's own cookies. Skips responses that shared caches may store, since
/// all their clients would be pinned to that release.
pub fn set(headers: &mut HeaderMap, name: &str, release: ReleaseNumber) {
    set_number(headers, name, release.0);
}

/// Pins a client to an instance, under the same conditions as [`set`].
pub fn set_instance(headers: &mut HeaderMap, key: &ProcessKey, instance: InstanceId) {
    set_number(headers, &prefixed_name("_ins", key), instance.0);
}

pub fn set_number(headers: &mut HeaderMap, name: &str, number: u64) {
    let is_shared = |value: &HeaderValue| {
        let text = value.as_bytes().to_ascii_lowercase();
        [&b"public"[..], b"s-maxage"].iter().any(|word| text.windows(word.len()).any(|w| w == *word))
    };
    if headers.get_all(CACHE_CONTROL).iter().any(is_shared) {
        return;
    }

    let cookie = format!("{name}={number}; Path=/; HttpOnly; SameSite=Lax");
    if let Ok(cookie) = HeaderValue::try_from(cookie) {
        headers.append(SET_COOKIE, cookie);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodectl_model::ids::{AppKey, AppName, ProcessName, TenantName};

    #[test]
    fn cookie_name_is_stable_and_unique_per_process() {
        let key = |app: &str, process: &str| ProcessKey {
            app: AppKey { tenant: TenantName::default_tenant(), app: AppName::new(app).unwrap() },
            process: ProcessName::new(process).unwrap(),
        };
        assert_eq!(name(&key("shop", "web")), "_relf6a4ce96");
        assert_ne!(name(&key("shop", "web")), name(&key("shop", "api")));
    }

    #[test]
    fn release_cookie_needs_exact_name_and_numeric_value() {
        for (cookies, expected) in [
            (&["_r=13"][..], Some(13)),
            (&["a=1; _r=13; b=2"], Some(13)),
            (&["a=1", "b=2;_r=13"], Some(13)),
            (&[], None),
            (&["x_r=13"], None),
            (&["_rx=13"], None),
            (&["_r="], None),
            (&["_r=+13"], None),
            (&["_r=13x"], None),
            (&["_r=99999999999999999999999"], None),
            (&["_r=x; _r=13"], None),
        ] {
            let headers = cookies.iter().map(|c| (COOKIE, HeaderValue::from_static(c))).collect();
            assert_eq!(release(&headers, "_r"), expected.map(ReleaseNumber), "{cookies:?}");
        }
    }

    #[test]
    fn sticky_cookie_keeps_app_cookies_and_skips_cacheable_responses() {
        let mut headers = HeaderMap::from_iter([(SET_COOKIE, HeaderValue::from_static("own=1"))]);
        set(&mut headers, "_r", ReleaseNumber(7));
        let all: Vec<_> = headers.get_all(SET_COOKIE).iter().collect();
        assert_eq!(all, ["own=1", "_r=7; Path=/; HttpOnly; SameSite=Lax"]);
        let mut headers =
            HeaderMap::from_iter([(CACHE_CONTROL, HeaderValue::from_static("Public, max-age=9"))]);
        set(&mut headers, "_r", ReleaseNumber(7));
        assert!(!headers.contains_key(SET_COOKIE));
    }
}
