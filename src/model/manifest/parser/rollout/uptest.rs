//! Parses a process's `uptests`.

use crate::app::ProcessSpec;
use crate::app::uptest::UptestSpec;
use crate::manifest::parser::process::{HOUR, duration};
use crate::manifest::parser::reader::{Field, Keys, Section};
use std::time::Duration;

const KEYS: Keys = Keys { known: &["dir", "timeout", "interval"], later: &[], elsewhere: &[] };
const PATH_BYTES_MAX: usize = 255;

pub(in crate::manifest::parser) fn read(process: &Section<'_>, spec: &mut ProcessSpec) {
    spec.uptests = process.get("uptests").and_then(|field| uptests(&field));
}

fn uptests(field: &Field<'_>) -> Option<UptestSpec> {
    if !field.is_table() {
        return Some(UptestSpec::new(directory(field)?));
    }

    let section = field.section(field.inside(), "")?;
    section.check_keys(&KEYS);
    let Some(dir) = section.get("dir") else {
        field.fail("needs a directory, such as dir = \"/app/uptests\"");
        return None;
    };

    let mut spec = UptestSpec::new(directory(&dir)?);
    if let Some(field) = section.get("timeout") {
        spec.timeout = duration(&field, Duration::from_millis(100), HOUR, "30s")?;
    }
    if let Some(field) = section.get("interval") {
        spec.interval = duration(&field, Duration::from_secs(10), 7 * 24 * HOUR, "1h")?;
    }

    Some(spec)
}

fn directory(field: &Field<'_>) -> Option<String> {
    let path = field.string("a directory in the image", "\"/app/uptests\"")?;
    let trimmed = path.trim_end_matches('/');
    if path.len() > PATH_BYTES_MAX {
        field.fail(format_args!("is longer than {PATH_BYTES_MAX} bytes"));
    } else if !trimmed.starts_with('/') || path.contains(char::is_control) {
        field.fail(format_args!(
            "must be the absolute path of a directory in the image, such as \"/app/uptests\"; it is {path:?}"
        ));
    } else {
        return Some(trimmed.to_owned());
    }

    None
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(value: &str) -> Result<UptestSpec, String> {
        let text = format!("app = 'shop'\n[process.web]\nuptests = {value}");
        let manifest = crate::manifest::parse("nodectl.toml", &text);
        let manifest = manifest.map_err(|errors| errors[0].to_string())?;
        Ok(manifest.spec.processes.into_values().find_map(|process| process.uptests).unwrap())
    }

    #[test]
    fn a_path_or_a_table_is_accepted() {
        assert_eq!(parse("'/u/'"), Ok(UptestSpec::new("/u".into())));
        let spec = parse("{ dir = '/u', timeout = '5s', interval = '10m' }").unwrap();
        assert_eq!((spec.timeout.as_secs(), spec.interval.as_secs()), (5, 600));
    }

    #[test]
    fn bad_values_are_refused_with_the_line() {
        for (value, problem) in [
            ("'uptests'", "must be the absolute path"),
            ("'/'", "must be the absolute path"),
            ("true", "must be a directory in the image in quotes"),
            ("{ timeout = '5s' }", "needs a directory"),
            ("{ dir = '/u', timeout = '0s' }", "must be from \"100ms\""),
            ("{ dir = '/u', timout = '1s' }", "did you mean \"timeout\""),
        ] {
            let error = parse(value).unwrap_err();
            assert!(error.starts_with("nodectl.toml:3: ") && error.contains(problem), "{error}");
        }
    }
}
