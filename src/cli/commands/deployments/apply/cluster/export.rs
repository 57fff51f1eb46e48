//! `nodectl cluster export`: writes a directory for `nodectl apply` from a running cluster.

use super::description::{Description, EAB_KEY_VARIABLE, is_default};
use super::file::FILE_NAME;
use super::observe::Observed;
use super::uncompared::LEFT_OUT;
use super::values::{Joined, Text};
use crate::client::{Client, request};
use crate::commands::projects::manage::project_of;
use crate::commands::projects::secrets;
use crate::confirm;
use crate::failure::{Failure, from_status};
use crate::output::{Out, OutputArguments, plain};
use crate::target::MANIFEST;
use anyhow::Context;
use nodectl_model::app::secret::private_values::OMITTED;
use nodectl_model::manifest::TEXT_BYTES_MAX;
use nodectl_proto::v1;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

#[derive(clap::Args, Debug)]
#[command(
    after_help = "Examples:\n  nodectl cluster export production\n  nodectl cluster export billing --tenant billing"
)]
pub struct ExportArguments {
    /// A new or empty directory
    #[arg(value_hint = clap::ValueHint::DirPath)]
    dir: PathBuf,
    /// Also write the values that came from commands, forms and env files; keep such an export out of git
    #[arg(long)]
    with_values: bool,
    #[command(flatten)]
    output: OutputArguments,
}

pub async fn run(args: ExportArguments, client: Client) -> anyhow::Result<()> {
    let out = Out::new(args.output);
    check_empty(&args.dir)?;
    let client = client.connected().await?;
    let observed = Observed::read(&client).await?;

    if observed.has_hidden_values() {
        let failure = Failure::new("a viewer cannot read config values, so this needs the role deployer");
        return Err(failure.kind(tonic::Code::PermissionDenied).into());
    }

    let description = toml::to_string(&describe(&observed, args.with_values))?;
    let mut files = BTreeMap::from([(FILE_NAME.to_owned(), description)]);
    let mut warnings = Vec::new();
    for (app, _) in observed.apps.iter().filter(|(_, status)| status.release.is_some()) {
        let message = v1::AppRequest {
            app: app.clone(),
            names_image: true,
            omits_values: !args.with_values,
            ..Default::default()
        };
        let reply = client.edits().await?.export(request(message)).await.map_err(from_status);
        let reply = reply.with_context(|| format!("could not export {app}"))?.into_inner();
        warnings.extend(
            reply.notes.iter().map(|note| format!("{app}: {}", note.trim_start_matches("warning: "))),
        );
        // With this suffix, no app's name can make it another kind of file, such as `fly.toml`.
        files.insert(format!("{app}.{MANIFEST}"), reply.manifest);
    }
    for (name, _) in files.iter().filter(|(_, text)| text.len() > TEXT_BYTES_MAX) {
        warnings.push(format!("{name} is larger than the {TEXT_BYTES_MAX} bytes that apply reads"));
    }

    let mut left_out = left_out(&observed, &secrets::list(&client).await?);
    let has_private = observed.actual.app.values().any(|app| !app.private.is_empty());
    if !args.with_values && (has_private || files.values().any(|text| text.contains(OMITTED))) {
        left_out.insert(
            0,
            "the values from commands, forms and env files, which --with-values writes".to_owned(),
        );
    }
    write(&args.dir, &files).with_context(|| format!("could not write to {}", args.dir.display()))?;

    confirm::warn(&warnings);
    if out.is_json() {
        let files: Vec<&String> = files.keys().collect();
        return out.json(&serde_json::json!({ "files": files, "left_out": left_out, "warnings": warnings }));
    }
    for name in files.keys() {
        out.line(format!("wrote {}", args.dir.join(name).display()))?;
    }
    out.line("left out:")?;
    left_out.iter().try_for_each(|item| out.prose(format!("  {}", plain(item)), 4))?;
    out.note(if args.with_values {
        "the files may have credentials: keep them out of git"
    } else {
        "the manifests have headers and password hashes: read them before you commit them"
    });
    Ok(())
}

fn check_empty(dir: &Path) -> anyhow::Result<()> {
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        entries => entries.with_context(|| format!("could not read {}", dir.display()))?,
    };
    for entry in entries {
        if !entry?.file_name().as_encoded_bytes().starts_with(b".") {
            let failure = Failure::usage(format!("{} is not empty", dir.display()));
            return Err(failure.hint("an export never replaces files: name a new directory").into());
        }
    }
    Ok(())
}

