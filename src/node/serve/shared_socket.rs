//! Further sockets outside the data directory: one for the service's group, or for the user who
//! ran `nodectl dev` with sudo. Either gives the rights of root. A node runs without them if it must.

use super::bind_socket;
use nodectl_base::shared_socket::{GROUP, OF_GROUP, invoking_user, of_user};
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::{Path, PathBuf};
use tokio::net::UnixListener;

/// Deletes a socket when it is dropped, so that clients do not choose it any more.
pub(crate) struct SocketFile(PathBuf);

impl Drop for SocketFile {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.0);

        let own_directories = self.0.ancestors().skip(1).take_while(|dir| *dir != Path::new("/run"));
        for directory in own_directories {
            let _ = fs::remove_file(nodectl_pki::LocalCa::certificate_path(directory));
            if fs::remove_dir(directory).is_err() {
                break;
            }
        }
    }
}

/// `None` if the group does not exist, or another service has the socket.
pub(crate) fn bind_for_group() -> Option<(UnixListener, SocketFile)> {
    // A static binary cannot load NSS modules.
    let group = group_id(&fs::read_to_string("/etc/group").ok()?, GROUP)?;
    if std::os::unix::net::UnixStream::connect(OF_GROUP).is_ok() {
        return None;
    }
    bind(Path::new(OF_GROUP), None, Some(group), 0o660)
}

/// Binds the counterpart of `socket`; `None` without sudo.
pub(crate) fn bind_for_invoking_user(socket: &Path) -> Option<(UnixListener, SocketFile)> {
    let user = invoking_user()?;
    bind(&of_user(user, socket), Some(user), None, 0o600)
}

fn bind(path: &Path, user: Option<u32>, group: Option<u32>, mode: u32) -> Option<(UnixListener, SocketFile)> {
    let (directory, name) = (path.parent()?, path.file_name()?.to_str()?);
    let open = || -> io::Result<UnixListener> {
        create_searchable(directory)?;
        // The node's umask keeps the socket private until it has its owner.
        let listener = bind_socket(directory, name)?;
        chown(path, user, group)?;
        fs::set_permissions(path, Permissions::from_mode(mode))?;
        Ok(listener)
    };

    match open() {
        Ok(listener) => Some((listener, SocketFile(path.to_owned()))),
        Err(error) => {
            tracing::warn!(path = %path.display(), %error, "could not share the socket, so commands need sudo");
            None
        }
    }
}

/// Creates the missing directories. They stay root's, so that no user can replace an entry with a link.
fn create_searchable(directory: &Path) -> io::Result<()> {
    let Some(parent) = directory.parent().filter(|_| !directory.exists()) else { return Ok(()) };
    create_searchable(parent)?;
    fs::create_dir_all(directory)?;
    fs::set_permissions(directory, Permissions::from_mode(0o711))
}

fn group_id(groups: &str, name: &str) -> Option<u32> {
    let mut fields =
        groups.lines().map(|line| line.split(':')).find(|fields| fields.clone().next() == Some(name))?;
    fields.nth(2)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn group_is_found_by_its_whole_name() {
        let groups = "nodectl-old:x:5:\nusers:x:100:nodectl\nnodectl:x:998:ann,bob\n";
        assert_eq!(group_id(groups, "nodectl"), Some(998));
        assert_eq!(group_id(groups, "node"), None);
    }
}
