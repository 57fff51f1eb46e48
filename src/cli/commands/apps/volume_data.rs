//! `nodectl volume export`, `import`, `move` and `adopt`.

use crate::client::operation::Follower;
use crate::client::{Client, request};
use crate::failure::{Failure, from_status};
use crate::output::partial_file::PartialFile;
use crate::output::{Out, OutputArguments, print_warnings, units};
use anyhow::Context;
use clap::{Args, Subcommand, ValueHint};
use futures_util::{StreamExt, stream};
use nodectl_proto::backup::pipe::{self, Chunks};
use nodectl_proto::v1;
use nodectl_proto::v1::node_maintenance_client::NodeMaintenanceClient;
use nodectl_proto::v1::volume_data_client::VolumeDataClient;
use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

#[derive(Subcommand, Debug)]
pub enum VolumeDataVerb {
    /// Write a volume's files to a tar archive, as of one moment
    #[command(
        after_help = "Examples:\n  nodectl volume export db/data.1 data.tar\n  nodectl volume export db/data.1 - | gzip > data.tar.gz"
    )]
    Export {
        #[command(flatten)]
        volume: Volume,
        /// The archive; `-` is standard output
        #[arg(default_value = "-", value_hint = ValueHint::FilePath)]
        file: PathBuf,
        /// For a container's files in the trash, the ID in `volume ls --deleted`
        #[arg(long)]
        id: Option<u64>,
        /// Replace an existing file
        #[arg(long)]
        force: bool,
    },
    /// Fill a volume that is not in use from a tar archive, which may be gzipped
    #[command(
        after_help = "Example:\n  nodectl app stop db && nodectl volume import db/data.1 data.tar --force"
    )]
    Import {
        #[command(flatten)]
        target: Target,
        /// The archive; `-` is standard input
        #[arg(value_hint = ValueHint::FilePath)]
        file: PathBuf,
    },
    /// Move a volume to another node, with its running instance and its other volumes
    #[command(after_help = "Example:\n  nodectl volume move db/data.1 node-2")]
    Move {
        #[command(flatten)]
        volume: Volume,
        /// The destination's name or id
        node: String,
        /// Move it even if its instance could not start there
        #[arg(long)]
        force: bool,
    },
    /// Reattach a volume by copying it from a former node's data directory on this machine
    #[command(
        after_help = "Example, after a restore:\n  nodectl volume adopt db/data.1 --from /var/lib/nodectl.old"
    )]
    Adopt {
        #[command(flatten)]
        target: Target,
        /// The former data directory, or the volume's own directory in it
        #[arg(long, value_name = "DIR", value_hint = ValueHint::DirPath)]
        from: PathBuf,
    },
}

#[derive(Args, Debug)]
pub struct Volume {
    /// APP/NAME.SLOT, or APP/NAME if it has one slot
    #[arg(value_name = "VOLUME")]
    name: String,
    /// The app, in place of the APP/ prefix
    #[arg(short, long)]
    app: Option<String>,
    #[command(flatten)]
    output: OutputArguments,
}

impl Volume {
    fn qualified(&self) -> String {
        match &self.app {
            Some(app) if !self.name.starts_with(&format!("{app}/")) => format!("{app}/{}", self.name),
            _ => self.name.clone(),
        }
    }
}

#[derive(Args, Debug)]
pub struct Target {
    #[command(flatten)]
    volume: Volume,
    /// The node to hold it [default: its current node, or else the server that answers]
    #[arg(long)]
    node: Option<String>,
    /// Replace the data that the volume has now
    #[arg(long)]
    force: bool,
}

type Service = VolumeDataClient<crate::client::Channel>;

