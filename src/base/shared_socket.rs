//! The paths at which a node, which runs as root, offers its sockets to other users. Its data
//! directory stays closed to them.

use std::path::{Component, Path, PathBuf};

/// The group whose members may use the service's socket.
pub const GROUP: &str = "nodectl";

/// The service's socket for that group.
pub const OF_GROUP: &str = "/run/nodectl.sock";

/// The counterpart of `path` for the user who ran `nodectl dev` with sudo:
/// `/run/nodectl-1000/var/lib/nodectl/api.sock` for `/var/lib/nodectl/api.sock`.
pub fn of_user(uid: u32, path: &Path) -> PathBuf {
    let mut shared = PathBuf::from(format!("/run/nodectl-{uid}"));
    shared.extend(path.components().filter(|part| matches!(part, Component::Normal(_))));
    shared
}

/// The user who ran this process with sudo, unless that was root.
pub fn invoking_user() -> Option<u32> {
    std::env::var("SUDO_UID").ok()?.parse().ok().filter(|uid| *uid != 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counterpart_stays_below_the_directory_of_the_user() {
        assert_eq!(of_user(7, Path::new("/srv/n/api.sock")), Path::new("/run/nodectl-7/srv/n/api.sock"));
        assert_eq!(of_user(7, Path::new("/../../etc")), Path::new("/run/nodectl-7/etc"));
    }
}
