//! Rewrites the settings that the author of a Compose file would correct, since a template's user cannot edit it.

use crate::compose::Outcome::Changed;
use crate::compose::storage::directory::{is_database_file, is_file_name};
use crate::compose::yaml::{entries_mut, items, take};
use crate::compose::{KeyReport, Source};
use serde_json::Value;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};

/// From the manifest's default for `pids` to its maximum. `nproc` does not bind root, so a lower limit for the whole
/// container could stop a service that runs under Docker.
const RAISED_PIDS: RangeInclusive<u32> = 4096..=4_194_304;

/// Docker mounts a new directory for a source that does not exist, even if it is named like a file.
pub fn mount_missing_files(source: &mut Source) {
    let mounts = source.services().flat_map(|(_, service)| items(&service["volumes"]));
    let sources: Vec<PathBuf> = mounts.filter_map(local_source).map(PathBuf::from).collect();

    for (_, service) in entries_mut(&mut source.document["services"]) {
        for mount in service.get_mut("volumes").and_then(Value::as_array_mut).into_iter().flatten() {
            let Some(name) = local_source(mount) else { continue };
            let path = Path::new(name);
            // A service that mounts its directory may write the file before this one starts.
            let is_nested = sources.iter().any(|other| other.as_path() != path && path.starts_with(other));
            if is_file_name(name) && !is_database_file(name) && !is_nested && !path.exists() {
                mount["x-nodectl"] = "volume".into();
            }
        }
    }
}

/// Turns `ulimits.nproc` into the container's limit on processes and threads, unless it has one.
pub fn raise_process_limits(source: &mut Source) {
    for (name, service) in entries_mut(&mut source.document["services"]) {
        let nproc = &service["ulimits"]["nproc"];
        let limit = nproc.get("hard").unwrap_or(nproc).as_str().and_then(|text| text.parse::<u32>().ok());
        let Some(limit) = limit.filter(|limit| RAISED_PIDS.contains(limit)) else { continue };
        if !service["pids_limit"].is_null() || !service["deploy"]["resources"]["limits"]["pids"].is_null() {
            continue;
        }

        take(&mut service["ulimits"], "nproc");
        service["pids_limit"] = limit.to_string().into();
        let outcome = Changed(format!("the limit of {limit} processes applies to the whole container"));
        source.keys.push(KeyReport::new(format!("services.{name}.ulimits.nproc"), outcome));
    }
}

fn local_source(mount: &Value) -> Option<&str> {
    mount["source"].as_str().filter(|_| mount["type"] == "bind" && mount["is_on_node"] != true)
}
