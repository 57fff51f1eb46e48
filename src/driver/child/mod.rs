//! The process in which a server deploys a commit or a project, because their files may be anybody's.
//!
//! ```text
//!   server, or git's hook ── Request, on standard input ──► nodectl server-deploy ──► a socket with the author's rights
//!            ▲     ▲                                             │          │
//!            │     └───────────── Events, in a file ─────────────┘          │
//!            └─────── standard output and error, relayed to people ─────────┘
//! ```
//!
//! The child is the running program, even if its file has been replaced. So both ends always have the same version.

mod events;

pub use events::{Event, EventFile, Report};

use nodectl_model::finding::ConsentWay;
use nodectl_project::compose::template;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;
use std::num::NonZeroU16;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// The child's only argument.
pub const VERB: &str = "server-deploy";

/// Everything that the child is told. It may have secrets, so it is no argument.
#[derive(Serialize, Deserialize)]
pub struct Request {
    /// The API's socket, as `unix://PATH`.
    pub address: String,
    pub tenant: String,
    /// A private directory, for the [`EventFile`].
    pub scratch: PathBuf,
    pub source: Source,
    pub options: Options,
}

#[derive(Serialize, Deserialize)]
pub enum Source {
    /// Checked out in the working directory.
    Commit(Commit),
    /// A template or a pasted Compose file, with its record.
    Project(Box<template::Request>),
}

#[derive(Serialize, Deserialize)]
pub struct Commit {
    /// The name of the app or the project.
    pub name: String,
    pub id: String,
    /// The first line of its message.
    pub subject: String,
    /// The path of the working directory in the repository.
    pub directory: String,
    pub part: Part,
    /// The files decide whether this is one app or a project.
    pub may_be_project: bool,
    /// About content that the checkout lacks.
    pub warnings: Vec<String>,
}

/// The part of the working directory to deploy.
#[derive(Serialize, Deserialize)]
pub enum Part {
    Directory,
    ComposeFile(String),
    /// The file of another platform, or a Dockerfile.
    File(String),
}

/// The choices of the deploy's author. Most have the meaning of the flag of `nodectl deploy` with their name.
#[derive(Default, Serialize, Deserialize)]
pub struct Options {
    pub mode: Mode,
    /// The repository for the app to remember, if the server has fetched the commit.
    pub origin: Option<Origin>,
    /// Set for a preview: the `choice` of its original's source.
    pub original_way: Option<String>,
    pub environment: Option<String>,
    pub port: Option<NonZeroU16>,
    pub env: BTreeMap<String, String>,
    pub yes: bool,
    /// The ids and codes of the findings that the author has consented to.
    pub accepted: Vec<String>,
    /// The advice for any other consent. `None` advises flags.
    pub consent_way: Option<ConsentWay>,
    pub force: bool,
    pub detach: bool,
    pub pull: bool,
    pub reset_scale: bool,
    pub discard_edits: bool,
    pub remove_orphans: bool,
    pub prints_json: bool,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Mode {
    #[default]
    Deploy,
    /// Prints the plan, as `nodectl plan` does.
    Plan,
    /// Reports [`Event::DryRun`] in place of each request that would change something.
    DryRun {
        /// The deploy will wait for the rollouts in progress.
        after_rollouts: bool,
    },
}

#[derive(Serialize, Deserialize)]
pub struct Origin {
    pub url: String,
    pub reference: String,
    pub directory: String,
}

impl Request {
    /// The bytes for the child's standard input.
    pub fn encode(&self) -> io::Result<Vec<u8>> {
        Ok(serde_json::to_vec(self)?)
    }

    pub fn read(input: impl io::Read) -> io::Result<Self> {
        Ok(serde_json::from_reader(input)?)
    }
}

/// The command that starts the child in `directory`, with no variable of the server.
pub fn command(directory: &Path) -> Command {
    let mut command = Command::new("/proc/self/exe");
    command.arg(VERB).current_dir(directory).env_clear().stdin(Stdio::piped());
    command
}
