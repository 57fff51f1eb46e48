//! Derives the names of apps, volumes and secrets from the names of files and services, and lists names.

/// Converts a directory or file name to a label for use as an app name; `None` if nothing is left.
pub fn label_from(name: &str) -> Option<String> {
    let mut label = String::new();
    for c in name.chars().flat_map(char::to_lowercase) {
        if c.is_ascii_lowercase() || c.is_ascii_digit() {
            label.push(c);
        } else if !label.is_empty() && !label.ends_with('-') {
            label.push('-');
        }
    }
    label.truncate(40);

    let label = label.trim_end_matches('-');
    (!label.is_empty()).then(|| label.to_owned())
}

/// Formats the first few names and the number of remaining ones.
pub fn some_of(names: &[String]) -> String {
    const SHOWN: usize = 5;
    let mut text = names.iter().take(SHOWN).cloned().collect::<Vec<_>>().join(", ");
    if names.len() > SHOWN {
        text.push_str(&format!(" and {} more", names.len() - SHOWN));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directory_name_is_sanitized_to_a_dns_label() {
        for (name, label) in [
            ("My Site", Some("my-site")),
            ("shop", Some("shop")),
            ("...", None),
            ("_a__b_", Some("a-b")),
            ("Été", Some("t")),
        ] {
            assert_eq!(label_from(name).as_deref(), label, "{name}");
        }
        assert_eq!(label_from(&"x".repeat(50)).map(|l| l.len()), Some(40));
    }
}
