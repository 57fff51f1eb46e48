//! The interface between a build and the node that runs it: base images, containers and output.

use nodectl_images::Pin;
use nodectl_model::ids::Digest;
use nodectl_runtime::Mount;
use std::path::{Path, PathBuf};

/// The reason a build failed, worded for the user. No caller distinguishes causes.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Failure(pub String);

pub type Result<T> = std::result::Result<T, Failure>;

/// Returns a [`Failure`] with a formatted message.
#[macro_export]
macro_rules! fail {
    ($($argument:tt)*) => { return Err($crate::executor::Failure(format!($($argument)*))) };
}
pub use fail;

impl Failure {
    /// Joins the messages of an error and its causes.
    pub fn of(error: &dyn std::error::Error) -> Self {
        Self(nodectl_base::errors::chain(error))
    }

    /// Prefixes the message with a location, such as a file and line.
    pub fn at(self, location: impl std::fmt::Display) -> Self {
        Self(format!("{location}: {}", self.0))
    }
}

impl From<std::io::Error> for Failure {
    fn from(error: std::io::Error) -> Self {
        Self::of(&error)
    }
}

impl From<nodectl_images::Error> for Failure {
    fn from(error: nodectl_images::Error) -> Self {
        Self::of(&error)
    }
}

/// Holds the builder's own files inside a container. It never becomes part of a layer.
pub(crate) const PRIVATE_DIR: &str = ".nodectl";

/// One command to run in a fresh container.
#[derive(Default)]
pub struct Command {
    /// Top layer first.
    pub layers: Vec<PathBuf>,
    pub args: Vec<String>,
    pub env: Vec<(String, String)>,
    pub user: String,
    pub working_dir: String,
    pub mounts: Vec<Mount>,
    pub is_offline: bool,
    /// The most that the command may write.
    pub disk_bytes: u64,
}

/// The effects of a build. Every method blocks.
pub trait Executor {
    /// Makes an image available in the local store, pulling it if necessary.
    fn image(&self, name: &str) -> Result<(Digest, Pin)>;
    /// Makes the image that the app serves available in the local store; `None` if it serves none.
    fn serving_image(&self) -> Result<Option<(Digest, Pin)>>;
    /// Runs a command and moves its writable layer to `layer`. Returns the host id of the container's root.
    fn run(&self, command: Command, layer: &Path) -> Result<u32>;
    /// Downloads at most `max_bytes` to `file`, with the network access of a container.
    fn download(&self, url: &str, file: &Path, max_bytes: u64) -> Result<()>;
    /// Appends a line to the build's output.
    fn log(&self, line: &str);
    /// Fails if the build was cancelled or has timed out.
    fn check_cancelled(&self) -> Result<()>;
}
