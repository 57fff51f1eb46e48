//! Decides from an HTTP response whether lines were delivered, must be sent again, or can never be.

use serde_json::Value;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    Delivered,
    /// The receiver will never take some of the lines, or all if the number is `None`.
    Rejected {
        lines: Option<u64>,
        reason: String,
    },
    /// Smaller requests may pass.
    TooLarge(String),
    Retry(String),
}

/// Only "400 Bad Request" is final: OTLP forbids repeating it, and Loki has stored the valid lines by then.
/// Other refusals, such as a wrong password or path, can be repaired while the lines wait.
pub fn judge(status: http::StatusCode, body: &[u8]) -> Verdict {
    let json: Value = serde_json::from_slice(body).unwrap_or_default();
    let reason = |explanation: &str| match readable(explanation).as_str() {
        "" => format!("the server answered {status}"),
        explanation => format!("the server answered {status}: {explanation}"),
    };

    if status.is_success() {
        let partial = &json["partialSuccess"];
        let count = &partial["rejectedLogRecords"];
        return match count.as_u64().or_else(|| count.as_str()?.parse().ok()) {
            None | Some(0) => Verdict::Delivered,
            lines => {
                Verdict::Rejected { lines, reason: reason(partial["errorMessage"].as_str().unwrap_or("")) }
            }
        };
    }

    let text = String::from_utf8_lossy(body);
    let reason = reason(json["message"].as_str().unwrap_or(&text));
    // Go's servers and nginx give this status to plain HTTP on a TLS port, where no line was looked at.
    let is_wrong_scheme = reason.contains("HTTPS server") || reason.contains("HTTPS port");
    match status.as_u16() {
        300..400 => Verdict::Retry(format!("the server answered {status}: use the final URL")),
        400 if !is_wrong_scheme => Verdict::Rejected { lines: None, reason },
        413 => Verdict::TooLarge(reason),
        _ => Verdict::Retry(reason),
    }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_invalid_lines_are_given_up() {
        let rejected = |lines, reason: &str| Verdict::Rejected {
            lines,
            reason: format!("the server answered {reason}"),
        };
        let retry = |reason: &str| Verdict::Retry(format!("the server answered {reason}"));

        for (status, body, expected) in [
            (204, "", Verdict::Delivered),
            (200, r#"{"partialSuccess":{}}"#, Verdict::Delivered),
            (
                200,
                r#"{"partialSuccess":{"rejectedLogRecords":"2","errorMessage":"too old"}}"#,
                rejected(Some(2), "200 OK: too old"),
            ),
            (400, "entry too far behind\n", rejected(None, "400 Bad Request: entry too far behind")),
            (
                400,
                "Client sent an HTTP request to an HTTPS server.",
                retry("400 Bad Request: Client sent an HTTP request to an HTTPS server."),
            ),
            (401, r#"{"code":16,"message":"bad\u001btoken"}"#, retry("401 Unauthorized: bad token")),
            (
                503,
                "<html><body><h1>Try\n later</h1></body></html>",
                retry("503 Service Unavailable: Try later"),
            ),
            (308, "", retry("308 Permanent Redirect: use the final URL")),
            (413, "", Verdict::TooLarge("the server answered 413 Payload Too Large".into())),
        ] {
            assert_eq!(judge(http::StatusCode::from_u16(status).unwrap(), body.as_bytes()), expected);
        }
    }
}
