//! Process keys that mirror `docker run` flags. Each is declared once, in the table below.

use super::networking::udp;
use super::project;
use super::reader::{Field, Keys, Section};
use super::storage::files;
use super::storage::volumes::size_of;
use crate::app::restart::Restart;
use crate::app::{ContainerOptions, MetricsPage};

/// Derives the lists of known keys, the parser and a job's overrides.
///
/// A row is `"key" => field, parse;`. `parse` reports its own errors and returns `None` after
/// one; an absent key leaves the field at its default.
macro_rules! container_keys {
    (
        processes_and_jobs { $($shared_key:literal => $shared_field:ident, $shared_parse:path;)* }
        processes_only { $($key:literal => $field:ident, $parse:path;)* }
    ) => {
        pub(super) const KEYS: &[&str] = &[$($shared_key,)* $($key,)*];
        pub(crate) const JOB_KEYS: &[&str] = &[$($shared_key,)*];

        pub(super) fn read(section: &Section<'_>) -> ContainerOptions {
            ContainerOptions {
                $($shared_field: read_key(section, $shared_key, $shared_parse),)*
                $($field: read_key(section, $key, $parse),)*
                // Set by the `health` key.
                image_health: false,
                // Set by the `memory` key.
                memory_origin: None,
                // Set by the `stop` key.
                grace_origin: None,
                // Set by a task's `mount_volumes` key.
                skips_volumes: false,
                guest: None,
            }
        }

        /// Replaces the inherited options that the job's own table sets.
        pub(super) fn override_for_job(job: &Section<'_>, inherited: &mut ContainerOptions, own: ContainerOptions) {
            $(if job.get($shared_key).is_some() {
                inherited.$shared_field = own.$shared_field;
            })*
        }
    };
}

container_keys! {
    processes_and_jobs {
        "entrypoint" => entrypoint, entrypoint;
        "user" => user, user;
        "working_dir" => working_dir, working_dir;
        "shm_size" => shm_bytes, size_of;
        "files" => files, files::read;
        "extra_hosts" => extra_hosts, project::extra_hosts;
    }
    processes_only {
        "init" => init, Field::boolean;
        "hostname" => hostname, project::hostname;
        "restart" => restart, restart;
        "memory_reservation" => memory_reservation_bytes, super::process::memory;
        "public_udp" => public_udp, udp::read;
        "disposable" => disposable, disposable;
        "metrics" => metrics, metrics;
    }
}

const DISPOSABLE_PATHS_MAX: usize = 32;
const METRICS_KEYS: Keys = Keys { known: &["port", "path"], later: &[], elsewhere: &[] };

/// The field `F` is a `T` or an `Option<T>`.
fn read_key<'a, T, F: From<T> + Default>(
    section: &Section<'a>,
    key: &str,
    parse: fn(&Field<'a>) -> Option<T>,
) -> F {
    section.get(key).and_then(|field| parse(&field)).map(F::from).unwrap_or_default()
}

fn restart(field: &Field<'_>) -> Option<Restart> {
    let text = field.string("a restart policy", "\"on-failure\"")?;
    text.parse().map_err(|problem: String| field.fail(problem)).ok()
}

/// A path, or a table with a port and a path.
fn metrics(field: &Field<'_>) -> Option<MetricsPage> {
    if !field.is_table() {
        return Some(MetricsPage { port: None, path: metrics_path(field)? });
    }

    let section = field.section(field.inside(), "{ port = 9100 }")?;
    section.check_keys(&METRICS_KEYS);
    let port = section.get("port").and_then(|port| port.integer(1..=65_535, 9100));
    let path = section.get("path").and_then(|path| metrics_path(&path));
    Some(MetricsPage {
        port: port.and_then(|port| u16::try_from(port).ok()),
        path: path.unwrap_or_else(|| MetricsPage::DEFAULT_PATH.to_owned()),
    })
}

fn metrics_path(field: &Field<'_>) -> Option<String> {
    let path = field.string("a path", "\"/metrics\"")?;
    if !path.starts_with('/') || path.len() > 1024 || !path.bytes().all(|byte| byte.is_ascii_graphic()) {
        field.fail(format_args!("must be a path without spaces, such as \"/metrics\"; it is {path:?}"));
        return None;
    }
    Some(path.to_owned())
}

