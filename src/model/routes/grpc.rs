//! The status of a gRPC call, which travels in its response's trailers, or in the headers if there is no body.

use http::{HeaderMap, StatusCode};
use std::fmt;
use std::time::Duration;

/// By code: the name, and the HTTP status of `google.rpc.Code`. The 5xx ones are OpenTelemetry's server errors.
const STATUSES: [(&str, u16); 17] = [
    ("OK", 200),
    ("CANCELLED", 499),
    ("UNKNOWN", 500),
    ("INVALID_ARGUMENT", 400),
    ("DEADLINE_EXCEEDED", 504),
    ("NOT_FOUND", 404),
    ("ALREADY_EXISTS", 409),
    ("PERMISSION_DENIED", 403),
    ("RESOURCE_EXHAUSTED", 429),
    ("FAILED_PRECONDITION", 400),
    ("ABORTED", 409),
    ("OUT_OF_RANGE", 400),
    ("UNIMPLEMENTED", 501),
    ("INTERNAL", 500),
    ("UNAVAILABLE", 503),
    ("DATA_LOSS", 500),
    ("UNAUTHENTICATED", 401),
];

/// One of gRPC's status codes. It is displayed as its name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Status(u8);

impl Status {
    pub const OK: Self = Self(0);
    pub const UNKNOWN: Self = Self(2);
    pub const DEADLINE_EXCEEDED: Self = Self(4);
    pub const UNIMPLEMENTED: Self = Self(12);
    pub const INTERNAL: Self = Self(13);

    /// Reads `grpc-status`. An invalid value is `UNKNOWN`, as it is for gRPC's clients.
    pub fn of(fields: &HeaderMap) -> Option<Self> {
        let code = fields.get("grpc-status")?.to_str().ok().and_then(|text| text.parse::<u8>().ok());
        Some(code.filter(|code| usize::from(*code) < STATUSES.len()).map_or(Self::UNKNOWN, Self))
    }

    pub fn code(self) -> u8 {
        self.0
    }

    /// The HTTP status with the same meaning: 4xx for a client's mistake, and 5xx for a server's fault.
    pub fn http_status(self) -> StatusCode {
        StatusCode::from_u16(STATUSES[usize::from(self.0)].1).expect("the table has valid statuses")
    }
}

impl fmt::Display for Status {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(STATUSES[usize::from(self.0)].0)
    }
}

/// Whether a request or a response is gRPC. gRPC-Web (`application/grpc-web`) is not: it needs no HTTP/2.
pub fn is_grpc(headers: &HeaderMap) -> bool {
    let media_type = headers.get(http::header::CONTENT_TYPE);
    let rest = media_type.and_then(|value| value.as_bytes().strip_prefix(b"application/grpc"));
    matches!(rest, Some([] | [b'+' | b';', ..]))
}

/// A request's `grpc-timeout`, which has digits and a unit (gRPC over HTTP/2, "Requests").
pub fn timeout(headers: &HeaderMap) -> Option<Duration> {
    let text = headers.get("grpc-timeout")?.to_str().ok()?;
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    let unit = match unit {
        "H" => Duration::from_secs(3600),
        "M" => Duration::from_secs(60),
        "S" => Duration::from_secs(1),
        "m" => Duration::from_millis(1),
        "u" => Duration::from_micros(1),
        "n" => Duration::from_nanos(1),
        _ => return None,
    };
    unit.checked_mul(digits.parse().ok()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(value: &str) -> Status {
        let mut fields = HeaderMap::new();
        fields.insert("grpc-status", value.parse().unwrap());
        Status::of(&fields).unwrap()
    }

    #[test]
    fn only_faults_of_the_server_are_server_errors() {
        let all = (0..17).map(|code| status(&code.to_string()));
        let faults: Vec<String> =
            all.filter(|it| it.http_status().is_server_error()).map(|it| it.to_string()).collect();
        assert_eq!(
            faults.join(" "),
            "UNKNOWN DEADLINE_EXCEEDED UNIMPLEMENTED INTERNAL UNAVAILABLE DATA_LOSS"
        );
    }

    #[test]
    fn invalid_status_is_unknown() {
        for value in ["17", "300", "-1", "", "OK"] {
            assert_eq!(status(value), Status::UNKNOWN, "{value}");
        }
        assert_eq!(Status::of(&HeaderMap::new()), None);
    }
}
