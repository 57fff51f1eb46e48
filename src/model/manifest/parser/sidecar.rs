//! Parses `[[process.NAME.sidecar]]`.

use super::process::{self, HOUR, duration};
use super::reader::{Field, Keys, Section};
use super::storage::volumes::{check_path, overlap};
use crate::app::ProcessSpec;
use crate::app::memory::Origin;
use crate::app::secret::SECRETS_DIR;
use crate::app::sidecar::{SharedMount, Sidecar, SidecarImage};
use crate::ids::ProcessName;
use std::time::Duration;

const SIDECARS_MAX: usize = 8;
const IMAGE_NAME_BYTES_MAX: usize = 512;

pub(crate) const SIDECAR_KEYS: Keys = Keys {
    known: &[
        "name",
        "image",
        "command",
        "entrypoint",
        "user",
        "working_dir",
        "init",
        "read_only",
        "env",
        "inherit",
        "secrets",
        "files",
        "mounts",
        "port",
        "health",
        "stop",
        "cpu",
        "cpu_max",
        "memory",
        "memory_reservation",
        "shm_size",
        "pids",
        "once",
        "timeout",
        "tasks",
    ],
    later: &[],
    elsewhere: &[
        (&["volumes", "tmpfs"], "the process; the sidecar then names it, as in mounts = [\"/data\"]"),
        (
            &["count", "userns", "hostname", "extra_hosts", "where", "pool", "exclusive", "autoscale"],
            "the process, above its first sidecar",
        ),
    ],
};

/// Reads the sidecars of `owner`, whose mounts are known already.
pub(super) fn read(name: &ProcessName, section: &Section<'_>, owner: &ProcessSpec) -> Vec<Sidecar> {
    let Some(field) = section.get("sidecar") else { return Vec::new() };
    let header = format!("[[process.{name}.sidecar]]");
    let sections = field.sections(&format!("in {header}"), &header).unwrap_or_default();
    if sections.len() > SIDECARS_MAX {
        field.fail(format_args!("has {} sidecars; a process has at most {SIDECARS_MAX}", sections.len()));
        return Vec::new();
    }

    let mut sidecars: Vec<Sidecar> = Vec::new();
    for section in &sections {
        let Some(sidecar) = read_one(section, owner) else { continue };
        if sidecars.iter().any(|earlier| earlier.name == sidecar.name) {
            section.fail(format!(
                "process {name} has two sidecars named {}: give one another name",
                sidecar.name
            ));
        }
        if let Some(field) = section.get("port")
            && let Some(other) = sidecars.iter().find(|it| it.process.port == sidecar.process.port)
            && other.process.port.is_some()
        {
            field.fail(format_args!("is also that of sidecar {}, which shares its network", other.name));
        }
        sidecars.push(sidecar);
    }
    sidecars
}

fn read_one(section: &Section<'_>, owner: &ProcessSpec) -> Option<Sidecar> {
    section.check_keys(&SIDECAR_KEYS);
    let image = match section.get("image") {
        Some(field) => Some(read_image(&field)?),
        None => None,
    };
    let name = read_name(section, image.as_ref())?;

    let process = read_process(&name, section);
    if image.is_none() && section.get("command").is_none() && section.get("entrypoint").is_none() {
        section.fail(format!("the sidecar {name} needs an image, or a command to run in the app's image"));
    }

    let timeout = section.get("timeout").and_then(|field| {
        if !process.once {
            field.fail("applies only with once = true; health.grace limits the start of other sidecars");
        }
        duration(&field, Duration::from_secs(1), HOUR, "5m")
    });
    let mounts = section.get("mounts").map(|field| read_mounts(&field, owner, &process)).unwrap_or_default();
    let joins_tasks = section.get("tasks").and_then(|field| field.boolean()).unwrap_or(false);
    let inherited =
        section.get("inherit").map(|field| read_inherited(&field, image.is_some())).unwrap_or_default();
    Some(Sidecar { name, image, process, mounts, inherited, joins_tasks, timeout })
}

fn read_inherited(field: &Field<'_>, has_image: bool) -> Vec<String> {
    if !has_image {
        field.fail(
            "applies only with an image: in the app's image, a sidecar gets all of the app's variables",
        );
    }
    let names = field.strings("names of the app's variables", "[\"DATABASE_URL\"]").unwrap_or_default();
    if let Some(name) = names.iter().find(|name| crate::app::config::check_name(name).is_err()) {
        field.fail(format_args!("has {name:?}, which is not the name of a variable"));
    }
    names
}