/// `true`, `false`, or absolute paths.
fn disposable(field: &Field<'_>) -> Option<Vec<String>> {
    match field.scalar_text().as_deref() {
        Some("true") => return Some(vec!["/".to_owned()]),
        Some("false") => return Some(Vec::new()),
        _ => {}
    }

    let paths = field.strings("true, or a list of paths", "[\"/app/exports\"]")?;
    if paths.len() > DISPOSABLE_PATHS_MAX {
        field.fail(format_args!("has {} paths; the limit is {DISPOSABLE_PATHS_MAX}", paths.len()));
        return None;
    }
    let is_valid = |path: &str| {
        path.starts_with('/')
            && path.len() <= 1024
            && !path.contains(['\0', '*', '?'])
            && path.split('/').all(|part| part != "..")
    };
    if let Some(path) = paths.iter().find(|path| !is_valid(path)) {
        field.fail(format_args!(
            "must be true, or absolute paths without wildcards and \"..\", such as [\"/app/exports\"]; it has {path:?}"
        ));
        return None;
    }
    Some(paths)
}

/// `[]`, `[""]` and `""` all clear the image's entrypoint.
pub(super) fn entrypoint(field: &Field<'_>) -> Option<Vec<String>> {
    if field.words()?.iter().all(String::is_empty) { Some(Vec::new()) } else { field.command() }
}

/// `user[:group]`, each a name or an id.
pub(super) fn user(field: &Field<'_>) -> Option<String> {
    let text = match field.is_integer() {
        true => field.integer(0..=u64::from(u32::MAX - 1), 1000)?.to_string(),
        false => field.string("a user", "\"app\" or \"1000:1000\"")?.to_owned(),
    };
    let is_name = |part: &str| {
        (1..=256).contains(&part.len())
            && !part.contains(|c: char| c == ':' || c.is_whitespace() || c.is_control())
    };
    if !text.splitn(2, ':').all(is_name) {
        field.fail(format_args!("must be USER or USER:GROUP, such as \"1000:1000\"; it is {text:?}"));
        return None;
    }

    Some(text)
}

fn working_dir(field: &Field<'_>) -> Option<String> {
    let path = field.string("a path", "\"/app\"")?;
    if !path.starts_with('/') || path.contains('\0') {
        field.fail(format_args!("must be an absolute path, such as \"/app\"; it is {path:?}"));
        return None;
    }
    Some(path.to_owned())
}

#[cfg(test)]
mod tests {
    use crate::app::describe::describe;
    use crate::manifest::parse;

    #[test]
    fn a_job_inherits_the_keys_that_it_does_not_set_and_a_plan_shows_them() {
        let text = "app = 'shop'\n[process.web]\nentrypoint = ['/init']\nuser = 'app'\nworking_dir = '/srv'\n\
                    shm_size = '1GB'\ninit = true\n[[job]]\nname = 'j'\ncommand = 'x'\nuser = 'root'";
        let lines = describe(&parse("f", text).unwrap().spec);

        for (key, process, job) in [
            ("entrypoint", "[\"/init\"]", "[\"/init\"]"),
            ("user", "app", "root"),
            ("working_dir", "/srv", "/srv"),
            ("shm_size", "1GB", "1GB"),
            ("init", "true", "true"),
        ] {
            assert_eq!(lines[&format!("process.web.{key}")].value, process);
            assert_eq!(lines[&format!("job.j.{key}")].value, job);
        }
    }

    #[test]
    fn disposable_is_a_flag_or_absolute_paths() {
        let read = |value: &str| parse("f", &format!("app = 'shop'\n[process.web]\ndisposable = {value}"));
        for (value, expected) in
            [("true", &["/"][..]), ("false", &[]), ("'/a'", &["/a"]), ("['/a', '/b.db']", &["/a", "/b.db"])]
        {
            let spec = read(value).unwrap().spec;
            assert_eq!(spec.processes.values().next().unwrap().container.disposable, expected);
        }
        for value in ["'uploads'", "['/a/*.db']", "['/a/../b']", "3"] {
            let errors = read(value).unwrap_err();
            assert!(errors[0].message.contains("/app/exports"), "{errors:?}");
        }
    }

    #[test]
    fn hints_list_the_keys_in_their_places() {
        for (text, expected) in [
            ("shm_size = '1GB'", "it belongs in [process.web]"),
            (
                "[process.web]\nzzzzzz = 1",
                "are command, entrypoint, user, working_dir, shm_size, files, extra_hosts, init, hostname, restart",
            ),
            (
                "[[job]]\nname = 'j'\ncommand = 'x'\nzzzzzz = 1",
                "pids, entrypoint, user, working_dir, shm_size, files, extra_hosts, stop",
            ),
        ] {
            let errors = parse("f", &format!("app = 'shop'\n{text}")).unwrap_err();
            assert!(errors[0].message.contains(expected), "{errors:?}");
        }
    }
}
