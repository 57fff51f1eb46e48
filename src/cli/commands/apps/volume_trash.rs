//! `nodectl volume rm`, `undelete`, `reset` and `ls --deleted`.

use super::volume::{VolumeArguments, VolumeLsArguments};
use crate::client::{Client, request, request_within};
use crate::confirm::{self, Consent};
use crate::failure::from_status;
use crate::output::{Cell, Out, Table, Tone, plain, units};
use crate::views;
use clap::Args;
use nodectl_model::app::volume::layer_files::is_trash_name;
use nodectl_proto::rpc;
use nodectl_proto::v1;
use serde::Serialize;
use std::time::Duration;

/// The server waits up to a minute for an instance that is stopping.
const CHANGE_WITHIN: Duration = Duration::from_secs(120);

#[derive(Args, Debug)]
pub struct VolumeRmArguments {
    #[command(flatten)]
    target: VolumeArguments,
    /// Delete the data at once; if no volume has the name, delete it from the trash
    #[arg(long)]
    purge: bool,
    /// Purge only this volume from the trash (see `volume ls --deleted`)
    #[arg(long, requires = "purge")]
    id: Option<u64>,
    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
}

#[derive(Args, Debug)]
pub struct VolumeUndeleteArguments {
    #[command(flatten)]
    target: VolumeArguments,
    /// The ID in `volume ls --deleted` [default: the most recently deleted]
    #[arg(long)]
    id: Option<u64>,
    /// Move an unused volume that has taken the name to the trash
    #[arg(long)]
    replace: bool,
}

pub async fn remove(args: VolumeRmArguments, client: Client) -> anyhow::Result<()> {
    let out = Out::new(args.target.output);
    let volume = args.target.qualified();
    let is_asked = !args.yes && confirm::is_interactive(&out);
    let question = format!("delete volume {volume}?");

    let mut consent = Consent::default();
    let reply = if args.purge {
        let message = v1::PurgeVolumeRequest { tenant: String::new(), volume: volume.clone(), id: args.id };
        if is_asked {
            consent = confirm::plan(
                &client,
                rpc::volume_lifecycle::PURGE,
                &message,
                &question,
                confirm::no_warnings,
            )
            .await?;
        }
        client.volume_lifecycle().await?.purge(consent.attach(request_within(message, CHANGE_WITHIN))).await
    } else {
        let message = v1::VolumeRequest { volume: volume.clone(), ..Default::default() };
        if is_asked {
            consent = confirm::plan(&client, rpc::volumes::REMOVE, &message, &question, confirm::no_warnings)
                .await?;
        }
        client.volumes().await?.remove(consent.attach(request_within(message, CHANGE_WITHIN))).await
    };
    let reply = reply.map_err(from_status)?.into_inner();

    // A move to the trash always has a note.
    let fate = if reply.notes.is_empty() { "; its node deletes the data" } else { "" };
    report(&out, &volume, &reply, &format!("removed volume {volume}{fate}"))?;
    out.next("nodectl volume ls");
    Ok(())
}

/// `volume a` or `volumes a, b`.
pub fn volumes_phrase(names: &[String]) -> String {
    format!("volume{} {}", if names.len() == 1 { "" } else { "s" }, names.join(", "))
}

pub async fn undelete(args: VolumeUndeleteArguments, client: Client) -> anyhow::Result<()> {
    let out = Out::new(args.target.output);
    let volume = args.target.qualified();
    let message = v1::UndeleteVolumeRequest {
        tenant: String::new(),
        volume: volume.clone(),
        id: args.id,
        replace: args.replace,
    };
    let reply = client.volume_lifecycle().await?.undelete(request_within(message, CHANGE_WITHIN)).await;

    report(&out, &volume, reply.map_err(from_status)?.get_ref(), &format!("undeleted volume {volume}"))?;
    out.next(format!("nodectl app start {}, or deploy it again if it was removed", app_of(&volume)));
    Ok(())
}

pub async fn reset(args: VolumeArguments, client: Client) -> anyhow::Result<()> {
    let out = Out::new(args.output);
    let volume = args.qualified();
    let message = v1::VolumeRequest { volume: volume.clone(), ..Default::default() };
    let reply = client.volume_lifecycle().await?.reset(request(message)).await;

    let line = format!("reset volume {volume}: its instance starts without the earlier data");
    report(&out, &volume, reply.map_err(from_status)?.get_ref(), &line)?;
    out.next(format!("nodectl status {}", app_of(&volume)));
    Ok(())
}