fn read_image(field: &Field<'_>) -> Option<SidecarImage> {
    let name = field.string("an image name", "\"nginx:1.27\"")?;
    if name.is_empty()
        || name.len() > IMAGE_NAME_BYTES_MAX
        || !name.bytes().all(|byte| byte.is_ascii_graphic())
    {
        field.fail(format_args!("must be an image name, such as \"nginx:1.27\"; it is {name:?}"));
        return None;
    }
    Some(SidecarImage::named(name.to_owned()))
}

/// The default is the last part of the image's name.
fn read_name(section: &Section<'_>, image: Option<&SidecarImage>) -> Option<ProcessName> {
    if let Some(field) = section.get("name") {
        let name = field.string("a name", "\"proxy\"")?;
        return ProcessName::new(name)
            .map_err(|error| field.fail(format_args!("is {name:?}, which {}", error.problem)))
            .ok();
    }

    let last_part = image.and_then(|image| image.repository().rsplit('/').next());
    let name = last_part.and_then(|part| ProcessName::new(part).ok());
    if name.is_none() {
        section.fail(format!("the sidecar {} needs a name, such as name = \"proxy\"", section.place()));
    }
    name
}

fn read_process(name: &ProcessName, section: &Section<'_>) -> ProcessSpec {
    let read = process::read_settings(name, section);
    let mut spec = read.spec;
    spec.once = section.get("once").and_then(|field| field.boolean()).unwrap_or(false);
    if section.get("memory").is_none() && spec.has_default_memory() {
        spec.container.memory_origin = Some(Origin::Default);
    }

    if spec.once {
        for field in ["port", "health"].into_iter().filter_map(|key| section.get(key)) {
            field.fail("cannot be combined with once = true: a step is done when it exits with 0");
        }
    } else if let Some(field) = section.get("health") {
        if spec.container.image_health {
            field.fail("cannot be \"image\" for a sidecar: write the check as { command = \"…\" }");
        } else if read.checks_port.is_some() && spec.port.is_none() {
            field.fail("needs the sidecar's port: add port = 9090");
        }
    }
    if let Some(field) = section.get("stop")
        && spec.stop.pre_stop.is_some()
    {
        field.fail("has pre_stop, which is only for processes: handle the stop signal in the sidecar");
    }
    spec
}

fn read_mounts(field: &Field<'_>, owner: &ProcessSpec, own: &ProcessSpec) -> Vec<SharedMount> {
    let mut mounts: Vec<SharedMount> = Vec::new();
    for text in
        field.strings("mounts of the process", "[\"/run/app\", \"data:/data:ro\"]").unwrap_or_default()
    {
        let mount = match parse_mount(&text, owner) {
            Ok(mount) => mount,
            Err(problem) => {
                field.fail(format_args!("has the invalid entry {text:?}: {problem}"));
                continue;
            }
        };

        let path = &mount.path;
        if mounts.iter().any(|it| it.path == *path || it.source == mount.source) {
            field.fail(format_args!("has {text:?}, whose mount or path is listed already"));
            continue;
        }
        if own.container.files.iter().any(|file| file.path == *path) {
            field.fail(format_args!("has an entry at {path}, where files has one too"));
        }
        if !own.secret_files.is_empty() && overlap(path, SECRETS_DIR) {
            field.fail(format_args!("has an entry at {path}, which overlaps the secrets in {SECRETS_DIR}"));
        }
        mounts.push(mount);
    }
    mounts
}

/// `SOURCE[:PATH][:ro]`. The source is the path or the name of one of the process's mounts.
fn parse_mount(text: &str, owner: &ProcessSpec) -> Result<SharedMount, String> {
    let (source, path, read_only) = match text.split(':').collect::<Vec<_>>()[..] {
        [source] | [source, "rw"] => (source, None, false),
        [source, "ro"] => (source, None, true),
        [source, path] | [source, path, "rw"] => (source, Some(path), false),
        [source, path, "ro"] => (source, Some(path), true),
        _ => return Err("write SOURCE, SOURCE:PATH or SOURCE:PATH:ro".into()),
    };

    let source = source.trim_end_matches('/');
    let Some(mount) = owner.mounts.iter().find(|it| it.path == source || it.volume_name() == Some(source))
    else {
        return Err(format!(
            "the process has no such mount; add it to its volumes, such as {{ tmpfs = \"64MB\", path = \"{}\" }}",
            if source.starts_with('/') { source } else { "/shared" }
        ));
    };

    let path = path.unwrap_or(&mount.path);
    check_path(path).map_err(|problem| format!("the path {problem}"))?;
    Ok(SharedMount { source: mount.path.clone(), path: path.trim_end_matches('/').to_owned(), read_only })
}
