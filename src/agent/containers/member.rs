//! The node's side of a database's member: the layer that adds the supervisor to the image, and the link to it.

use super::Host;
use nodectl_model::app::ProcessSpec;
use nodectl_model::database::layout::{MESSAGE_BYTES_MAX, PROGRAM, SUPERVISOR_PORT};
use nodectl_model::ids::InstanceId;
use nodectl_runtime::Container;
use std::fs::{self, File, Permissions};
use std::io::{self, Read};
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

/// In the data directory.
const LAYER_DIR: &str = "supervisor-layer";
const CHUNK_BYTES: u64 = 1 << 20;

/// Held while the layer is written.
static INSTALLING: Mutex<()> = Mutex::new(());

/// The idle connection to a container's supervisor.
pub(super) type Link = Arc<Mutex<Option<BufReader<TcpStream>>>>;

impl Host {
    /// Sends one line to the supervisor in a member's container, and returns the line that it answers.
    ///
    /// # Errors
    /// The instance is not running here, or its supervisor gave no complete answer.
    ///
    /// # Cancel safety
    /// A dropped call closes its connection, so a later call never receives its answer.
    pub async fn exchange_with_member(&self, instance: InstanceId, mut line: Vec<u8>) -> io::Result<Vec<u8>> {
        let watched = self.running(instance).and_then(|container| self.get(instance, container.attempt()));
        let watched = watched.ok_or_else(|| io::Error::other("its container is not running"))?;

        let idle = watched.link.lock().expect("no panic while it is held").take();
        let mut stream = match idle {
            Some(stream) => stream,
            None => connect(&watched.container).await?,
        };

        line.push(b'\n');
        stream.write_all(&line).await?;
        line.clear();
        (&mut stream).take(MESSAGE_BYTES_MAX).read_until(b'\n', &mut line).await?;
        if line.pop() != Some(b'\n') {
            return Err(io::Error::other("its supervisor gave no report"));
        }

        *watched.link.lock().expect("no panic while it is held") = Some(stream);
        Ok(line)
    }

    /// Puts this node's binary on top of the image's layers if the process is a database's member. As a lower layer
    /// of an overlay, it cannot be changed from the container.
    pub(super) async fn with_supervisor(
        &self,
        process: &ProcessSpec,
        mut layers: Vec<PathBuf>,
    ) -> Result<Vec<PathBuf>, String> {
        if !process.has_supervisor() {
            return Ok(layers);
        }

        let layer = self.volumes.data_dir().join(LAYER_DIR);
        layers.insert(0, layer.clone());
        let installed =
            tokio::task::spawn_blocking(move || install(Path::new("/proc/self/exe"), &layer)).await;
        installed
            .unwrap_or_else(|panic| Err(panic.into()))
            .map_err(|error| format!("could not add the supervisor to its image: {error}"))?;
        Ok(layers)
    }
}

/// Connects from inside the container's network, so the container needs no access to the node.
async fn connect(container: &Container) -> io::Result<BufReader<TcpStream>> {
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, SUPERVISOR_PORT));
    let connected = container.loopback_socket().await?.connect(address).await;
    let stream =
        connected.map_err(|error| io::Error::other(format!("its supervisor is not running: {error}")))?;

    stream.set_nodelay(true)?;
    Ok(BufReader::new(stream))
}

/// Copies `program` into the layer, unless it is there. Running supervisors keep the file that this replaces.
fn install(program: &Path, layer: &Path) -> io::Result<()> {
    let _guard = INSTALLING.lock().unwrap_or_else(PoisonError::into_inner);
    let target = layer.join(PROGRAM.trim_start_matches('/'));
    if is_copy(program, &target).unwrap_or(false) {
        return Ok(());
    }

    let executable = || Permissions::from_mode(0o755);
    for dir in [layer, target.parent().expect("it is inside the layer")] {
        fs::create_dir_all(dir)?;
        fs::set_permissions(dir, executable())?;
    }

    let temporary = layer.with_extension("new");
    let copy = || {
        let mut file = File::create(&temporary)?;
        io::copy(&mut File::open(program)?, &mut file)?;
        file.set_permissions(executable())?;
        file.sync_all()
    };
    copy().and_then(|()| fs::rename(&temporary, &target)).inspect_err(|_| drop(fs::remove_file(&temporary)))
}

fn is_copy(original: &Path, copy: &Path) -> io::Result<bool> {
    let next_chunk = |file: &File| -> io::Result<Vec<u8>> {
        let mut chunk = Vec::with_capacity(CHUNK_BYTES as usize);
        Read::take(file, CHUNK_BYTES).read_to_end(&mut chunk)?;
        Ok(chunk)
    };

    let (original, copy) = (File::open(original)?, File::open(copy)?);
    loop {
        let chunk = next_chunk(&original)?;
        if chunk != next_chunk(&copy)? {
            return Ok(false);
        }
        if chunk.is_empty() {
            return Ok(true);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::MetadataExt;

    #[test]
    fn layer_is_rewritten_only_for_another_binary() {
        let dir = tempfile::tempdir().unwrap();
        let (program, layer) = (dir.path().join("program"), dir.path().join(LAYER_DIR));
        let target = layer.join(".nodectl/nodectl");
        let installed = |content: &str| {
            fs::write(&program, content).unwrap();
            install(&program, &layer).unwrap();
            assert_eq!(fs::read_to_string(&target).unwrap(), content);
            fs::metadata(&target).unwrap()
        };

        let first = installed("one");
        assert_eq!(first.mode() & 0o7777, 0o755);
        assert_eq!(installed("one").ino(), first.ino());
        assert_ne!(installed("two").ino(), first.ino());
    }
}
