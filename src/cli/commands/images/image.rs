//! `nodectl image`: loads, lists, inspects and removes images.

use crate::client::upload::{TransferBar, Upload, spawn_upload};
use crate::client::{Client, request};
use crate::commands::deployments::site::{Choice, Folder};
use crate::failure::{Failure, from_status};
use crate::output::{Cell, Out, OutputArguments, OutputOnly, Table, Tone, units};
use crate::{target, views};
use clap::{Args, Subcommand, ValueHint};
use nodectl_proto::v1::{self, GcRequest, ImageRequest, ListImagesRequest, LoadChunk, LoadedImage};
use std::fs::File;
use std::io;
use std::path::Path;
use std::path::PathBuf;
use tokio_stream::StreamExt;
use tonic::Streaming;

#[derive(Subcommand, Debug)]
pub enum ImageVerb {
    /// Import a `docker save` archive or an OCI layout
    #[command(
        after_help = "Examples:\n  nodectl image load app.tar\n  docker save shop:1.4 | nodectl image load - --name shop:1.4"
    )]
    Load(ImageLoadArguments),
    /// Download an image from a registry, or resolve its tag again
    #[command(
        after_help = "Examples:\n  nodectl image pull postgres:17\n  nodectl image pull ghcr.io/acme/shop:1.4"
    )]
    Pull(super::image_transfer::PullArguments),
    /// Write images to an archive that `image load`, docker, podman and skopeo read
    #[command(
        after_help = "Examples:\n  nodectl image save shop:1.4 -o shop.tar\n  nodectl image save shop:1.4 | docker load"
    )]
    Save(super::image_transfer::SaveArguments),
    /// List images and the apps that use them
    #[command(after_help = "Example:\n  nodectl image ls")]
    Ls(OutputOnly),
    /// Untag an image; `image gc` frees its space once it is unused
    #[command(after_help = "Example:\n  nodectl image rm shop:1.3")]
    Rm(ImageArguments),
    /// Delete image data that no name, release or instance uses
    #[command(after_help = "Example:\n  nodectl image gc --dry-run")]
    Gc(ImageGcArguments),
    /// Show an image's details
    #[command(after_help = "Example:\n  nodectl image show shop:1.4")]
    Show(ImageArguments),
    /// Build an image with a Dockerfile or a buildpack
    #[command(
        after_help = "Examples:\n  nodectl image build . -t shop:1.4\n  nodectl image build --target test --build-arg DEBUG=1"
    )]
    Build(Box<super::build::BuildArguments>),
    /// Manage stacks, the base images that apps are built on
    #[command(
        subcommand,
        after_help = "Examples:\n  nodectl image stack add base --base debian:12 --script provision.sh\n  \
        nodectl image stack build base     run the script again on a fresh base\n  \
        nodectl image stack rebuild        rebuild the apps on outdated stacks"
    )]
    Stack(super::stack::StackVerb),
    /// Log in to image registries, and set mirrors and private CAs
    #[command(subcommand)]
    Registry(super::registry::RegistryVerb),
}

#[derive(Args, Debug)]
pub struct ImageLoadArguments {
    /// Archive, OCI layout directory, or - for standard input
    #[arg(value_hint = ValueHint::AnyPath)]
    pub file: PathBuf,
    /// Image name, if the archive has none [default: the file name]
    #[arg(long, value_name = "NAME")]
    pub name: Option<String>,
    #[command(flatten)]
    pub output: OutputArguments,
}

#[derive(Args, Debug)]
pub struct ImageArguments {
    /// Image name or digest
    pub image: String,
    #[command(flatten)]
    pub output: OutputArguments,
}

#[derive(Args, Debug)]
pub struct ImageGcArguments {
    /// Show how much would be freed without deleting anything
    #[arg(long)]
    pub dry_run: bool,
    #[command(flatten)]
    pub output: OutputArguments,
}

pub async fn load(args: ImageLoadArguments, client: Client) -> anyhow::Result<()> {
    let out = Out::new(args.output);
    let mut images = client.images().await?;
    let (upload, total_bytes) = open(&args.file)?;
    let default_name = args.name.or_else(|| name_of(&args.file)).unwrap_or_default();
    let bar = TransferBar::new(&out, total_bytes);
    let (chunks, sending) = upload.split();
    let counting = bar.clone();

    let mut name = Some(default_name);
    let chunks = chunks.map(move |data| {
        counting.sent(data.len());
        LoadChunk { tenant: String::new(), data, default_name: name.take().unwrap_or_default() }
    });
    let call = async {
        let stream = images.load(chunks).await.map_err(from_status)?.into_inner();
        watch_load(stream, &bar).await
    };
    let result = sending.drive(call).await;
    bar.clear();

    let Loaded { images, notes } = result?;
    show_loaded(&out, &images, notes)
}

