//! Removes the values from a URL's query, because they can be passwords or tokens.

/// Returns `url` with `*` in place of each query value. A parameter without a value may be a token itself, so it
/// is replaced whole.
pub fn hide(url: &str) -> String {
    let Some((path, query)) = url.split_once('?') else { return url.to_owned() };
    let parameters = query.split('&').map(|parameter| match parameter.split_once('=') {
        // Base64 ends in `=`.
        Some((name, value)) if !value.trim_matches('=').is_empty() => format!("{name}=*"),
        _ => "*".to_owned(),
    });
    format!("{path}?{}", parameters.collect::<Vec<_>>().join("&"))
}