/// These calls have no deadline, because their duration depends on the volume's size.
pub async fn run(verb: VolumeDataVerb, client: Client) -> anyhow::Result<()> {
    let service = Service::new(client.channel().await?);
    match verb {
        VolumeDataVerb::Export { volume, file, id, force } => export(service, volume, id, &file, force).await,
        VolumeDataVerb::Import { target, file } => {
            let mut from: Box<dyn io::Read + Send> = match file.to_str() {
                Some("-") => Box::new(io::stdin()),
                _ => {
                    Box::new(File::open(&file).with_context(|| format!("could not open {}", file.display()))?)
                }
            };
            import(service, target, pipe::produce(move |out| io::copy(&mut from, out).map(drop))).await
        }
        VolumeDataVerb::Adopt { target, from } => {
            let content =
                former_content(&from, &selected_tenant(&client).await?, &target.volume.qualified())?;
            import(service, target, pipe::produce(move |out| pack_former(&content, out))).await
        }
        VolumeDataVerb::Move { volume, node, force } => {
            let target = v1::VolumeLocation { volume: volume.qualified(), node, force, ..Default::default() };
            let location = move_volume(&client, target, &Out::new(volume.output)).await?;
            print_location(volume.output, &location)
        }
    }
}

async fn move_volume(
    client: &Client,
    target: v1::VolumeLocation,
    out: &Out,
) -> anyhow::Result<v1::VolumeLocation> {
    let mut maintenance = NodeMaintenanceClient::new(client.channel().await?);
    let reply = maintenance.move_volume(target).await.map_err(from_status)?.into_inner();

    if let Some(operation) = reply.operation {
        let mut follower = Follower::new(out, client, operation).announced();
        tokio::select! {
            result = follower.until_over() => result?,
            _ = tokio::signal::ctrl_c() => follower.cancel(false).await?,
        }
        follower.check_done()?;
    }
    reply.location.context("the server did not name the volume's node")
}

async fn export(
    mut service: Service,
    volume: Volume,
    id: Option<u64>,
    file: &Path,
    force: bool,
) -> anyhow::Result<()> {
    let out = Out::new(volume.output);
    let is_stdout = file == Path::new("-");
    if is_stdout && out.is_terminal {
        return Err(Failure::usage("an archive is not text: name a file, or redirect the output").into());
    }
    if !is_stdout && file.exists() && !(force && file.is_file()) {
        return Err(Failure::new(format!("{} already exists", file.display()))
            .hint("name another file; --force replaces a regular one")
            .into());
    }
    let request =
        v1::VolumeRequest { tenant: String::new(), volume: volume.qualified(), id, can_restart: !is_stdout };
    let chunks = service.export(request.clone()).await.map_err(from_status)?.into_inner();
    if is_stdout {
        return receive(chunks, io::stdout()).await.map(drop);
    }

    let failed = || format!("could not write {}", file.display());
    let mut partial = PartialFile::create(file).with_context(failed)?;
    let received = receive(chunks, &partial.file).await;
    let warnings = match received {
        Err(error) if asks_for_restart(&error) => {
            out.note("the export broke off; starting again with a copy of all files");
            partial = PartialFile::create(file).with_context(failed)?;
            let request = v1::VolumeRequest { can_restart: false, ..request };
            let chunks = service.export(request).await.map_err(from_status)?.into_inner();
            receive(chunks, &partial.file).await?
        }
        received => received?,
    };
    let size_bytes = partial.persist().with_context(failed)?;

    if out.is_json() {
        return out.json(&serde_json::json!({
            "volume": volume.qualified(),
            "file": file.display().to_string(),
            "size_bytes": size_bytes,
            "warnings": warnings,
        }));
    }
    out.line(format!("exported {} to {} ({})", volume.qualified(), file.display(), units::bytes(size_bytes)))
}

fn asks_for_restart(error: &anyhow::Error) -> bool {
    error.downcast_ref::<Failure>().is_some_and(|failure| failure.kind == tonic::Code::FailedPrecondition)
}

