//! Reads the resources of a `fly.toml`'s machines: volumes, sizes, restart policies and files.

use super::{Group, selected, selected_or_default};
use crate::compose::app_label;
use crate::listing::split;
use crate::platforms::deployment::App;
use crate::platforms::document::Node;
use crate::platforms::{Input, join};
use serde_json::json;

pub(super) fn mounts(app: &mut App, list: &Node<'_>, groups: &[Group<'_>]) {
    for mount in list.items() {
        let name = mount.get("source").required().unwrap_or_default();
        let Some(path) = mount.get("destination").required() else { continue };
        let mut volume = json!({ "path": path });
        if let Some(mebibytes) = size_mib(&mount.get("initial_size"), 1024) {
            volume["size"] = size_text(mebibytes).into();
        }

        let mut users = selected_or_default(&mount, groups);
        users.sort_by_key(|group| group.process != "web");
        for (index, group) in users.into_iter().enumerate() {
            // Each machine has its own volume, even if the names are equal.
            let name = if index == 0 { name.clone() } else { format!("{name}-{}", group.process) };
            volume["name"] = app_label(&name).into();
            let mut own = volume.clone();
            if !app.get(&group.key("count")).is_null() {
                own["shared"] = false.into();
                // As on Fly. It could not have the volumes of several instances.
                let command = app.get("deploy.release_command").clone();
                if command.is_array() && (group.process == "web" || groups.len() == 1) {
                    let table = json!({ "command": command, "mount_volumes": false });
                    app.set("deploy.release_command", table, &mount);
                }
            }
            app.push(&group.key("volumes"), own, &mount);
        }

        mount.get("source").change("a new volume starts empty; copy its data with `nodectl volume import`");
        for key in ["auto_extend_size_threshold", "auto_extend_size_increment", "auto_extend_size_limit"] {
            mount.get(key).change("a volume can grow until the node's disk is nearly full");
        }
        for key in ["snapshot_retention", "scheduled_snapshots"] {
            mount.get(key).change("the cluster's backups apply; see `nodectl backups`");
        }
    }
}

pub(super) fn machines(app: &mut App, list: &Node<'_>, groups: &[Group<'_>]) {
    let mut tables = list.items();
    // A table that names its groups overrides one that does not.
    tables.sort_by_key(|table| !table.get("processes").is_empty());
    for table in tables {
        machine_size(app, &table, &selected(&table, groups));
        for key in ["gpu_kind", "gpus"] {
            table.get(key).refuse_if_set("containers get no GPU");
        }
        for key in ["host_dedication_id", "kernel_args", "persist_rootfs"] {
            table.get(key).lose("the app runs in a container, which starts from its image");
        }
    }
}

/// Old files have these keys at the top.
pub(super) fn machine_size(app: &mut App, table: &Node<'_>, groups: &[&Group<'_>]) {
    let preset = table.get("size");
    let cpus = table.get("cpus").number();
    let kind = table.get("cpu_kind").string();
    for key in ["size", "cpus", "cpu_kind"] {
        table.get(key).change("the process may use all CPUs of its node, and reserves a tenth of one");
    }

    let for_cpus = |kind: &str, cpus: u64| cpus * if kind.starts_with("shared") { 256 } else { 2048 };
    let of_preset = preset.string().and_then(|name| {
        let cpus = name.rsplit('-').next().and_then(|it| it.strip_suffix('x')?.parse::<u8>().ok());
        let cpus = cpus.or_else(|| preset.refused("is no size with only CPUs, such as shared-cpu-1x"))?;
        Some(for_cpus(&name, cpus.into()))
    });
    let of_cpus = cpus.map(|cpus| for_cpus(kind.as_deref().unwrap_or("shared"), cpus));

    let written = size_mib(&table.get("memory"), 1);
    let older = size_mib(&table.get("memory_mb"), 1);
    if written.is_some() && older.is_some() && written != older {
        table.get("memory_mb").change("memory takes precedence");
    }
    if let Some(mebibytes) = written.or(older).or(of_preset).or(of_cpus) {
        for group in groups {
            app.set(&group.key("memory"), size_text(mebibytes), table);
        }
    }
}

pub(super) fn restarts(app: &mut App, list: &Node<'_>, groups: &[Group<'_>]) {
    for table in list.items() {
        let node = table.get("policy");
        let retries = table.get("retries").or(table.get("max_retries")).number();
        let policy = match (node.string().as_deref(), retries) {
            (Some("always"), _) => "always".to_owned(),
            (Some("never" | "no"), _) => "no".to_owned(),
            (Some("on-failure") | None, Some(retries @ 1..)) => format!("on-failure:{retries}"),
            (Some("on-failure") | None, _) => "on-failure".to_owned(),
            _ => return node.refuse("must be always, never or on-failure"),
        };
        for group in selected_or_default(&table, groups) {
            app.set(&group.key("restart"), policy.as_str(), &node);
        }
    }
}

pub(super) fn files(app: &mut App, list: &Node<'_>, groups: &[Group<'_>], input: &Input<'_>) {
    for table in list.items() {
        let users = selected_or_default(&table, groups);
        let Some(path) = table.get("guest_path").required() else { continue };
        let local = table.get("local_path");
        let raw = table.get("raw_value");
        table
            .get("secret_name")
            .lose("a secret can be mounted only in /run/secrets, with `secrets` in a manifest");

        let file = if let Some(source) = local.string() {
            let directory = app.get("build.context").as_str().unwrap_or_default();
            let beside = join(split(input.path).0, &source).filter(|path| input.source.has(path));
            let source = beside.or_else(|| join(directory, &source)).filter(|_| !source.starts_with('/'));
            let source = source.or_else(|| local.refused("must be a file inside the app's directory"));
            source.map(|source| json!({ "source": source, "path": path }))
        } else if let Some(text) = raw.text() {
            // flyctl takes plain text, and Fly's reference asks for Base64.
            let bytes = data_encoding::BASE64_MIME.decode(text.trim().as_bytes()).ok();
            let decoded = bytes.and_then(|bytes| String::from_utf8(bytes).ok());
            let decoded = decoded.filter(|it| !it.chars().any(|c| c.is_control() && !c.is_whitespace()));
            if decoded.is_some() {
                raw.change("it is read as Base64");
            }
            Some(json!({ "content": decoded.unwrap_or(text), "path": path }))
        } else {
            None
        };
        for (group, file) in users.into_iter().filter_map(|group| Some((group, file.clone()?))) {
            app.push(&group.key("files"), file, &table);
        }
    }
}

/// Fly's sizes are binary. A number alone counts `unit_mib`.
fn size_mib(node: &Node<'_>, unit_mib: u64) -> Option<u64> {
    let text = node.string()?.to_lowercase().replace(' ', "");
    if let Ok(number) = text.parse::<u32>() {
        return Some(u64::from(number) * unit_mib);
    }
    let bytes = nodectl_model::syntax::quantity::parse_bytes(text.trim_end_matches('b')).ok();
    bytes.map(|bytes| bytes >> 20).or_else(|| node.refused("must be a size, such as \"512mb\""))
}

fn size_text(mebibytes: u64) -> String {
    if mebibytes.is_multiple_of(1024) {
        format!("{}GiB", mebibytes / 1024)
    } else {
        format!("{mebibytes}MiB")
    }
}
