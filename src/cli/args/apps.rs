//! Apps and what they are made of: `deploy`, `status`, `logs`, `exec`, `volume`, `image`, `why`.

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
    /// The manifest [default: ./nodectl.toml]
    #[arg(short, long, value_name = "FILE", value_hint = ValueHint::FilePath, conflicts_with = "image")]
    pub file: Option<PathBuf>,
    /// An image in place of a manifest; it is pulled if the cluster lacks it
    #[arg(long, value_name = "REF")]
    pub image: Option<String>,
    /// The app's name, where no manifest gives it [default: the folder's or the image's name]
    #[arg(long, visible_alias = "app", visible_short_alias = 'a', value_name = "APP", value_parser = parse_app)]
    pub name: Option<String>,
    /// The port that the image listens on [default: the one that it exposes]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
    pub port: Option<u16>,
    /// Set an environment variable; KEY alone copies it from this shell (repeatable)
    #[arg(short, long, value_name = "KEY=VALUE")]
    pub env: Vec<String>,
    /// Keep PATH in a named volume; add :ro for read-only (repeatable)
    #[arg(short, long, value_name = "NAME:PATH")]
    pub volume: Vec<String>,
    /// Go back to the manifest's counts where `scale` changed them
    #[arg(long)]
    pub reset_scale: bool,
    #[command(flatten)]
    pub build: crate::cli::build::BuildOptions,
}

#[derive(Args, Debug, Default)]
pub struct DeployArguments {
    #[command(flatten)]
    pub what: WhatArguments,
    /// Return once the rollout has started
    #[arg(long)]
    pub detach: bool,
    /// Take the place of a rollout that is still running
    #[arg(long)]
    pub force: bool,
    /// Don't ask: also where a process or a route goes, or something has no place yet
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
    /// Every app, also inside an app's folder
    #[arg(short = 'A', long, conflicts_with_all = ["target", "app"])]
    pub all: bool,
    /// Show it again at each change, until Ctrl-C
    #[arg(short, long)]
    pub watch: bool,
    /// Answer from the node's own state without asking the leader
    #[arg(long)]
    pub stale: bool,
    #[command(flatten)]
    pub output: OutputArguments,
}

#[derive(Args, Debug)]
pub struct LogsArguments {
    #[command(flatten)]
    pub target: TargetArguments,
    /// Go on with what is written from now on, also after the node restarts
    #[arg(short, long)]
    pub follow: bool,
    /// Only the last N lines of each instance [default: all that is kept]
    #[arg(short = 'n', long, value_name = "N")]
    pub tail: Option<u32>,
    /// Only lines since a time ago (90s, 5m, 2h, 1d) or an instant (2026-11-21T13:00:00Z)
    #[arg(long, value_name = "TIME", value_parser = crate::cli::when::parse_since)]
    pub since: Option<crate::cli::when::Since>,
    /// Show the HTTP requests that the app received instead of its output
    #[arg(long, conflicts_with = "previous")]
    pub access: bool,
    /// Also what earlier attempts and replaced instances wrote
    #[arg(short, long)]
    pub previous: bool,
    /// Write each line's time (UTC) before it
    #[arg(short, long)]
    pub timestamps: bool,
    #[command(flatten)]
    pub output: OutputArguments,
}

#[derive(Args, Debug)]
pub struct ExecArguments {
    /// Hand standard input to the command
    #[arg(short, long)]
    pub interactive: bool,
    /// Give the command a terminal
    #[arg(short, long)]
    pub tty: bool,
    /// User (name or uid, with :group if wanted) [default: the image's]
    #[arg(short, long, value_name = "USER")]
    pub user: Option<String>,
    /// Folder inside the instance [default: the image's]
    #[arg(short, long, value_name = "DIR")]
    pub workdir: Option<String>,
    /// A variable for the command; K alone takes its value from here (repeatable)
    #[arg(short, long, value_name = "K=V")]
    pub env: Vec<String>,
    /// The app, in place of a target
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
    /// PROCESS=COUNT, several at once if wanted
    #[arg(required = true, value_name = "PROCESS=COUNT", value_parser = crate::cli::scale::parse_count)]
    pub counts: Vec<crate::cli::scale::Count>,
    /// The app [default: the app of ./nodectl.toml]
    #[arg(short, long, value_parser = parse_app)]
    pub app: Option<String>,
    /// Also where some have no place now: they wait for one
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
    /// Stop an app and forget it, with its releases; returns when it is gone
    #[command(after_help = "Example:\n  nodectl app rm shop")]
    Rm(AppRmArguments),
}

