//! The client side of `nodectl dev`. This file prints the startup messages; start reading at `session`.
//!
//! ```text
//!   watcher ── snapshot ──▶ feedback ──▶ session ──▶ dotenv, resources, the ordinary deploy
//!                                           └──────▶ logs
//! ```

mod app_writes;
pub(crate) mod data_dir;
mod dotenv;
mod feedback;
mod logs;
mod resources;
pub(super) mod session;
mod snapshot;
mod watcher;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

/// Deploys `site`, if one was named, and prints the line that starts with `ready`.
/// With `watches`, it goes on to deploy `site` after each save, and does not return.
///
/// # Errors
/// The directory could not be deployed.
pub async fn serve(
    socket: PathBuf,
    http: SocketAddr,
    site: Option<PathBuf>,
    warnings: Vec<String>,
    watches: bool,
) -> anyhow::Result<()> {
    for warning in warnings {
        nodectl_base::telemetry::journal::print_warning(&warning);
    }
    session::run(&socket, site, watches, &|| announce(&socket, http)).await
}

fn announce(socket: &Path, http: SocketAddr) -> anyhow::Result<()> {
    let address = format!("unix://{}", socket.display());
    println!("web dashboard: nodectl dashboard --addr {}", shlex::try_quote(&address)?);
    println!(
        "ready: apps answer at http://APP.localhost:{}/, Ctrl-C stops the node{}",
        http.port(),
        trial_notice()
    );
    let default = crate::client::address::default_data_dir().map(|dir| dir.join("api.sock"));
    if default.ok().as_deref() != Some(socket) {
        println!("in another terminal: export NODECTL_ADDR={address}");
    }

    Ok(())
}

/// The end of the ready line in trial mode; otherwise empty.
pub(super) fn trial_notice() -> String {
    use nodectl_model::cluster::trial::{HOST_NOTICE, NOTICE, REMEDY};

    match nodectl_base::trial::host_directory() {
        Some(_) => format!(". {HOST_NOTICE}"),
        None if nodectl_base::trial::is_enabled() => format!(". {NOTICE}\n  {REMEDY}"),
        None => String::new(),
    }
}

/// Prints the HTTPS port, unless HTTPS is off, and the certificate that clients need to trust.
pub fn announce_https(port: Option<u16>, data_dir: &std::path::Path) {
    if let Some(port) = port {
        let root = nodectl_pki::LocalCa::certificate_path(data_dir);
        let root = share_with_invoking_user(&root).unwrap_or(root);
        println!("HTTPS is on port {port}, with certificates from the local CA {}", root.display());
    }
}

/// Copies a public file of the data directory next to the socket of the user who ran sudo.
fn share_with_invoking_user(file: &std::path::Path) -> Option<PathBuf> {
    use nodectl_base::shared_socket::{invoking_user, of_user};
    use std::os::unix::fs::PermissionsExt;

    let copy = of_user(invoking_user()?, &file.canonicalize().ok()?);
    std::fs::copy(file, &copy).ok()?;
    std::fs::set_permissions(&copy, std::fs::Permissions::from_mode(0o644)).ok()?;
    Some(copy)
}
