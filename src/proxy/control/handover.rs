//! Retires a proxy that runs another build than its node. The node keeps the listening sockets, so
//! new clients queue for the successor while the old process finishes its requests in the background.

use super::link::Link;
use super::wire;
use std::io;
use std::path::Path;
use std::time::Duration;

/// The default response timeout, so that ordinary requests finish.
const DRAIN: Duration = Duration::from_secs(60);

/// Identifies a build. Empty if the program is unreadable, in which case starting it reports why.
pub fn program_digest(program: &Path) -> String {
    let digest = |file| Ok(blake3::Hasher::new().update_reader(file)?.finalize().to_string());
    std::fs::File::open(program).and_then(digest).unwrap_or_default()
}

/// Tells the proxy to stop accepting and to exit once it has drained. Every release's proxy knows this frame.
pub async fn retire(link: &mut Link) -> io::Result<()> {
    link.send(wire::Body::Shutdown(wire::Number { value: DRAIN.as_millis() as u64 })).await
}
