//! Explains a missing API socket on a machine that has the service installed.

use super::unit::installed_data_dir;
use std::path::Path;
use std::process::Command;

/// The hint for a socket at which nothing listens; `None` if the service has nothing to do with it.
/// `is_named` says that the user chose the socket.
pub fn for_silent_socket(socket: &Path, is_named: bool) -> Option<String> {
    let data_dir = installed_data_dir()?;
    let is_own_socket = socket.parent() == Some(&data_dir);
    if is_named && !is_own_socket {
        return None;
    }

    let state = Command::new("systemctl").args(["is-active", "nodectl"]).output().ok()?.stdout;
    let service = Service {
        state: &String::from_utf8_lossy(&state),
        data_dir: &data_dir,
        is_worker: data_dir.join("projection").exists(),
    };
    Some(service.hint(is_own_socket, rustix::process::geteuid().is_root()))
}

struct Service<'a> {
    /// The output of `systemctl is-active`.
    state: &'a str,
    data_dir: &'a Path,
    is_worker: bool,
}

impl Service<'_> {
    fn hint(&self, is_own_socket: bool, is_root: bool) -> String {
        let sudo = if is_root { "" } else { "sudo " };
        let log = format!("its log: `{sudo}journalctl -u nodectl -e`");
        match self.state.trim() {
            "inactive" | "failed" => {
                format!("the nodectl service is stopped: `{sudo}systemctl start nodectl`\n{log}")
            }
            "active" if self.is_worker => {
                "this node is a worker, which has no socket: `nodectl login ADDR --token …`".to_owned()
            }
            "active" if !is_own_socket && self.data_dir != Path::new(super::DEFAULT_DATA_DIR) => format!(
                "the nodectl service uses another socket: `{sudo}nodectl --addr unix://{}/api.sock …`",
                self.data_dir.display()
            ),
            "active" if !is_own_socket => {
                "the nodectl service runs as root: use sudo, or `nodectl login ADDR --token …`".to_owned()
            }
            _ => format!(
                "the nodectl service is starting, stopping or failing: `systemctl status nodectl`\n{log}"
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hint_fits_the_state_of_the_service() {
        let default = "/var/lib/nodectl";
        for (state, data_dir, is_worker, is_root, expected) in [
            (
                "inactive\n",
                default,
                false,
                true,
                "`systemctl start nodectl`\nits log: `journalctl -u nodectl",
            ),
            ("failed\n", default, true, false, "`sudo systemctl start nodectl`"),
            ("activating\n", default, false, true, "`systemctl status nodectl`"),
            ("active\n", default, true, true, "is a worker"),
            ("active\n", default, false, false, "use sudo"),
            ("active\n", "/srv/n", false, true, "--addr unix:///srv/n/api.sock"),
        ] {
            let service = Service { state, data_dir: Path::new(data_dir), is_worker };
            let hint = service.hint(is_root && data_dir == default, is_root);
            assert!(hint.contains(expected) && !hint.contains("nodectl dev"), "{hint}");
        }
    }
}
