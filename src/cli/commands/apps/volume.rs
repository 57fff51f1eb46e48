//! `nodectl volume`: lists and inspects volumes. `volume_trash.rs` deletes them.

use crate::client::{Client, request};
use crate::failure::from_status;
use crate::output::{Cell, Out, OutputArguments, Table, Tone, units};
use crate::target::parse_app;
use crate::views;
use clap::{Args, Subcommand};
use nodectl_proto::v1::{ListVolumesRequest, VolumeRequest, VolumeView};
use std::collections::BTreeSet;

#[derive(Subcommand, Debug)]
pub enum VolumeVerb {
    /// List volumes with their nodes and instances
    #[command(after_help = "Examples:\n  nodectl volume ls\n  nodectl volume ls shop")]
    Ls(VolumeLsArguments),
    /// Show a volume's details and disk usage
    #[command(after_help = "Example:\n  nodectl volume show shop/data.1")]
    Show(VolumeArguments),
    /// Delete an unused volume; it stays in the trash for a week, space permitting
    #[command(
        after_help = "Examples:\n  nodectl volume rm shop/data.3\n  nodectl volume rm shop/data     for all instances"
    )]
    Rm(super::volume_trash::VolumeRmArguments),
    /// Bring a deleted volume back from the trash
    #[command(after_help = "Example:\n  nodectl volume ls --deleted\n  nodectl volume undelete shop/data.1")]
    Undelete(super::volume_trash::VolumeUndeleteArguments),
    /// Start afresh with a volume whose data is missing from its node's disk
    #[command(after_help = "Example:\n  nodectl volume reset shop/data.1")]
    Reset(VolumeArguments),
    #[command(flatten)]
    Data(super::volume_data::VolumeDataVerb),
}

#[derive(Args, Debug)]
pub struct VolumeLsArguments {
    /// Show only this app's volumes
    #[arg(value_parser = parse_app)]
    pub app: Option<String>,
    /// The app, as a flag
    #[arg(short = 'a', long = "app", value_name = "APP", value_parser = parse_app, conflicts_with = "app")]
    pub app_flag: Option<String>,
    /// List the volumes in the trash instead
    #[arg(long)]
    pub deleted: bool,
    /// Read the node's local state, which may be stale, without contacting the leader
    #[arg(long)]
    pub stale: bool,
    #[command(flatten)]
    pub output: OutputArguments,
}

#[derive(Args, Debug)]
pub struct VolumeArguments {
    /// APP/NAME, or APP/NAME.N for a single instance's volume
    #[arg(value_name = "VOLUME")]
    pub volume: String,
    /// App name (alternative to the APP/ prefix)
    #[arg(short, long, value_parser = parse_app)]
    pub app: Option<String>,
    #[command(flatten)]
    pub output: OutputArguments,
}

impl VolumeArguments {
    /// The volume as APP/NAME.
    pub fn qualified(&self) -> String {
        match &self.app {
            Some(app) if !self.volume.starts_with(&format!("{app}/")) => format!("{app}/{}", self.volume),
            _ => self.volume.clone(),
        }
    }
}

pub async fn list(args: VolumeLsArguments, client: Client) -> anyhow::Result<()> {
    if args.deleted {
        return super::volume_trash::list(args, client).await;
    }

    let out = Out::new(args.output);
    let only = args.app.or(args.app_flag);
    let app = only.clone().unwrap_or_default();
    out.note_age(args.stale);

    let message = ListVolumesRequest { tenant: String::new(), app, stale: args.stale };
    let reply = client.volumes().await?.list(request(message)).await.map_err(from_status)?.into_inner();
    if out.is_json() {
        let volumes = reply.volumes.iter().map(views::Volume::new).collect();
        return out.json(&views::VolumeList { volumes });
    }
    if reply.volumes.is_empty() {
        return out.line(match &only {
            Some(app) => format!("{app} has no volumes"),
            None => "no volumes yet: add `volumes` to a process in the manifest".to_owned(),
        });
    }

    let has_standbys = reply.volumes.iter().any(|view| !view.standby_node.is_empty());
    let mut headers = vec!["VOLUME", "NODE", "ZONE", "USED BY", "PATH", "RESERVED", "AGE"];
    headers.extend(has_standbys.then_some("STANDBY"));
    let mut table = Table::new(&headers);
    for view in &reply.volumes {
        let volume = views::Volume::new(view);
        let reserved = view.reserved_bytes.map(units::bytes).unwrap_or_default();
        let age = units::age(view.record.as_ref().map_or(0, |record| record.created_at_ms));
        let mut cells = vec![
            Cell::toned(volume.volume, Tone::Bold),
            node(view),
            view.zone.clone().into(),
            view.used_by.clone().into(),
            view.path.clone().into(),
            reserved.into(),
            age.into(),
        ];
        cells.extend(has_standbys.then(|| standby(view)));
        table.row(cells);
    }

    out.table(&table)
}

