//! Decides from an HTTP response whether lines were delivered, must be sent again, or can never be.

use super::protobuf;
use http::StatusCode;
use serde_json::Value;

/// The errors of Loki's distributor that concern one entry (`pkg/validation/validate.go`), in lower case.
const LOKI_ENTRY_ERRORS: [&str; 3] = ["has timestamp too old", "has timestamp too new", "max entry size"];

pub struct Response {
    pub status: StatusCode,
    pub content_type: String,
    pub body: Vec<u8>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Delivered,
    /// The receiver will never take this many of the lines, and has stored the others.
    Rejected {
        lines: u64,
        reason: String,
    },
    /// The request is refused as a whole, perhaps for one of its lines.
    Invalid(String),
    /// Smaller requests may pass.
    TooLarge(String),
    /// A failure that passes or can be repaired while the lines wait, such as a wrong password or path.
    Retry(String),
}

/// `is_empty` says that the request had no lines.
pub(super) fn judge(response: &Response, is_empty: bool) -> Verdict {
    let Response { status, content_type, body } = response;
    let is_protobuf = content_type.contains("protobuf");
    let json: Value = serde_json::from_slice(body).unwrap_or_default();
    let text = String::from_utf8_lossy(body);
    let reason = |explanation: &str| match readable(explanation).as_str() {
        "" => format!("the server answered {status}"),
        explanation => format!("the server answered {status}: {explanation}"),
    };

    if status.is_success() {
        if !is_protobuf && is_web_page(content_type, &text) {
            return Verdict::Retry(format!(
                "the server answered {status} with a web page, so check the URL: {}",
                readable(&text)
            ));
        }
        let partial = if is_protobuf { protobuf::partial_success(body) } else { partial_success(&json) };
        return match partial {
            None | Some((0, _)) => Verdict::Delivered,
            Some((lines, explanation)) => Verdict::Rejected { lines, reason: reason(&explanation) },
        };
    }

    // Loki's OTLP endpoint sends protobuf without its type. No text starts with the tag of one of these fields.
    let decoded = protobuf::error_message(body).filter(|_| matches!(body.first(), Some(0x08 | 0x12)));
    let explanation = decoded.as_deref().or(json["message"].as_str()).unwrap_or(&text);
    match status.as_u16() {
        300..400 => Verdict::Retry(format!("the server answered {status}: use the final URL")),
        // Loki refuses a push without streams, but only after it has accepted the credentials.
        422 if is_empty => Verdict::Delivered,
        400 => match count_loki_rejections(explanation) {
            Some(lines) => Verdict::Rejected { lines, reason: reason(explanation) },
            None => Verdict::Invalid(reason(explanation)),
        },
        413 => Verdict::TooLarge(reason(explanation)),
        _ => Verdict::Retry(reason(explanation)),
    }
}

/// Web frameworks also give the type of HTML to a plain "OK".
fn is_web_page(content_type: &str, text: &str) -> bool {
    let start = text.trim_start_matches('\u{feff}').trim_start().to_ascii_lowercase();
    (content_type.contains("html") && text.contains('<'))
        || start.starts_with("<!doctype html")
        || start.starts_with("<html")
}

fn partial_success(json: &Value) -> Option<(u64, String)> {
    let partial = &json["partialSuccess"];
    let count = partial.get("rejectedLogRecords").or(partial.get("rejectedSpans"))?;
    let lines = count.as_u64().or_else(|| count.as_str()?.parse().ok())?;
    Some((lines, partial["errorMessage"].as_str().unwrap_or_default().to_owned()))
}

/// Loki stores the valid entries of a push, and answers 400 for the others. `None` for any other error.
fn count_loki_rejections(explanation: &str) -> Option<u64> {
    // From an ingester (`pkg/ingester/stream.go`).
    let totals = explanation.split("total ignored: ").skip(1);
    let ignored = totals.filter_map(|rest| rest.split_once(" out of ")?.0.parse::<u32>().ok());
    let ignored: u64 = ignored.map(u64::from).sum();
    if ignored > 0 {
        return Some(ignored);
    }

    // From the distributor: one error, or groups of them (`GroupedErrors` in `pkg/util/errors.go`).
    let lines = explanation.split("; ").map(|group| {
        let (count, error) = group.split_once(" errors like: ").unwrap_or(("1", group));
        let error = error.to_ascii_lowercase();
        let is_about_entry = LOKI_ENTRY_ERRORS.iter().any(|known| error.contains(known));
        count.trim().parse::<u32>().ok().filter(|_| is_about_entry).map(u64::from)
    });
    lines.sum()
}