/// Writes the archive to `to`. Prints and returns the server's warnings.
async fn receive(
    mut chunks: tonic::Streaming<v1::ArchiveChunk>,
    mut to: impl Write,
) -> anyhow::Result<Vec<String>> {
    let mut warnings = Vec::new();
    while let Some(chunk) = chunks.message().await.map_err(from_status)? {
        to.write_all(&chunk.data)?;
        warnings.extend(chunk.warnings);
    }

    to.flush()?;
    print_warnings(&warnings);
    Ok(warnings)
}

async fn import(mut service: Service, target: Target, tar: Chunks) -> anyhow::Result<()> {
    let location = v1::VolumeLocation {
        volume: target.volume.qualified(),
        node: target.node.unwrap_or_default(),
        ..Default::default()
    };
    let first = v1::ImportVolumeRequest { target: Some(location), force: target.force, ..Default::default() };

    let (data, failure) = pipe::split_error(tar);
    let messages =
        stream::iter([first]).chain(data.map(|data| v1::ImportVolumeRequest { data, ..Default::default() }));
    tokio::select! {
        error = failure => Err(error).context("could not read the volume's data"),
        reply = service.import(messages) => print_location(target.volume.output, reply.map_err(from_status)?.get_ref()),
    }
}

/// The tenant in which the server handles this client's requests.
async fn selected_tenant(client: &Client) -> anyhow::Result<String> {
    if let Some(tenant) = client.tenant()? {
        return Ok(tenant);
    }
    let mut tenants = v1::tenants_client::TenantsClient::new(client.channel().await?);
    Ok(tenants.who_am_i(request(v1::WhoAmIRequest {})).await.map_err(from_status)?.into_inner().tenant)
}

/// Opens a tenant's volume under a data directory, or under the volume's own directory.
fn former_content(from: &Path, tenant: &str, volume: &str) -> anyhow::Result<File> {
    let slot = if volume.contains('.') { "" } else { ".1" };
    let directory = if from.join("record").is_file() {
        from.to_owned()
    } else {
        from.join(format!("volumes/{tenant}/{volume}{slot}"))
    };

    // A damaged record must not prevent the rescue of the data.
    let record = crate::input::read(&directory.join("record"), 1 << 20).unwrap_or_default();
    let record: serde_json::Value = serde_json::from_slice(&record).unwrap_or_default();
    if let Some(owner) = record["app"]["tenant"].as_str().filter(|owner| *owner != tenant) {
        let text = format!("{} holds a volume of tenant {owner}, not of {tenant}", directory.display());
        return Err(Failure::new(text).hint(format!("adopt it with --tenant {owner}")).into());
    }

    let content = directory.join("data");
    File::open(&content).with_context(|| format!("could not find volume {volume} at {}", content.display()))
}

/// The cluster cannot know whether a container of the former node still writes to the files.
#[cfg(target_os = "linux")]
fn pack_former(content: &File, out: &mut dyn Write) -> io::Result<()> {
    let started_at = std::time::SystemTime::now();
    if nodectl_proto::backup::archive::pack(content, out)? >= started_at {
        print_warnings(&["files changed during the copy, so it is not a snapshot: stop the former node's \
                          containers and adopt the volume again"
            .into()]);
    }
    Ok(())
}

#[cfg(not(target_os = "linux"))]
fn pack_former(_: &File, _: &mut dyn Write) -> io::Result<()> {
    Err(io::Error::other("a node's data directory can be read only on Linux"))
}

fn print_location(output: OutputArguments, location: &v1::VolumeLocation) -> anyhow::Result<()> {
    let out = Out::new(output);
    print_warnings(&location.warnings);
    location.notes.iter().for_each(|note| out.note(note));
    if out.is_json() {
        return out.json(&serde_json::json!({ "volume": location.volume, "node": location.node }));
    }

    out.line(format!("volume {} is on {}", location.volume, location.node))?;
    out.next(format!(
        "nodectl app start {}, if it is stopped",
        location.volume.split('/').next().unwrap_or_default()
    ));

    Ok(())
}