/// The result of an upload.
pub struct Loaded {
    pub images: Vec<LoadedImage>,
    /// Notes for the user.
    pub notes: Vec<String>,
}

/// Follows the node's import progress and returns the resulting images.
pub async fn watch_load(
    mut stream: Streaming<v1::LoadProgress>,
    bar: &TransferBar,
) -> anyhow::Result<Loaded> {
    let mut loaded = None;
    while let Some(progress) = stream.message().await.map_err(from_status)? {
        bar.stage(&progress.stage);
        if progress.stage == "waiting" {
            progress.notes.iter().for_each(|reason| bar.note(reason));
        }
        if progress.stage == "done" || !progress.images.is_empty() {
            loaded = Some(Loaded { images: progress.images, notes: progress.notes });
        }
    }

    loaded.ok_or_else(|| {
        Failure::new("the node stopped before the image was complete").hint("try again").into()
    })
}

/// Starts a thread that uploads the file. Also returns its size, if known.
fn open(path: &Path) -> anyhow::Result<(Upload, Option<u64>)> {
    let cannot_read = |error: io::Error| Failure::new(format!("could not read {}: {error}", path.display()));
    if path == Path::new("-") {
        if io::IsTerminal::is_terminal(&io::stdin()) {
            return Err(Failure::usage(
                "`-` reads an archive from standard input, but standard input is a terminal",
            )
            .hint("docker save NAME | nodectl image load -")
            .into());
        }
        return Ok((send(io::stdin()), None));
    }

    let file = File::open(path).map_err(cannot_read)?;
    let metadata = file.metadata().map_err(cannot_read)?;
    if !metadata.is_dir() {
        let size = metadata.is_file().then_some(metadata.len());
        return Ok((send(file), size));
    }

    if !path.join("oci-layout").exists() && !path.join("index.json").exists() {
        let mut failure = Failure::new(format!(
            "directory {} is not an OCI layout: it has no oci-layout file",
            path.display()
        ));
        if path.join("index.html").exists() {
            failure = failure.hint(format!("it looks like a web site: nodectl deploy {}", path.display()));
        }
        return Err(failure.into());
    }

    let dir = Folder::scan(path, Choice::Everything)?;
    let size = dir.total_bytes;
    Ok((spawn_upload(move |writer| dir.write_tar(writer)), Some(size)))
}

fn send(mut source: impl io::Read + Send + 'static) -> Upload {
    spawn_upload(move |writer| {
        io::copy(&mut source, writer)?;
        Ok(())
    })
}

/// `shop` for `/tmp/shop.tar.gz`: a name for an archive that has none.
fn name_of(path: &Path) -> Option<String> {
    let name = path.file_name()?.to_str()?;
    let name = [".tar", ".tar.gz", ".tgz", ".tar.zst", ".tzst", ".oci"]
        .iter()
        .find_map(|end| name.strip_suffix(end))
        .unwrap_or(name);
    target::label_from(name)
}

pub fn show_loaded(out: &Out, images: &[LoadedImage], notes: Vec<String>) -> anyhow::Result<()> {
    if out.is_json() {
        let images = images.iter().map(views::LoadedImage::new).collect();
        return out.json(&views::LoadedImages { images, notes });
    }

    for image in images {
        let name = if image.names.is_empty() { "(no name)".to_owned() } else { image.names.join(", ") };
        let size = units::bytes(image.size_bytes);
        // The full digest is too wide for a terminal; `image show` shows it.
        let digest = if out.is_terminal { short_digest(&image.digest) } else { image.digest.clone() };
        out.line(format!("{}  {digest}  {size}  {}", out.paint.paint(Tone::Bold, &name), image.platform))?;
    }

    for note in &notes {
        out.note(format!("note: {note}"));
    }
    if let Some(image) = images.first() {
        out.next(format!("nodectl deploy --image {}", image.names.first().unwrap_or(&image.digest)));
    }

    Ok(())
}

pub async fn list(args: OutputOnly, client: Client) -> anyhow::Result<()> {
    let out = Out::new(args.output);
    let message = ListImagesRequest::default();
    let reply = client.images().await?.list(request(message)).await.map_err(from_status)?.into_inner();
    if out.is_json() {
        return out.json(&views::ImageList { images: reply.images.iter().map(views::Image::new).collect() });
    }
    if reply.images.is_empty() {
        out.line("no images yet")?;
        out.next("nodectl image load FILE");
        return Ok(());
    }

    // A standalone node records no holders, so omit that column.
    let shows_holders = reply.images.iter().any(|image| !image.holders.is_empty());
    let mut columns = vec!["IMAGE", "DIGEST", "SIZE", "PLATFORM", "AGE"];
    columns.extend(shows_holders.then_some("ON"));
    columns.push("USED BY");

    let mut table = Table::new(&columns);
    for image in &reply.images {
        let record = image.image.clone().unwrap_or_default();
        let mut row = match &*image.former_name {
            "" => vec![
                Cell::toned(image.name.clone(), Tone::Bold),
                short_digest(&record.digest).into(),
                units::bytes(record.size_bytes).into(),
                record.platform.into(),
                units::age(record.loaded_at_ms).into(),
            ],
            was => {
                let (name, digest) = (format!("(was {was})"), short_digest(&record.digest));
                vec![name.into(), digest.into(), "".into(), "".into(), "".into()]
            }
        };

        row.extend(shows_holders.then(|| image.holders.join(", ").into()));
        row.push(image.used_by.join(", ").into());
        table.row(row);
    }

    out.table(&table)
}

