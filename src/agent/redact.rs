//! Redacts secrets from a container's last log lines before they enter the replicated state and
//! status output. The usual case is a password in the URL of an unreachable database.

use super::containers::Given;
use nodectl_model::app::secret::passwords::url_password;
use zeroize::Zeroizing;

/// Shorter values would match almost any text.
pub(crate) const SHORTEST: usize = 3;

/// Replaces each line of each secret value, and the password of a URL, with `[secret NAME]`.
pub fn hide(lines: Vec<String>, given: &Given) -> Vec<String> {
    let mut hidden: Vec<(Zeroizing<String>, String)> = given
        .iter()
        .flat_map(|((name, _), value)| {
            let password = value.as_variable().and_then(url_password).map(str::as_bytes);
            let lines = value.expose().split(|byte| *byte == b'\n').chain(password);
            let text = |line: &[u8]| Zeroizing::new(String::from_utf8_lossy(line).trim().to_owned());
            lines.map(move |line| (text(line), format!("[secret {name}]")))
        })
        .filter(|(part, _)| part.len() >= SHORTEST)
        .collect();

    // Longest first, because one value may contain another.
    hidden.sort_by_key(|(part, _)| std::cmp::Reverse(part.len()));

    let hide =
        |line: String| hidden.iter().fold(line, |line, (part, name)| line.replace(part.as_str(), name));
    lines.into_iter().map(hide).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodectl_model::app::secret::SecretValue;
    use nodectl_model::ids::SecretName;

    #[test]
    fn secret_values_in_log_lines_are_replaced_by_their_names() {
        let given: Given =
            [("pw", "hunter2"), ("longer", "hunter2-more"), ("key", "BEGIN\nabcdef\nEND\n"), ("n", "no")]
                .into_iter()
                .map(|(name, value)| {
                    ((SecretName::new(name).expect("a name"), 1), SecretValue::new(value.as_bytes().to_vec()))
                })
                .collect();

        let lines = ["no route to postgres://u:hunter2@db", "hunter2-more", "key abcdef"].map(str::to_owned);
        assert_eq!(
            hide(lines.to_vec(), &given),
            ["no route to postgres://u:[secret pw]@db", "[secret longer]", "key [secret key]"]
        );
    }
}
