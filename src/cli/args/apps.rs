//! Arguments of the app commands: `deploy`, `status`, `logs`, `exec`, `volume`, `image`, `why`.

use super::{OutputArguments, OutputOnly, ReadArguments, TargetArguments};
use crate::cli::target::{Target, parse_app, parse_target};
use clap::{Args, Subcommand, ValueHint};
use std::path::PathBuf;

/// What is to be released.
#[derive(Args, Debug, Default, Clone)]
pub struct WhatArguments {
    /// A directory with a nodectl.toml, an index.html, a Dockerfile, or source for a buildpack
    #[arg(value_hint = ValueHint::DirPath, conflicts_with_all = ["file", "image"])]
    pub dir: Option<PathBuf>,
    /// Manifest file [default: ./nodectl.toml]
    #[arg(short, long, value_name = "FILE", value_hint = ValueHint::FilePath, conflicts_with = "image")]
    pub file: Option<PathBuf>,
    /// Deploy an image without a manifest; it is pulled if the cluster lacks it
    #[arg(long, value_name = "REF")]
    pub image: Option<String>,
    /// App name, if there is no manifest [default: the directory or image name]
    #[arg(long, visible_alias = "app", visible_short_alias = 'a', value_name = "APP", value_parser = parse_app)]
    pub name: Option<String>,
    /// Port the image listens on [default: its exposed port]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
    pub port: Option<u16>,
    /// Set an environment variable; KEY alone copies it from this shell (repeatable)
    #[arg(short, long, value_name = "KEY=VALUE")]
    pub env: Vec<String>,
    /// Keep PATH in a named volume; add :ro for read-only (repeatable)
    #[arg(short, long, value_name = "NAME:PATH")]
    pub volume: Vec<String>,
    /// Reset counts set by `scale` to those in the manifest
    #[arg(long)]
    pub reset_scale: bool,
    #[command(flatten)]
    pub build: crate::cli::commands::images::build::BuildOptions,
}

#[derive(Args, Debug, Default)]
pub struct DeployArguments {
    #[command(flatten)]
    pub what: WhatArguments,
    /// Return once the rollout has started
    #[arg(long)]
    pub detach: bool,
    /// Supersede a rollout in progress
    #[arg(long)]
    pub force: bool,
    /// Deploy even if it removes a process or route, or instances cannot be placed yet
    #[arg(short, long)]
    pub yes: bool,
    #[command(flatten)]
    pub output: OutputArguments,
}

impl DeployArguments {
    /// A folder, in place of whatever rollout there is.
    pub fn of_folder(folder: PathBuf) -> Self {
        let what = WhatArguments { dir: Some(folder), ..WhatArguments::default() };
        Self { what, force: true, yes: true, ..Self::default() }
    }
}

#[derive(Args, Debug)]
pub struct StatusArguments {
    #[command(flatten)]
    pub target: TargetArguments,
    /// Show all apps, ignoring ./nodectl.toml
    #[arg(short = 'A', long, conflicts_with_all = ["target", "app"])]
    pub all: bool,
    /// Refresh on every change until Ctrl-C
    #[arg(short, long)]
    pub watch: bool,
    /// Read the node's local state, which may be stale, without contacting the leader
    #[arg(long)]
    pub stale: bool,
    #[command(flatten)]
    pub output: OutputArguments,
}

#[derive(Args, Debug)]
pub struct LogsArguments {
    #[command(flatten)]
    pub target: TargetArguments,
    /// Stream new lines, reconnecting if the node restarts
    #[arg(short, long)]
    pub follow: bool,
    /// Show only the last N lines of each instance [default: all]
    #[arg(short = 'n', long, value_name = "N")]
    pub tail: Option<u32>,
    /// Show only lines newer than a duration (90s, 5m, 2h, 1d) or a time (2026-11-21T13:00:00Z)
    #[arg(long, value_name = "TIME", value_parser = crate::cli::output::units::parse_since)]
    pub since: Option<crate::cli::output::units::Since>,
    /// Show the HTTP requests that the app received instead of its output
    #[arg(long, conflicts_with = "previous")]
    pub access: bool,
    /// Include earlier attempts and replaced instances
    #[arg(short, long)]
    pub previous: bool,
    /// Prefix each line with its timestamp (UTC)
    #[arg(short, long)]
    pub timestamps: bool,
    #[command(flatten)]
    pub output: OutputArguments,
}

#[derive(Args, Debug)]
pub struct ExecArguments {
    /// Pass standard input to the command
    #[arg(short, long)]
    pub interactive: bool,
    /// Allocate a terminal
    #[arg(short, long)]
    pub tty: bool,
    /// User name or UID, with optional :GROUP [default: from the image]
    #[arg(short, long, value_name = "USER")]
    pub user: Option<String>,
    /// Working directory in the instance [default: from the image]
    #[arg(short, long, value_name = "DIR")]
    pub workdir: Option<String>,
    /// Set an environment variable; K alone passes on its local value (repeatable)
    #[arg(short, long, value_name = "K=V")]
    pub env: Vec<String>,
    /// App name (alternative to TARGET)
    #[arg(short, long, value_parser = parse_target)]
    pub app: Option<Target>,
    /// APP, APP/PROCESS or APP/PROCESS.N; leave it out with --app
    pub target: String,
    /// The command and its arguments
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, required_unless_present = "app", value_name = "CMD", value_hint = ValueHint::CommandWithArguments)]
    pub command: Vec<String>,
}