/// Enough of a digest to tell images apart.
pub fn short_digest(digest: &str) -> String {
    let hex = digest.strip_prefix("sha256:").unwrap_or(digest);
    hex.chars().take(12).collect()
}

pub async fn remove(args: ImageArguments, client: Client) -> anyhow::Result<()> {
    let out = Out::new(args.output);
    let message = ImageRequest { tenant: String::new(), image: args.image.clone() };
    client.images().await?.remove(request(message)).await.map_err(from_status)?;
    if out.is_json() {
        return out.json(&views::ImageRemoved { image: args.image, removed: true });
    }
    out.line(format!("removed {}", args.image))?;
    out.next("nodectl image gc to free unused image data");
    Ok(())
}

pub async fn gc(args: ImageGcArguments, client: Client) -> anyhow::Result<()> {
    let out = Out::new(args.output);
    // No deadline: deleting a lot of data takes a while.
    let message = GcRequest { dry_run: args.dry_run };
    let reply = client.images().await?.gc(message).await.map_err(from_status)?.into_inner();
    let v1::GcReply { blobs, layers, bytes: freed_bytes, missed } = reply;
    if out.is_json() {
        return out.json(&views::Freed { dry_run: args.dry_run, blobs, layers, freed_bytes, missed });
    }

    let verb = if args.dry_run { "would free" } else { "freed" };
    let plural = |count: u64| if count == 1 { "" } else { "s" };
    out.line(format!(
        "{verb} {}: {blobs} blob{}, {layers} unpacked layer{}",
        units::bytes(freed_bytes),
        plural(blobs),
        plural(layers)
    ))?;

    for node in &missed {
        out.note(format!("incomplete: {node}"));
    }
    if args.dry_run && blobs + layers > 0 {
        out.next("nodectl image gc");
    }

    Ok(())
}

pub async fn inspect(args: ImageArguments, client: Client) -> anyhow::Result<()> {
    let out = Out::new(args.output);
    let message = ImageRequest { tenant: String::new(), image: args.image.clone() };
    let reply = client.images().await?.inspect(request(message)).await.map_err(from_status)?.into_inner();
    if out.is_json() {
        return out.json(&views::ImageDetails::new(&reply));
    }

    let record = reply.image.clone().unwrap_or_default();
    let line = |label: &str, text: &str| match text {
        "" => Ok(()),
        text => out.verbatim().line(format!("{label:<13}{}", crate::output::plain(text))),
    };
    line("name", &reply.name)?;
    line("digest", &record.digest)?;
    line("size", &units::bytes(record.size_bytes))?;
    line("platform", &record.platform)?;
    line("loaded", &format!("{} ago", units::age(record.loaded_at_ms)))?;
    line("held by", &reply.holders.join(", "))?;
    line("entrypoint", &command_text(&reply.entrypoint))?;
    line("command", &command_text(&reply.command))?;
    line("user", &reply.user)?;
    line("working dir", &reply.working_dir)?;
    line("ports", &reply.exposed_ports.join(" "))?;

    for variable in &reply.env {
        line("env", variable)?;
    }
    for (name, value) in &reply.labels {
        line("label", &format!("{name}={value}"))?;
    }
    if reply.layers.is_empty() {
        return Ok(());
    }
    out.line("")?;

    let mut table = Table::new(&["LAYER", "SIZE", "TYPE"]);
    for layer in &reply.layers {
        let size = units::bytes(layer.size_bytes);
        table.row(vec![short_digest(&layer.digest).into(), size.into(), layer.media_type.clone().into()]);
    }

    out.table(&table)
}

/// Formats a command as it would be typed, or as a list if that would be ambiguous.
fn command_text(words: &[String]) -> String {
    let is_plain = |word: &String| {
        !word.is_empty() && !word.contains(|c: char| c.is_whitespace() || "\"'\\$".contains(c))
    };
    if words.iter().all(is_plain) { words.join(" ") } else { format!("{words:?}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_image_name_comes_from_the_archive_file_name() {
        for (path, name) in
            [("/tmp/Shop.tar.gz", Some("shop")), ("app.tar", Some("app")), ("-", None), ("x", Some("x"))]
        {
            assert_eq!(name_of(Path::new(path)).as_deref(), name, "{path}");
        }
    }
}
