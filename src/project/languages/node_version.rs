//! The Node.js version in `.nvmrc` or `.node-version`. Heroku's buildpacks read only `engines.node`.

pub const FILES: [&str; 2] = [".nvmrc", ".node-version"];

/// The names of the long-term releases 4, 6, 8 and so on.
const LTS_NAMES: [&str; 11] = [
    "argon", "boron", "carbon", "dubnium", "erbium", "fermium", "gallium", "hydrogen", "iron", "jod",
    "krypton",
];

/// Converts the text of such a file to a range for `engines.node`. `None` unless it names a release line or version.
pub fn range(text: &str) -> Option<String> {
    let lines = text.lines().filter_map(|line| line.split('#').next());
    let version = lines.map(str::trim).find(|line| !line.is_empty())?.to_lowercase();
    if let Some(name) = version.strip_prefix("lts/") {
        let index = LTS_NAMES.iter().position(|known| *known == name)?;
        return Some(format!("{}.x", 4 + 2 * index));
    }

    let version = version.trim_start_matches('v').trim_end_matches(".x");
    let numbers: Vec<u32> = version.split('.').map(|part| part.parse().ok()).collect::<Option<_>>()?;
    match numbers.len() {
        1 | 2 => Some(format!("{version}.x")),
        3 => Some(version.to_owned()),
        _ => None,
    }
}

/// Whether a result of [`range`] is older than Node.js 20, which current build tools need.
pub fn is_obsolete(range: &str) -> bool {
    range.split('.').next().is_some_and(|major| major.parse::<u32>().is_ok_and(|major| major < 20))
}

#[cfg(test)]
mod tests {
    #[test]
    fn spellings_of_nvm_become_ranges() {
        for (text, expected) in [
            ("v20.11.1\r\n", Some("20.11.1")),
            ("# team\n22 # current", Some("22.x")),
            ("18.17.x", Some("18.17.x")),
            ("lts/Iron", Some("20.x")),
            ("lts/*", None),
            ("system", None),
            ("", None),
        ] {
            assert_eq!(super::range(text).as_deref(), expected, "{text}");
        }
    }
}