/// One line of text, without the markup of an error page.
fn readable(body: &str) -> String {
    let body = body.trim();
    let texts: Vec<&str> = match body.starts_with('<') {
        true => {
            let content = body.find("<body").map_or(body, |start| &body[start..]);
            content.split('<').filter_map(|part| Some(part.split_once('>')?.1)).collect()
        }
        false => vec![body],
    };

    let words = texts.into_iter().flat_map(|text| text.split(|c: char| c.is_whitespace() || c.is_control()));
    words.filter(|word| !word.is_empty()).collect::<Vec<_>>().join(" ")
}

/// The texts are from Loki's source, in the files named above. The protobuf is from Python's opentelemetry-proto
/// and googleapis-common-protos.
#[cfg(test)]
mod tests {
    use super::*;

    fn verdict(status: u16, content_type: &str, body: &[u8]) -> Verdict {
        let status = StatusCode::from_u16(status).unwrap();
        judge(&Response { status, content_type: content_type.into(), body: body.into() }, false)
    }

    fn rejected(lines: u64, reason: &str) -> Verdict {
        Verdict::Rejected { lines, reason: format!("the server answered {reason}") }
    }

    fn retry(reason: &str) -> Verdict {
        Verdict::Retry(format!("the server answered {reason}"))
    }

    #[test]
    fn responses_are_judged_in_the_receivers_own_words() {
        let partial = r#"{"partialSuccess":{"rejectedLogRecords":"2","errorMessage":"too old"}}"#;
        for (status, body, expected) in [
            (204, "", Verdict::Delivered),
            (200, r#"{"partialSuccess":{}}"#, Verdict::Delivered),
            (200, partial, rejected(2, "200 OK: too old")),
            (400, "no\n", Verdict::Invalid("the server answered 400 Bad Request: no".into())),
            (401, r#"{"code":16,"message":"bad\u001btoken"}"#, retry("401 Unauthorized: bad token")),
            (
                503,
                "<html><body><h1>Try\n later</h1></body></html>",
                retry("503 Service Unavailable: Try later"),
            ),
            (308, "", retry("308 Permanent Redirect: use the final URL")),
            (413, "", Verdict::TooLarge("the server answered 413 Payload Too Large".into())),
        ] {
            assert_eq!(verdict(status, "", body.as_bytes()), expected);
        }
    }

    #[test]
    fn protobuf_responses_are_read() {
        let verdict = |status, body| verdict(status, "application/x-protobuf", body);

        assert_eq!(verdict(200, &b""[..]), Verdict::Delivered);
        assert_eq!(verdict(200, b"\n\x0b\x12\tslow down"), Verdict::Delivered);
        assert_eq!(verdict(200, b"\n\x0b\x08\x02\x12\x07too old"), rejected(2, "200 OK: too old"));
        assert_eq!(verdict(401, b"\x08\x10\x12\tbad token"), retry("401 Unauthorized: bad token"));
    }

    #[test]
    fn a_web_page_is_no_delivery() {
        let expected = retry("200 OK with a web page, so check the URL: Log in");

        assert_eq!(verdict(200, "text/html; charset=utf-8", b"<h1>Log in</h1>"), expected);
        assert_eq!(verdict(200, "", b"\n<!DOCTYPE html><body>Log in</body>"), expected);
        assert_eq!(verdict(200, "text/html", b"OK"), Verdict::Delivered);
    }

    #[test]
    fn only_the_entries_that_loki_names_count_as_rejected() {
        let old = "entry for stream '{app=\"shop\"}' has timestamp too old: 2026-01-01T00:00:00Z, oldest \
            acceptable timestamp is: 2026-01-02T00:00:00Z";
        let long = "Max entry size '9' bytes exceeded for stream '{app=\"shop\"}' while adding an entry with \
            length '10' bytes";
        let behind = "entry with timestamp 2026-01-01 00:00:00 +0000 UTC ignored, reason: 'entry too far behind',\n\
            user 'fake', total ignored: 12 out of 500 for stream: {app=\"shop\"}";
        let labels = "entry for stream '{app=\"shop\"}' has 7 label names; limit 5";

        for (explanation, expected) in [
            (old.to_owned(), Some(1)),
            (format!("100 errors like: {long}; 2 errors like: {old}\n"), Some(102)),
            (behind.to_owned(), Some(12)),
            (labels.to_owned(), None),
            (format!("1 errors like: {old}; 1 errors like: {labels}"), None),
            (String::new(), None),
        ] {
            assert_eq!(count_loki_rejections(&explanation), expected, "{explanation}");
        }
    }
}