#[derive(Args, Debug)]
pub struct AppRmArguments {
    /// The app; always named, never taken from ./nodectl.toml
    #[arg(value_parser = parse_app, required_unless_present = "app_flag")]
    pub app: Option<String>,
    /// The app, as a flag
    #[arg(short = 'a', long = "app", value_name = "APP", value_parser = parse_app, conflicts_with = "app")]
    pub app_flag: Option<String>,
    /// Delete its volumes too; without, a later app of the name finds them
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
    /// List volumes with where they are and what uses them
    #[command(after_help = "Examples:\n  nodectl volume ls\n  nodectl volume ls shop")]
    Ls(VolumeLsArguments),
    /// What a volume is, and what it takes of its node's disk
    #[command(after_help = "Example:\n  nodectl volume inspect shop/data.1")]
    Inspect(VolumeArguments),
    /// Delete a volume that nothing uses, with its data
    #[command(
        after_help = "Examples:\n  nodectl volume rm shop/data.3\n  nodectl volume rm shop/data     of every instance"
    )]
    Rm(VolumeArguments),
    #[command(flatten)]
    Data(crate::cli::volume_data::VolumeDataVerb),
}

#[derive(Args, Debug)]
pub struct VolumeLsArguments {
    /// Only those of this app
    #[arg(value_parser = parse_app)]
    pub app: Option<String>,
    /// The app, as a flag
    #[arg(short = 'a', long = "app", value_name = "APP", value_parser = parse_app, conflicts_with = "app")]
    pub app_flag: Option<String>,
    /// Answer from the node's own state without asking the leader
    #[arg(long)]
    pub stale: bool,
    #[command(flatten)]
    pub output: OutputArguments,
}

#[derive(Args, Debug)]
pub struct VolumeArguments {
    /// APP/NAME, or APP/NAME.N for one instance's
    #[arg(value_name = "VOLUME")]
    pub volume: String,
    /// The app, in place of the APP/ prefix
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
    /// Every event, also inside an app's folder
    #[arg(short = 'A', long, conflicts_with_all = ["target", "app"])]
    pub all: bool,
    /// Go on with what happens from now on
    #[arg(short, long)]
    pub follow: bool,
    /// Only events after this index (N), or after one event of it (N.SUB)
    #[arg(long, value_name = "N", value_parser = crate::cli::events::parse_position)]
    pub after: Option<crate::cli::events::Position>,
    /// Answer from the node's own state without asking the leader
    #[arg(long)]
    pub stale: bool,
    #[command(flatten)]
    pub output: OutputArguments,
}

#[derive(Subcommand, Debug)]
pub enum ImageVerb {
    /// Bring in an archive: docker save, or an OCI layout (archive or folder); `-` reads standard input
    #[command(
        after_help = "Examples:\n  nodectl image load app.tar\n  docker save shop:1.4 | nodectl image load - --name shop:1.4"
    )]
    Load(ImageLoadArguments),
    /// Download an image from a registry, or resolve its tag again
    #[command(
        after_help = "Examples:\n  nodectl image pull postgres:17\n  nodectl image pull ghcr.io/acme/shop:1.4"
    )]
    Pull(crate::cli::image_transfer::PullArguments),
    /// Write images to an archive that `image load`, docker, podman and skopeo read
    #[command(
        after_help = "Examples:\n  nodectl image save shop:1.4 -o shop.tar\n  nodectl image save shop:1.4 | docker load"
    )]
    Save(crate::cli::image_transfer::SaveArguments),
    /// List images and what uses them
    #[command(after_help = "Example:\n  nodectl image ls")]
    Ls(OutputOnly),
    /// Remove an image's name; `image gc` frees its space once nothing uses it
    #[command(after_help = "Example:\n  nodectl image rm shop:1.3")]
    Rm(ImageArguments),
    /// Free the space of what no name, release or instance uses
    #[command(after_help = "Example:\n  nodectl image gc --dry-run")]
    Gc(ImageGcArguments),
    /// What is inside an image
    #[command(after_help = "Example:\n  nodectl image inspect shop:1.4")]
    Inspect(ImageArguments),
}

#[derive(Args, Debug)]
pub struct ImageLoadArguments {
    /// An archive, a folder with an OCI layout, or - for standard input
    #[arg(value_hint = ValueHint::AnyPath)]
    pub file: PathBuf,
    /// The image's name, where the archive has none [default: the file's name]
    #[arg(long, value_name = "NAME")]
    pub name: Option<String>,
    #[command(flatten)]
    pub output: OutputArguments,
}

#[derive(Args, Debug)]
pub struct ImageArguments {
    /// A name or a digest
    pub image: String,
    #[command(flatten)]
    pub output: OutputArguments,
}

#[derive(Args, Debug)]
pub struct ImageGcArguments {
    /// Say what would be freed and free nothing
    #[arg(long)]
    pub dry_run: bool,
    #[command(flatten)]
    pub output: OutputArguments,
}

#[derive(Args, Debug)]
pub struct WhyArguments {
    /// APP, APP/PROCESS, APP/PROCESS.N or a node's name [default: the app of ./nodectl.toml]
    #[arg(value_name = "THING")]
    pub thing: Option<String>,
    /// The app, in place of a thing
    #[arg(short, long, value_parser = parse_app, conflicts_with = "thing")]
    pub app: Option<String>,
    /// Answer from the node's own state without asking the leader
    #[arg(long)]
    pub stale: bool,
    #[command(flatten)]
    pub output: OutputArguments,
}