fn app_of(volume: &str) -> &str {
    volume.split('/').next().unwrap_or_default()
}

fn report(out: &Out, volume: &str, reply: &v1::ChangeReply, line: &str) -> anyhow::Result<()> {
    confirm::warn(&reply.notes);
    if out.is_json() {
        return out.json(&views::Change {
            target: volume.to_owned(),
            changed: reply.changed,
            index: reply.index,
        });
    }
    out.line(line)
}

/// The `-o json` output of `volume ls --deleted`.
#[derive(Serialize)]
struct DeletedVolumes {
    volumes: Vec<DeletedVolume>,
}

#[derive(Serialize)]
struct DeletedVolume {
    /// `shop/data.1`.
    volume: String,
    id: u64,
    node: String,
    /// Null if its node could not be asked, or no longer has the data.
    used_bytes: Option<u64>,
    usage_unknown: Option<String>,
    deleted_at: String,
    expires_at: String,
    /// It stays until it is purged.
    protected: bool,
    /// If it holds the files of a container, the paths with data.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    paths: Vec<String>,
}

impl DeletedVolume {
    fn new(view: &v1::DeletedVolumeView) -> Self {
        Self {
            volume: name_of(view),
            id: view.id,
            node: view.node.clone(),
            used_bytes: view.usage.as_ref().map(|usage| usage.bytes),
            usage_unknown: view.usage.is_none().then(|| view.usage_unknown.clone()),
            deleted_at: units::rfc3339(view.deleted_at_ms),
            expires_at: units::rfc3339(view.expires_at_ms),
            protected: view.is_protected,
            paths: view.paths.clone(),
        }
    }
}

fn name_of(view: &v1::DeletedVolumeView) -> String {
    let record = view.record.clone().unwrap_or_default();
    format!("{}/{}.{}", record.app.unwrap_or_default().app, record.name, record.slot)
}

pub async fn list(args: VolumeLsArguments, client: Client) -> anyhow::Result<()> {
    let out = Out::new(args.output);
    out.note_age(args.stale);
    let app = args.app.or(args.app_flag).unwrap_or_default();
    let message = v1::ListVolumesRequest { tenant: String::new(), app, stale: args.stale };
    let reply = client.volume_lifecycle().await?.list_deleted(request(message)).await;
    let deleted = reply.map_err(from_status)?.into_inner().volumes;

    if out.is_json() {
        return out.json(&DeletedVolumes { volumes: deleted.iter().map(DeletedVolume::new).collect() });
    }
    if deleted.is_empty() {
        return out.line("no deleted volumes");
    }

    let layer_count =
        deleted.iter().flat_map(|view| &view.record).filter(|it| is_trash_name(&it.name)).count();
    let mut headers = vec!["VOLUME", "ID", "NODE", "DELETED", "EXPIRES", "SIZE"];
    headers.extend((layer_count > 0).then_some("FILES"));
    let mut table = Table::new(&headers);
    for view in &deleted {
        let size = match &view.usage {
            Some(usage) => units::bytes(usage.bytes).into(),
            None => Cell::toned(view.usage_unknown.clone(), Tone::Bad),
        };
        let mut cells = vec![
            Cell::toned(name_of(view), Tone::Bold),
            view.id.to_string().into(),
            view.node.clone().into(),
            format!("{} ago", units::age(view.deleted_at_ms)).into(),
            if view.is_protected {
                Cell::toned("never", Tone::Warn)
            } else {
                units::rfc3339(view.expires_at_ms).into()
            },
            size,
        ];
        cells.extend((layer_count > 0).then(|| plain(&view.paths.join(" ")).into()));
        table.row(cells);
    }
    out.table(&table)?;
    for view in deleted.iter().filter(|view| view.is_protected) {
        out.note(format!(
            "{0} on {1} may have writes that exist nowhere else: `nodectl volume rm {0} --purge --id {2}` deletes it",
            name_of(view),
            view.node,
            view.id
        ));
    }
    if layer_count < deleted.len() {
        out.next("nodectl volume undelete VOLUME");
    }
    if layer_count > 0 {
        out.next("nodectl volume export VOLUME --id ID files.tar, for the files of a container");
    }
    Ok(())
}
