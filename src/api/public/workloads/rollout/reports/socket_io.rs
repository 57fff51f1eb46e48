//! Tells an app that runs Socket.IO on several instances of `sticky`, without which its long polls fail.

use crate::host::Host;
use crate::public::images::carry_over::on_disk;
use nodectl_build::socket_io;
use nodectl_model::app::{AppSpec, ProcessSpec};
use nodectl_model::ids::{Digest, ProcessName};
use std::time::Duration;

/// The note is not worth waiting for an image to be unpacked.
const TIMEOUT: Duration = Duration::from_secs(1);

/// `count` gives the number of a process's instances.
pub(in crate::public::workloads) async fn warning(
    host: &dyn Host,
    image: &Digest,
    spec: &AppSpec,
    count: impl Fn(&ProcessName, &ProcessSpec) -> u32,
) -> Option<String> {
    let (name, _) = spec.processes.iter().find(|(name, process)| {
        let mut routes = spec.routes.iter().filter(|route| route.process == **name).peekable();
        let is_routed = routes.peek().is_some() || name.as_str() == "web";
        let has_several = count(name, process) > 1 || process.autoscale.is_some();
        is_routed && has_several && !routes.any(|route| route.options.sticky)
    })?;

    let is_used = tokio::time::timeout(TIMEOUT, is_used(host, image.clone())).await.ok()??;
    is_used.then(|| {
        format!(
            "{name} uses Socket.IO, whose connections fail on several instances unless they are sticky: set \
             sticky = true on its [[route]], or let clients use only the transport websocket"
        )
    })
}

/// `None` if this node cannot read the image.
async fn is_used(host: &dyn Host, image: Digest) -> Option<bool> {
    let store = host.image_store()?;
    let directory = host.image(&image).await.ok()?.working_dir;
    on_disk(move || socket_io::is_used(&store, &image, &directory)).await.ok()
}