fn standby(view: &VolumeView) -> Cell {
    match (view.standby_node.as_str(), view.standby_at_ms) {
        ("", _) => String::new().into(),
        (node, None) => format!("{node} (copying)").into(),
        (node, Some(at_ms)) => format!("{node} ({} old)", units::age(at_ms)).into(),
    }
}

fn node(view: &VolumeView) -> Cell {
    match (view.node.as_str(), view.node_is_up) {
        ("", _) => Cell::toned("(removed)", Tone::Bad),
        (name, true) => name.to_owned().into(),
        (name, false) => Cell::toned(format!("{name} (down)"), Tone::Bad),
    }
}

pub async fn inspect(args: VolumeArguments, client: Client) -> anyhow::Result<()> {
    let out = Out::new(args.output);
    let message = VolumeRequest { volume: args.qualified(), ..Default::default() };
    let reply = client.volumes().await?.inspect(request(message)).await.map_err(from_status)?.into_inner();
    if out.is_json() {
        let volumes = reply.volumes.iter().map(views::Volume::new).collect();
        return out.json(&views::VolumeList { volumes });
    }

    for (at, view) in reply.volumes.iter().enumerate() {
        if at > 0 {
            out.line("")?;
        }
        show(&out, view)?;
    }

    Ok(())
}

fn show(out: &Out, view: &VolumeView) -> anyhow::Result<()> {
    let volume = views::Volume::new(view);
    let or = |text: Option<String>, none: &str| text.unwrap_or_else(|| none.to_owned());
    let node = match (view.node.as_str(), view.node_is_up) {
        ("", _) => format!("{} (no longer in the cluster)", volume.node_id),
        (name, true) => format!("{name} in {}", view.zone),
        (name, false) => format!("{name} in {} (down: the data is unavailable until it returns)", view.zone),
    };
    let used = match &view.usage {
        Some(usage) => format!("{} in {} files", units::bytes(usage.bytes), usage.files),
        None => format!("unknown: {}", view.usage_unknown),
    };
    out.line(out.paint.paint(Tone::Bold, &volume.volume))?;

    for (what, text) in [
        ("process", format!("{}/{}", volume.app, volume.process)),
        ("slot", volume.slot.to_string()),
        ("path", or(volume.path, "no longer mounted by the app")),
        ("node", node),
        ("used by", or(volume.used_by, "nothing now")),
        ("on disk", used),
        ("reserved", or(view.reserved_bytes.map(units::bytes), "nothing")),
        ("created", volume.created_at),
    ] {
        out.line(format!("  {what:<10}{text}"))?;
    }

    Ok(())
}

/// Returns the app's volume names for a hint; empty if the request fails.
pub async fn names_of(app: &str, client: &Client) -> Vec<String> {
    let message = ListVolumesRequest { app: app.to_owned(), ..Default::default() };
    let Ok(mut volumes) = client.volumes().await else { return Vec::new() };
    let Ok(reply) = volumes.list(request(message)).await else { return Vec::new() };
    let names: BTreeSet<String> =
        reply.into_inner().volumes.iter().map(|view| views::Volume::new(view).volume).collect();
    names.into_iter().collect()
}
