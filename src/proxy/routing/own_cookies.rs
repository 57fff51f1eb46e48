//! Hides the cookies of the dashboard and of sign-in from apps.
//!
//! Browsers share cookies between the ports of a host, so an app on the dashboard's host name would get its session.

use http::header::COOKIE;
use http::{HeaderMap, HeaderValue};

/// Removes nodectl's cookies from a request.
pub fn remove(headers: &mut HeaderMap) {
    let lines = headers.get_all(COOKIE).into_iter();
    let pairs = lines.flat_map(|line| line.as_bytes().split(|byte| *byte == b';')).map(<[u8]>::trim_ascii);
    let (own, others): (Vec<&[u8]>, Vec<&[u8]>) = pairs.partition(|pair| is_own(pair));
    if own.is_empty() {
        return;
    }

    let kept = HeaderValue::from_bytes(&others.join(&b"; "[..])).ok().filter(|kept| !kept.is_empty());
    headers.remove(COOKIE);
    headers.extend(kept.map(|kept| (COOKIE, kept)));
}

/// `nodectl dashboard` names its cookie after its port.
fn is_own(pair: &[u8]) -> bool {
    let name = pair.split(|byte| *byte == b'=').next().unwrap_or_default();
    let is_port = |text: &[u8]| str::from_utf8(text).is_ok_and(|text| text.parse::<u16>().is_ok());
    name.starts_with(b"__Host-nodectl")
        || name == b"__Secure-nodectl"
        || name.strip_prefix(b"nodectl-").is_some_and(is_port)
}
