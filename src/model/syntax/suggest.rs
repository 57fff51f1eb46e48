//! "Did you mean": the known name nearest to one that was mistyped.

/// The candidate that `name` is most likely a typo of; `None` if none is close enough.
pub fn nearest<'a>(name: &str, candidates: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    // Longer than any known name, so not worth comparing.
    if name.len() > 64 {
        return None;
    }

    // Allow one edit per three letters, at least one: `cout` is near `count`, `foo` near nothing.
    let reach = (name.chars().count() / 3).max(1);
    let name = name.to_lowercase();
    candidates
        .into_iter()
        .filter_map(|candidate| {
            let distance = strsim::damerau_levenshtein(&name, candidate);
            let is_part = name.len() >= 4 && candidate.starts_with(&name);
            (distance <= reach || is_part).then_some((distance, candidate))
        })
        .min()
        .map(|(_, candidate)| candidate)
}

#[cfg(test)]
mod tests {
    use super::nearest;

    #[test]
    fn typos_get_a_suggestion_and_unrelated_words_do_not() {
        let known = ["command", "count", "cpu", "cpu_max", "memory"];
        for (typed, meant) in [
            ("cout", Some("count")),
            ("Count", Some("count")),
            ("cuont", Some("count")),
            ("comand", Some("command")),
            ("memo", Some("memory")),
            ("cpux", Some("cpu")),
            ("zebra", None),
            ("", None),
        ] {
            assert_eq!(nearest(typed, known), meant, "{typed}");
        }
    }
}
