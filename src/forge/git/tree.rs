//! Reads a fetched commit without checking it out.

use super::Error;
use super::receive::{ProcessGroup, git_command};
use serde::{Deserialize, Serialize};
use std::io;
use std::path::PathBuf;
use std::process::Stdio;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

/// Enough for the most files that a checkout may have. A tiny pack can describe an endless list.
const OUTPUT_BYTES_MAX: u64 = 128 << 20;

/// The files of the deployed commit, or of one of its submodules.
#[derive(Serialize, Deserialize)]
pub(super) struct Tree {
    pub git_dir: PathBuf,
    pub commit: String,
    /// Its place in the checkout; empty for the top.
    pub path: PathBuf,
}

/// A file or a submodule.
pub(super) struct Entry {
    pub object: String,
    /// `None` for a submodule.
    pub size_bytes: Option<u64>,
    /// From the top of its tree.
    pub path: PathBuf,
}

impl Tree {
    /// Creates an empty repository to fetch `commit` into.
    pub async fn create(git_dir: PathBuf, commit: &str, path: PathBuf) -> Result<Self, Error> {
        let created = git_command(&git_dir)
            .args(["init", "--quiet", "--bare", "--template="])
            .arg(&git_dir)
            .output()
            .await?;
        if !created.status.success() {
            return Err(Error::Io(io::Error::other(String::from_utf8_lossy(&created.stderr).into_owned())));
        }
        Ok(Self { git_dir, commit: commit.to_owned(), path })
    }

    pub async fn entries(&self) -> Result<Vec<Entry>, Error> {
        let listing = self.read(&["ls-tree", "-r", "-l", "-z", &self.commit], "").await?;
        let entry = |record: &str| {
            let (fields, path) = record.split_once('\t')?;
            let [_mode, _kind, object, size] = fields.split_whitespace().collect::<Vec<_>>()[..] else {
                return None;
            };
            Some(Entry { object: object.to_owned(), size_bytes: size.parse().ok(), path: path.into() })
        };
        Ok(String::from_utf8_lossy(&listing).split('\0').filter_map(entry).collect())
    }

    /// The size of its packs.
    pub async fn disk_bytes(&self) -> io::Result<u64> {
        let mut packs = tokio::fs::read_dir(self.git_dir.join("objects/pack")).await?;
        let mut bytes = 0;
        while let Some(pack) = packs.next_entry().await? {
            bytes += pack.metadata().await?.len();
        }
        Ok(bytes)
    }

    /// Runs git in the repository, and returns its output.
    pub async fn read(&self, arguments: &[&str], input: &str) -> Result<Vec<u8>, Error> {
        let mut command = git_command(&self.git_dir);
        command.env("GIT_DIR", &self.git_dir).args(arguments);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null());
        let mut group = ProcessGroup(command.process_group(0).spawn()?);
        let (mut stdin, stdout) = group.0.stdin.take().zip(group.0.stdout.take()).expect("both are piped");

        // Each closes its pipe when it is done, which ends a git that has more to write.
        let write = async move { stdin.write_all(input.as_bytes()).await };
        let read = async move {
            let mut output = Vec::new();
            stdout.take(OUTPUT_BYTES_MAX).read_to_end(&mut output).await?;
            Ok::<_, io::Error>(output)
        };
        let ((), output) = tokio::try_join!(write, read)?;

        if !group.0.wait().await?.success() || output.len() as u64 == OUTPUT_BYTES_MAX {
            return Err(Error::Refused(
                "could not read the commit: it is missing, invalid or too large".into(),
            ));
        }
        Ok(output)
    }
}
