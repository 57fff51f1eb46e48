//! Copies a project's data directories into their volumes, once, before a service first runs on them.
//!
//! A volume can be filled only when a release declares it, so the app is first deployed without
//! instances. The volume exists only after a complete copy; an interrupted deploy therefore copies again.

use super::manage;
use super::step::{State, Step, rollout_of};
use crate::client::Client;
use crate::commands::deployments::deploy_watch::{Ending, follow_among_others};
use crate::commands::deployments::frontend::Driver;
use crate::confirm;
use crate::failure::{Failure, from_status};
use crate::output::Out;
use anyhow::Context;
use futures_util::{StreamExt, stream};
use nodectl_project::compose::{Data, Deployed, Project};
use nodectl_proto::backup::pipe;
use nodectl_proto::v1::{self, volume_data_client::VolumeDataClient};
use std::collections::BTreeSet;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

/// Drops the directories whose volumes exist, and checks that the others can be copied.
pub fn keep_missing(
    project: &mut Project,
    deployed: &Deployed,
    apps: &[v1::AppStatus],
) -> Result<(), Failure> {
    let all: Vec<String> =
        project.apps.iter().map(|app| &app.name).chain(deployed.apps.values()).cloned().collect();
    for app in &mut project.apps {
        let exists =
            |name: &str, data: &Data| deployed.volumes.contains(&(name.to_owned(), data.volume.clone()));
        app.data.retain(|data| match data.is_shared {
            // The owner of a shared volume may have been removed.
            true => !all
                .iter()
                .any(|member| exists(member, data) || exists(owner(member, &data.volume, apps), data)),
            false => !exists(&app.name, data),
        });

        for data in &app.data {
            check(&data.dir)?;
        }
    }

    Ok(())
}

fn check(dir: &Path) -> Result<(), Failure> {
    if let Err(error) = std::fs::read_dir(dir) {
        return Err(Failure::new(format!("could not read the data in {}: {error}", dir.display()))
            .hint("nothing was changed; deploy as a user who can read it, or move it away to start empty"));
    }

    let is_locked = |name: &str| dir.join(name).metadata().is_ok_and(|metadata| metadata.len() > 0);
    match ["postmaster.pid", "pgdata/postmaster.pid", "mongod.lock"].into_iter().find(|name| is_locked(name))
    {
        Some(name) => {
            Err(Failure::new(format!("a database may be running in {}: it has {name}", dir.display())).hint(
                "nothing was changed; stop it with `docker compose stop`, so that the copy is consistent",
            ))
        }
        None => Ok(()),
    }
}

/// Fills the volumes of all steps, so that the rollouts need nothing from this machine. Marks a step that fails.
pub async fn fill_all(
    steps: &mut [Step],
    new_secrets: &BTreeSet<String>,
    driver: &Driver,
    client: &Client,
    out: &Out,
) -> anyhow::Result<()> {
    let mut filled = BTreeSet::new();
    for step in steps {
        if let Err(error) = fill(step, new_secrets, &mut filled, driver, client, out).await {
            step.state = State::Failed;
            return Err(error.context(step.app.name.clone()));
        }
    }
    Ok(())
}

/// Fills the step's volumes, except those of the directories in `filled`, which another service shares.
async fn fill(
    step: &Step,
    new_secrets: &BTreeSet<String>,
    filled: &mut BTreeSet<PathBuf>,
    driver: &Driver,
    client: &Client,
    out: &Out,
) -> anyhow::Result<()> {
    let missing: Vec<Data> =
        step.app.data.iter().filter(|data| filled.insert(data.dir.clone())).cloned().collect();
    if missing.is_empty() {
        return Ok(());
    }

    let app = &step.app.name;
    let rollout =
        rollout_of(step.send(&step.app.without_instances().without_secrets(new_secrets), driver).await?);
    out.note(format!("{app} v{} has no instances, so that its data can be copied", rollout.release));
    let ending = follow_among_others(out, client, &rollout).await?;
    anyhow::ensure!(ending == Ending::Done, "could not prepare its volumes");

    // An instance needs all its volumes on one node.
    let apps = manage::list_apps(client).await?.apps;
    let volumes = manage::list_volumes(client).await?;
    let is_mounted = |view: &&v1::VolumeView| {
        let Some(record) = &view.record else { return false };
        record.app.as_ref().is_some_and(|key| key.app == owner(app, &record.name, &apps))
    };
    let mut node = volumes.iter().find(is_mounted).map(|view| view.node.clone()).unwrap_or_default();
    for data in missing {
        // Only now has the server named the owner, which may be a removed app that left the volume.
        let is_present = volumes
            .iter()
            .filter(is_mounted)
            .filter_map(|view| view.record.as_ref())
            .any(|record| record.name == data.volume && record.slot == 1);
        if is_present {
            continue;
        }

        let volume = format!("{}/{}.1", owner(app, &data.volume, &apps), data.volume);
        out.note(format!("copying {} to the volume {volume}", data.dir.display()));
        let copied =
            import(&data.dir, v1::VolumeLocation { volume, node, ..Default::default() }, client).await;
        node = copied
            .with_context(|| {
                format!(
                    "could not copy {}, so {app} stays without instances until the next deploy",
                    data.dir.display()
                )
            })?
            .node;
    }

    Ok(())
}

/// The app that has the volume. A shared one belongs to the first app that declared it.
fn owner<'a>(app: &'a str, volume: &str, apps: &'a [v1::AppStatus]) -> &'a str {
    let mut mounts = apps.iter().filter(|status| manage::app_of(status) == app).flat_map(manage::mounts_of);
    let other = mounts.find_map(|source| match source {
        v1::mount::Source::Shared(shared) if shared.name == volume => shared.owner.as_deref(),
        _ => None,
    });
    other.unwrap_or(app)
}

async fn import(
    dir: &Path,
    target: v1::VolumeLocation,
    client: &Client,
) -> anyhow::Result<v1::VolumeLocation> {
    let dir = dir.to_owned();
    let tar = pipe::produce(move |output| pack(&dir, output));

    let (data, failure) = pipe::split_error(tar);
    let first = v1::ImportVolumeRequest { target: Some(target), ..Default::default() };
    let messages =
        stream::iter([first]).chain(data.map(|data| v1::ImportVolumeRequest { data, ..Default::default() }));
    let mut service = VolumeDataClient::new(client.channel().await?);
    tokio::select! {
        error = failure => Err(error.into()),
        reply = service.import(messages) => Ok(reply.map_err(from_status)?.into_inner()),
    }
}

#[cfg(target_os = "linux")]
fn pack(dir: &Path, output: &mut dyn Write) -> io::Result<()> {
    let started_at = std::time::SystemTime::now();
    if nodectl_proto::backup::archive::pack(&std::fs::File::open(dir)?, output)? >= started_at {
        confirm::warn(&[format!("{} changed during the copy, which may be inconsistent", dir.display())]);
    }
    Ok(())
}

/// The walker of volumes needs Linux, so this copy has no extended attributes, hard links or holes.
#[cfg(not(target_os = "linux"))]
fn pack(dir: &Path, output: &mut dyn Write) -> io::Result<()> {
    nodectl_base::files::pack(&dir.join("."), output, &mut |warning: String| confirm::warn(&[warning]))
}
