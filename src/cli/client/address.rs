//! Resolves the API address: `--addr`, then the saved login, then the default socket.

use super::login::{self, Login};
use crate::cli::failure::Failure;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

/// The port of the mesh.
pub const PORT: u16 = 7400;

/// Where to ask, and whether that was named or is the default.
pub enum Address {
    Socket {
        socket: PathBuf,
        named: bool,
    },
    /// Servers of the cluster that this user is logged in to.
    Mesh {
        addresses: Vec<String>,
        login: Box<Login>,
    },
}

/// The address that was given, else the default.
///
/// # Errors
/// It is of a kind that does not exist, needs a login that is not there, or there is no home
/// folder to find the default in.
pub fn resolve(given: Option<&str>) -> anyhow::Result<Address> {
    match given {
        None | Some("") => match login::read()? {
            Some(login) => Ok(Address::Mesh { addresses: login.addresses.clone(), login: Box::new(login) }),
            None => Ok(Address::Socket { socket: default_data_dir()?.join("api.sock"), named: false }),
        },
        Some(text) => match parse(text)? {
            Parsed::Socket(socket) => Ok(Address::Socket { socket, named: true }),
            Parsed::Mesh(address) => match login::read()? {
                Some(login) => Ok(Address::Mesh { addresses: vec![address.to_string()], login: Box::new(login) }),
                None => Err(Failure::new(format!("you are not logged in at {address}"))
                    .hint(format!(
                        "on a server of that cluster: nodectl token create --kind operator\nthen here: nodectl login {address} --token …"
                    ))
                    .into()),
            },
        },
    }
}

#[derive(Debug, PartialEq, Eq)]
enum Parsed {
    Socket(PathBuf),
    Mesh(SocketAddr),
}

fn parse(text: &str) -> Result<Parsed, Failure> {
    let hint = "use a node's socket (unix:///var/lib/nodectl/api.sock) or a server you are logged in \
     to (https://10.0.0.1:7400)";
    if let Some(bare) = text.strip_prefix("https://") {
        let bare = bare.trim_end_matches('/');
        return bare
            .parse()
            .or_else(|_| bare.parse().map(|ip| SocketAddr::new(ip, PORT)))
            .map(Parsed::Mesh)
            .map_err(|_| {
                Failure::usage(format!("the address {text:?} is not an IP address with a port")).hint(hint)
            });
    }
    let Some(path) = text.strip_prefix("unix://") else {
        return Err(Failure::usage(format!("invalid node address {text:?}")).hint(hint));
    };
    if path.is_empty() || path.ends_with('/') {
        return Err(Failure::usage(format!("address {text:?} has no socket path")).hint(hint));
    }
    Ok(Parsed::Socket(PathBuf::from(path)))
}

/// Where a node keeps everything unless told otherwise: /var/lib/nodectl for root, else a folder
/// of the user's own.
///
/// # Errors
/// An ordinary user without a home folder.
pub fn default_data_dir() -> anyhow::Result<PathBuf> {
    if rustix::process::geteuid().is_root() {
        return Ok(PathBuf::from("/var/lib/nodectl"));
    }
    let absolute =
        |name: &str| std::env::var_os(name).map(PathBuf::from).filter(|path| Path::is_absolute(path));
    // The XDG base directory specification: a relative path there counts as none.
    if let Some(data) = absolute("XDG_DATA_HOME") {
        return Ok(data.join("nodectl"));
    }
    match absolute("HOME") {
        Some(home) => Ok(home.join(".local/share/nodectl")),
        None => Err(Failure::new("could not find the data directory: HOME is not set")
            .hint("set HOME, or use `nodectl dev --data-dir DIR` and NODECTL_ADDR=unix://DIR/api.sock")
            .into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sockets_and_servers_are_told_apart_and_nothing_else_is_taken() {
        assert_eq!(parse("unix:///a/api.sock").expect("an address"), Parsed::Socket("/a/api.sock".into()));
        let server = SocketAddr::from(([10, 0, 0, 1], 7400));
        for text in ["https://10.0.0.1:7400", "https://10.0.0.1", "https://10.0.0.1:7400/"] {
            assert_eq!(parse(text).expect("an address"), Parsed::Mesh(server), "{text}");
        }
        for text in ["https://host:1", "http://host", "/a/api.sock", "unix://", "unix:///a/"] {
            assert_eq!(parse(text).expect_err(text).code, 2, "{text}");
        }
    }
}
