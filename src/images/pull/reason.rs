//! Extracts a registry's own explanation from an error response. Pure.

use serde_json::Value;

/// Amazon ECR's denials name a role, an action and a resource, and have about 350 characters.
const CHARACTERS_MAX: usize = 600;
/// Replacing a shorter value would garble unrelated words.
const SECRET_BYTES_MIN: usize = 4;

/// The explanation in a JSON body: the distribution API's `errors`, or the fields of token servers.
pub(super) fn in_json(body: &[u8]) -> Option<String> {
    let body: Value = serde_json::from_slice(body).ok()?;
    let field = |object: &Value, names: &[&str]| {
        names
            .iter()
            .find_map(|name| object[*name].as_str().filter(|text| !text.is_empty()).map(str::to_owned))
    };
    let describe = |error: &Value| {
        let message = field(error, &["message", "code"])?;
        Some(match field(error, &["detail"]).filter(|detail| *detail != message) {
            Some(detail) => format!("{message}: {detail}"),
            None => message,
        })
    };

    let errors: Vec<String> = body["errors"].as_array().into_iter().flatten().filter_map(describe).collect();
    if errors.is_empty() {
        return field(&body, &["details", "error_description", "message", "detail", "error"]);
    }
    Some(errors.join("; "))
}

/// The body itself, unless it is empty, binary, JSON or a web page.
pub(super) fn in_plain_text(body: &[u8]) -> Option<String> {
    let text = std::str::from_utf8(body).ok()?.trim();
    (!text.is_empty() && !text.starts_with(['<', '{', '['])).then(|| text.to_owned())
}

/// Deployers read these errors, but may not know the tenant's passwords.
pub(super) fn redact(text: String, secrets: &[String]) -> String {
    let secrets = secrets.iter().filter(|secret| secret.len() >= SECRET_BYTES_MIN);
    secrets.fold(text, |text, secret| text.replace(secret.as_str(), "[redacted]"))
}

/// One line of limited length, without control characters.
pub(super) fn printable(text: &str) -> String {
    let words = text.split(|c: char| c.is_whitespace() || c.is_control()).filter(|word| !word.is_empty());
    let line = words.collect::<Vec<_>>().join(" ");
    match line.char_indices().nth(CHARACTERS_MAX) {
        Some((end, _)) => format!("{}…", &line[..end]),
        None => line,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn explanations_are_found_in_the_formats_of_common_registries() {
        for (body, expected) in [
            (r#"{"errors": [{"code": "DENIED", "message": "expired", "detail": [1]}]}"#, Some("expired")),
            (
                r#"{"errors": [{"code": "DENIED", "detail": "quota"}, {"message": "b"}]}"#,
                Some("DENIED: quota; b"),
            ),
            (r#"{"details": "account locked"}"#, Some("account locked")),
            (r#"{"error": "invalid_grant", "error_description": "revoked"}"#, Some("revoked")),
            ("Not Authorized\n", Some("Not Authorized")),
            (r#"{"token": "x"}"#, None),
            ("<html>", None),
            ("", None),
        ] {
            let found = in_json(body.as_bytes()).or_else(|| in_plain_text(body.as_bytes()));
            assert_eq!(found.as_deref(), expected, "{body}");
        }
    }

    #[test]
    fn printed_text_is_one_short_line() {
        assert_eq!(printable("a\r\n\u{1b}b "), "a b");
        assert_eq!(printable(&"é".repeat(1000)).chars().count(), CHARACTERS_MAX + 1);
    }
}
