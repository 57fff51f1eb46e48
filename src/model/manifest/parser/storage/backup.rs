//! Parses a volume's `backup`: `false`, a schedule, or a table.

use crate::app::backup::{BackupSpec, parse_retention, parse_schedule};
use crate::app::job::schedule::find_zone;
use crate::app::volume::Mount;
use crate::manifest::parser::process::{HOUR, duration};
use crate::manifest::parser::reader::{Field, Keys, Section};
use std::time::Duration;

const BACKUP_KEYS: Keys = Keys {
    known: &["schedule", "timezone", "retention", "exclude", "dump", "dump_timeout", "max_pause", "drill"],
    later: &[],
    elsewhere: &[(&["keep", "retain"], "retention = \"30d\""), (&["command"], "dump = \"…\"")],
};
const PAUSE_MAX: Duration = Duration::from_secs(60);
const EXCLUDED_MAX: usize = 64;
const PATH_BYTES_MAX: usize = 1024;

/// The volume's name and settings, unless it has the default ones.
pub(crate) fn read(volume: &Section<'_>, mount: &Mount) -> Option<(String, BackupSpec)> {
    let field = volume.get("backup")?;
    let Some(name) = mount.volume_name() else {
        field.fail("needs a named volume: a tmpfs or a host path is never backed up");
        return None;
    };

    let spec = match field.scalar_text().as_deref() {
        Some("true") => BackupSpec::default(),
        Some("false" | "off" | "never") => BackupSpec { is_opted_out: true, ..BackupSpec::default() },
        _ if field.is_string() => BackupSpec { schedule: schedule(&field), ..BackupSpec::default() },
        _ if field.is_table() => table(&field.section(field.inside(), "{ retention = \"90d\" }")?, mount),
        _ => {
            field.wrong("false, a schedule such as \"hourly\", or a table such as { retention = \"90d\" }")?
        }
    };
    (spec != BackupSpec::default()).then(|| (name.to_owned(), spec))
}

fn table(section: &Section<'_>, mount: &Mount) -> BackupSpec {
    section.check_keys(&BACKUP_KEYS);
    if let Some(field) = section.get("dump_timeout").filter(|_| section.get("dump").is_none()) {
        field.fail("has no effect without a dump command");
    }

    let zone = section.get("timezone");
    let zone = zone.and_then(|field| field.quantity("a time zone", "\"Europe/Berlin\"", find_zone));
    let span = |key: &str, min: Duration, max: Duration, example: &str| {
        section.get(key).and_then(|field| duration(&field, min, max, example))
    };
    BackupSpec {
        is_opted_out: false,
        schedule: section.get("schedule").and_then(|field| schedule(&field)),
        timezone: zone.map(|zone| zone.iana_name().unwrap_or("UTC").to_owned()),
        retention: section
            .get("retention")
            .and_then(|field| field.quantity("a period with its unit", "\"30d\"", parse_retention)),
        exclude: section.get("exclude").and_then(|field| exclude(&field, mount)).unwrap_or_default(),
        dump: section.get("dump").and_then(|field| field.command()).unwrap_or_default(),
        dump_timeout: span("dump_timeout", Duration::from_secs(1), 24 * HOUR, "2h"),
        max_pause: span("max_pause", Duration::ZERO, PAUSE_MAX, "5s"),
        skips_drills: section.get("drill").and_then(|field| field.boolean()) == Some(false),
    }
}

/// Each path may be relative to the mount point, or be the one that the container sees.
fn exclude(field: &Field<'_>, mount: &Mount) -> Option<Vec<String>> {
    let paths = field.strings("paths", "[\"cache\"]")?;
    if paths.len() > EXCLUDED_MAX {
        field.fail(format_args!("has {} entries; the limit is {EXCLUDED_MAX}", paths.len()));
        return None;
    }

    let prefix = format!("{}/", mount.path);
    let mut excluded = Vec::new();
    for path in &paths {
        let plain = path.strip_prefix(&prefix).unwrap_or(path).trim_start_matches("./").trim_end_matches('/');
        let is_below = plain.split('/').all(|part| !matches!(part, "" | "." | ".."));
        if !is_below || plain.contains(['*', '?', '\0']) || plain.len() > PATH_BYTES_MAX {
            field.fail(format_args!("has {path:?}: write a path below {}, without patterns", mount.path));
        }
        excluded.push(plain.to_owned());
    }
    Some(excluded)
}

fn schedule(field: &Field<'_>) -> Option<String> {
    field.quantity("a schedule", "\"30 2 * * *\"", parse_schedule)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::manifest::parse;

    fn read_volume(volume: &str) -> Result<Option<BackupSpec>, String> {
        let text = format!("app = 'shop'\n[process.db]\nvolumes = [{{ path = '/data', {volume} }}]");
        let manifest = parse("nodectl.toml", &text).map_err(|errors| errors[0].to_string())?;
        Ok(manifest.spec.processes.values().find_map(|process| process.backups.get("data").cloned()))
    }

    fn read_backup(value: &str) -> Result<Option<BackupSpec>, String> {
        read_volume(&format!("name = 'data', backup = {value}"))
    }

    #[test]
    fn every_form_is_read_and_written_back() {
        let table = "{ schedule = '30 2 * * *', timezone = 'europe/berlin', retention = '8 weeks', \
                     dump = ['sh', '-c', 'echo \"a\\b\"'], dump_timeout = '2h', max_pause = '0s', drill = false }";
        for value in ["false", "'hourly'", table] {
            let spec = read_backup(value).unwrap().unwrap();
            assert_eq!(read_backup(&spec.to_toml()), Ok(Some(spec)), "{value}");
        }

        let spec = read_backup("{ exclude = ['./cache/', '/data/tmp/a b'] }").unwrap().unwrap();
        assert_eq!(spec.to_toml(), r#"{ exclude = ["cache", "tmp/a b"] }"#);

        assert_eq!(read_backup("true"), Ok(None));
        assert_eq!(read_backup("{}"), Ok(None));
        assert_eq!(read_backup(table).unwrap().unwrap().timezone.as_deref(), Some("Europe/Berlin"));
    }

    #[test]
    fn invalid_values_are_refused_with_their_cause() {
        for (value, problem) in [
            ("7", "must be false, a schedule"),
            ("{ keep = '7d' }", "retention = \"30d\""),
            ("{ retention = 7 }", "such as \"30d\""),
            ("{ schedule = '5s' }", "at least a minute"),
            ("{ exclude = ['*.log'] }", "without patterns"),
            ("{ exclude = ['/database'] }", "a path below /data"),
            ("{ exclude = ['a/../..'] }", "a path below /data"),
            ("{ dump = '' }", "must name a program"),
            ("{ dump_timeout = '1h' }", "without a dump command"),
            ("{ max_pause = '2m' }", "must be from"),
        ] {
            let error = read_backup(value).unwrap_err();
            assert!(error.starts_with("nodectl.toml:3: ") && error.contains(problem), "{value}: {error}");
        }
        assert!(read_volume("tmpfs = '1MB', backup = false").unwrap_err().contains("needs a named volume"));
    }
}