/// Leaves no file after a failure: a part of an export looks complete, and blocks the next attempt.
fn write(dir: &Path, files: &BTreeMap<String, String>) -> std::io::Result<()> {
    fs::create_dir_all(dir)?;
    let written = files.iter().try_for_each(|(name, text)| fs::write(dir.join(name), text));
    if written.is_err() {
        for name in files.keys() {
            _ = fs::remove_file(dir.join(name));
        }
    }
    written
}

/// The cluster file, without tables that say nothing.
fn describe(observed: &Observed, with_values: bool) -> Description {
    let mut description = observed.actual.clone();
    if !with_values {
        omit_private_values(&mut description, observed);
    }
    let is_whole = observed.is_whole_cluster();
    description.app.retain(|name, app| !is_default(app) && observed.apps[name].release.is_some());
    description.tenant.retain(|name, quota| is_whole && (name != "default" || !is_default(quota)));
    description.backups = description.backups.filter(|backups| is_whole && !backups.is_implied());
    description.ingress = description.ingress.filter(|options| is_whole && !options.is_empty());

    if let Some(options) = description.ingress.as_mut().filter(|options| options.contains_key("acme_eab_kid"))
    {
        options.insert(EAB_KEY_VARIABLE.to_owned(), Joined("ACME_EAB_KEY".to_owned()));
    }
    description
}

fn omit_private_values(description: &mut Description, observed: &Observed) {
    for app in description.app.values_mut() {
        app.secrets.append(&mut app.private);
        app.secrets.sort();
        app.config.retain(|name, _| !app.secrets.contains(name));
    }
    for (set, variables) in &mut description.config {
        for name in observed.private_in_sets.get(set).into_iter().flatten() {
            variables.insert(name.clone(), Text(OMITTED.to_owned()));
        }
    }
}

fn left_out(observed: &Observed, secrets: &[v1::SecretView]) -> Vec<String> {
    let apps = |is_meant: fn(&v1::AppStatus) -> bool| -> BTreeSet<&str> {
        observed.apps.iter().filter(|(_, status)| is_meant(status)).map(|(name, _)| name.as_str()).collect()
    };
    let built = apps(|status| status.source.as_ref().is_some_and(|source| source.image.is_empty()));
    let stopped = apps(|status| status.app.as_ref().is_some_and(|app| app.stopped));
    let with_files = apps(|status| {
        status.release.iter().flat_map(|release| &release.spec).any(|spec| spec.stored_files.is_some())
    });
    let split = apps(|status| status.app.as_ref().is_some_and(|app| app.split.is_some()));
    let secrets = secrets.iter().filter(|view| !view.is_of_database).map(|view| view.name.as_str());
    let tenants = observed.actual.tenant.keys().map(String::as_str).filter(|name| *name != observed.tenant);
    let stores = observed.actual.backups.iter().map(|backups| backups.store.as_str());

    let lists: [(&str, BTreeSet<&str>); 13] = [
        ("the values of secrets", secrets.collect()),
        (
            "the URLs and passwords of receivers (add password_env to keep a password)",
            observed.actual.receiver.keys().map(String::as_str).collect(),
        ),
        ("the credentials of the backup store", stores.filter(|store| store.starts_with("s3://")).collect()),
        ("the source of built apps, whose manifests name the running image", built),
        ("the mounted files of apps", with_files),
        (
            "the Compose files and templates of projects, whose services became manifests",
            observed.apps.values().filter_map(project_of).collect(),
        ),
        ("the stopped state of apps, which another cluster would start", stopped),
        ("the traffic splits of apps", split),
        (
            "the paused state of apps' jobs",
            observed.paused_jobs.iter().map(|(app, _)| app.as_str()).collect(),
        ),
        ("apps without a release", apps(|status| status.release.is_none())),
        ("previews", observed.previews.iter().map(String::as_str).collect()),
        ("the contents of other tenants, which --tenant exports", tenants.collect()),
        ("tables that you may not read", observed.denied.keys().copied().collect()),
    ];
    let filled = lists.into_iter().filter(|(_, names)| !names.is_empty());
    let lines = filled.map(|(kind, names)| format!("{kind}: {}", Vec::from_iter(names).join(", ")));
    lines.chain(LEFT_OUT.map(str::to_owned)).collect()
}
