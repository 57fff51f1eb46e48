//! Finds the socket that a node offers to a user who cannot enter its data directory.

use crate::commands::nodes::service::{DEFAULT_DATA_DIR, installed_data_dir};
use nodectl_base::shared_socket::{OF_GROUP, of_user};
use std::path::{Path, PathBuf};

/// The socket to use in place of `socket`, which is in a data directory. Root needs none.
pub fn counterpart(socket: &Path) -> Option<PathBuf> {
    let user = rustix::process::geteuid();
    if user.is_root() {
        return None;
    }

    let of_service =
        installed_data_dir().filter(|dir| dir.join("api.sock") == socket).map(|_| PathBuf::from(OF_GROUP));
    let of_dev = std::path::absolute(socket).ok().map(|socket| of_user(user.as_raw(), &socket));
    of_service.into_iter().chain(of_dev).find(|shared| shared.exists())
}

/// The socket of a user who names none: that in `own_dir`, else one that root's node shares.
pub fn default(own_dir: PathBuf) -> PathBuf {
    let own = own_dir.join("api.sock");
    let dirs = [Some(own_dir), Some(DEFAULT_DATA_DIR.into()), installed_data_dir()];
    let shared = dirs.into_iter().flatten().find_map(|dir| counterpart(&dir.join("api.sock")));
    shared.filter(|_| !own.exists()).unwrap_or(own)
}
