//! Replaces known secret values in an app's output.

use std::collections::{BTreeMap, BTreeSet};

/// Shorter values, such as `true` or a port, occur in other text by chance.
const VALUE_BYTES_MIN: usize = 6;
const REPLACEMENT: &[u8] = b"[secret]";

/// The values to hide.
#[derive(Default)]
pub struct KnownSecrets {
    /// By their first bytes, so that the time for a line hardly depends on their number.
    by_start: BTreeMap<Vec<u8>, BTreeSet<Vec<u8>>>,
}

impl KnownSecrets {
    /// Adds each line of `value`, since a log has them apart.
    pub fn add(&mut self, value: &[u8]) {
        for line in value.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii) {
            if let Some(start) = line.get(..VALUE_BYTES_MIN) {
                self.by_start.entry(start.to_vec()).or_default().insert(line.to_vec());
            }
        }
    }

    /// Redacts a whole line.
    pub fn hide(&self, line: &[u8]) -> Vec<u8> {
        self.hide_part(&mut Vec::new(), line, false)
    }

    /// Redacts the next part of a text. If the text `continues`, an end that may start a secret stays in `held`,
    /// which the next call must get.
    pub fn hide_part(&self, held: &mut Vec<u8>, part: &[u8], continues: bool) -> Vec<u8> {
        let mut text = std::mem::take(held);
        text.extend_from_slice(part);

        let mut shown = Vec::with_capacity(text.len());
        let mut rest = &text[..];
        while let Some(first) = rest.first() {
            if continues && self.may_start_secret(rest) {
                held.extend_from_slice(rest);
                break;
            }

            let candidates = rest.get(..VALUE_BYTES_MIN).and_then(|start| self.by_start.get(start));
            // One value may start with another, and then sorts after it.
            match candidates.and_then(|values| values.iter().rfind(|value| rest.starts_with(value))) {
                Some(value) => {
                    shown.extend_from_slice(REPLACEMENT);
                    rest = &rest[value.len()..];
                }
                None => {
                    shown.push(*first);
                    rest = &rest[1..];
                }
            }
        }
        shown
    }

    fn may_start_secret(&self, text: &[u8]) -> bool {
        let is_longer = |value: &Vec<u8>| value.len() > text.len() && value.starts_with(text);
        match text.get(..VALUE_BYTES_MIN) {
            Some(start) => self.by_start.get(start).is_some_and(|values| values.iter().any(is_longer)),
            None => self.by_start.keys().any(is_longer),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn known() -> KnownSecrets {
        let mut known = KnownSecrets::default();
        for value in ["hunter2", "hunter2-more", "true", "BEGIN KEY\r\nabcdefgh\nEND\n"] {
            known.add(value.as_bytes());
        }
        known
    }

    #[test]
    fn secrets_are_hidden_but_short_values_are_not() {
        for (line, expected) in [
            ("postgres://u:hunter2@db", "postgres://u:[secret]@db"),
            ("hunter2-more hunter2-less", "[secret] [secret]-less"),
            (r#"{"key":"BEGIN KEY\r\nabcdefgh\nEND"}"#, r#"{"key":"[secret]\r\n[secret]\nEND"}"#),
            ("debug=true hunter", "debug=true hunter"),
        ] {
            assert_eq!(String::from_utf8(known().hide(line.as_bytes())).unwrap(), expected);
        }
    }

    #[test]
    fn secret_is_hidden_wherever_its_line_is_split() {
        let line = b"a hunter2-more b hunt";
        for at in 0..=line.len() {
            let mut held = Vec::new();
            let mut shown = known().hide_part(&mut held, &line[..at], true);
            shown.extend(known().hide_part(&mut held, &line[at..], false));
            assert_eq!(shown, b"a [secret] b hunt", "{at}");
        }
    }
}