#[derive(Args, Debug)]
pub struct ScaleArguments {
    /// One or more PROCESS=COUNT pairs
    #[arg(required = true, value_name = "PROCESS=COUNT", value_parser = crate::cli::commands::apps::scale::parse_count)]
    pub counts: Vec<crate::cli::commands::apps::scale::Count>,
    /// App name [default: the app in ./nodectl.toml]
    #[arg(short, long, value_parser = parse_app)]
    pub app: Option<String>,
    /// Scale even if some instances cannot be placed yet
    #[arg(short, long)]
    pub yes: bool,
    #[command(flatten)]
    pub output: OutputArguments,
}

#[derive(Subcommand, Debug)]
pub enum AppVerb {
    /// List apps
    #[command(after_help = "Example:\n  nodectl app ls -o json")]
    Ls(ReadArguments),
    /// Remove an app and its releases, and wait until it is gone
    #[command(after_help = "Example:\n  nodectl app rm shop")]
    Rm(AppRmArguments),
}

#[derive(Args, Debug)]
pub struct AppRmArguments {
    /// App name (never read from ./nodectl.toml)
    #[arg(value_parser = parse_app, required_unless_present = "app_flag")]
    pub app: Option<String>,
    /// The app, as a flag
    #[arg(short = 'a', long = "app", value_name = "APP", value_parser = parse_app, conflicts_with = "app")]
    pub app_flag: Option<String>,
    /// Also delete its volumes; otherwise a new app with the same name reuses them
    #[arg(long)]
    pub volumes: bool,
    /// Return once the removal has started
    #[arg(long)]
    pub detach: bool,
    #[command(flatten)]
    pub output: OutputArguments,
}

#[derive(Subcommand, Debug)]
pub enum VolumeVerb {
    /// List volumes with their nodes and instances
    #[command(after_help = "Examples:\n  nodectl volume ls\n  nodectl volume ls shop")]
    Ls(VolumeLsArguments),
    /// Show a volume's details and disk usage
    #[command(after_help = "Example:\n  nodectl volume inspect shop/data.1")]
    Inspect(VolumeArguments),
    /// Delete an unused volume and its data
    #[command(
        after_help = "Examples:\n  nodectl volume rm shop/data.3\n  nodectl volume rm shop/data     for all instances"
    )]
    Rm(VolumeArguments),
    #[command(flatten)]
    Data(crate::cli::commands::apps::volume_data::VolumeDataVerb),
}

#[derive(Args, Debug)]
pub struct VolumeLsArguments {
    /// Show only this app's volumes
    #[arg(value_parser = parse_app)]
    pub app: Option<String>,
    /// The app, as a flag
    #[arg(short = 'a', long = "app", value_name = "APP", value_parser = parse_app, conflicts_with = "app")]
    pub app_flag: Option<String>,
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

#[derive(Args, Debug)]
pub struct EventsArguments {
    #[command(flatten)]
    pub target: TargetArguments,
    /// Show all events, ignoring ./nodectl.toml
    #[arg(short = 'A', long, conflicts_with_all = ["target", "app"])]
    pub all: bool,
    /// Stream new events
    #[arg(short, long)]
    pub follow: bool,
    /// Show only events after this position (N or N.SUB)
    #[arg(long, value_name = "N", value_parser = crate::cli::commands::apps::events::parse_position)]
    pub after: Option<crate::cli::commands::apps::events::Position>,
    /// Read the node's local state, which may be stale, without contacting the leader
    #[arg(long)]
    pub stale: bool,
    #[command(flatten)]
    pub output: OutputArguments,
}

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
    Pull(crate::cli::commands::images::image_transfer::PullArguments),
    /// Write images to an archive that `image load`, docker, podman and skopeo read
    #[command(
        after_help = "Examples:\n  nodectl image save shop:1.4 -o shop.tar\n  nodectl image save shop:1.4 | docker load"
    )]
    Save(crate::cli::commands::images::image_transfer::SaveArguments),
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
    #[command(after_help = "Example:\n  nodectl image inspect shop:1.4")]
    Inspect(ImageArguments),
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

#[derive(Args, Debug)]
pub struct WhyArguments {
    /// APP, APP/PROCESS, APP/PROCESS.N or a node name [default: the app in ./nodectl.toml]
    #[arg(value_name = "THING")]
    pub thing: Option<String>,
    /// App name (alternative to the positional argument)
    #[arg(short, long, value_parser = parse_app, conflicts_with = "thing")]
    pub app: Option<String>,
    /// Read the node's local state, which may be stale, without contacting the leader
    #[arg(long)]
    pub stale: bool,
    #[command(flatten)]
    pub output: OutputArguments,
}
