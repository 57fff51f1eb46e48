//! Process keys that mirror `docker run` flags: `entrypoint`, `user`, `working_dir`, `shm_size`, `init`.

use super::reader::{Field, Section};
use super::volumes::size_of;
use crate::model::app::ContainerOptions;

pub(super) fn read(section: &Section<'_>) -> ContainerOptions {
    ContainerOptions {
        entrypoint: section.get("entrypoint").and_then(|field| entrypoint(&field)),
        user: section.get("user").and_then(|field| user(&field)),
        working_dir: section.get("working_dir").and_then(|field| working_dir(&field)),
        shm_bytes: section.get("shm_size").and_then(|field| size_of(&field)),
        init: section.get("init").and_then(|field| field.boolean()).unwrap_or(false),
        image_health: false,
    }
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
