//! Resolves the API address: `--addr`, then the login of the context, then the default socket.

use super::login::{Contexts, LOCAL, Login};
use super::shared_socket;
use crate::failure::Failure;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

/// The port of the mesh.
pub const PORT: u16 = 7400;

/// The API address, and whether it was given explicitly or is the default.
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

/// The value of a global option.
pub struct Given {
    pub value: String,
    /// False if it came from an environment variable.
    pub is_flag: bool,
}

/// Returns the address and the context that apply. A flag overrides a variable that contradicts it.
pub fn choose(address: Option<Given>, context: Option<Given>) -> (Option<String>, Option<String>) {
    let (Some(address), Some(context)) = (&address, &context) else {
        return (address.map(|given| given.value), context.map(|given| given.value));
    };
    let is_socket = address.value.starts_with("unix://");
    match (address.is_flag, context.is_flag) {
        (false, true) if !(is_socket && context.value == LOCAL) => (None, Some(context.value.clone())),
        (true, false) if is_socket => (Some(address.value.clone()), None),
        _ => (Some(address.value.clone()), Some(context.value.clone())),
    }
}

/// Returns the given address, else that of the given context, else that of the current context.
///
/// # Errors
/// The address is invalid, it needs a login that does not exist, or there is no home directory for the
/// default.
pub fn resolve(given: Option<&str>, context: Option<&str>) -> anyhow::Result<Address> {
    let contexts = Contexts::of_user();
    let name = || context.map_or_else(|| contexts.current(), str::to_owned);
    match given {
        None | Some("") => match contexts.read(&name())? {
            Some(login) => Ok(Address::Mesh { addresses: login.addresses.clone(), login: Box::new(login) }),
            None => Ok(Address::Socket { socket: shared_socket::default(default_data_dir()?), named: false }),
        },
        Some(text) => match parse(text)? {
            Parsed::Socket(socket) => match context.filter(|context| *context != LOCAL) {
                None => Ok(Address::Socket { socket: shared_socket::counterpart(&socket).unwrap_or(socket), named: true }),
                Some(context) => Err(Failure::usage(format!("both context {context} and the socket {text} are selected"))
                    .hint("use one of --context (NODECTL_CONTEXT) and --addr (NODECTL_ADDR)")
                    .into()),
            },
            Parsed::Mesh(address) => match contexts.read(&name())? {
                Some(login) => Ok(Address::Mesh { addresses: vec![address.to_string()], login: Box::new(login) }),
                None => Err(Failure::new(format!("you are not logged in at {address}"))
                    .hint(format!(
                        "on a server of that cluster: nodectl user token add --kind operator --role ROLE\nthen here: nodectl login {address} --token …"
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

/// The default data directory: /var/lib/nodectl for root, otherwise a per-user directory.
///
/// # Errors
/// The user is not root and has no home directory.
pub fn default_data_dir() -> anyhow::Result<PathBuf> {
    if rustix::process::geteuid().is_root() {
        return Ok(PathBuf::from("/var/lib/nodectl"));
    }

    let absolute =
        |name: &str| std::env::var_os(name).map(PathBuf::from).filter(|path| Path::is_absolute(path));
    // The XDG base directory specification says to ignore a relative path.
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
    fn a_flag_overrides_a_variable_that_contradicts_it() {
        let (socket, server) = ("unix:///a/api.sock", "https://10.0.0.1");
        for (address, context, expected) in [
            ((socket, false), ("eu", true), (None, Some("eu"))),
            ((server, false), ("eu", true), (None, Some("eu"))),
            ((socket, false), (LOCAL, true), (Some(socket), Some(LOCAL))),
            ((socket, true), ("eu", false), (Some(socket), None)),
            ((server, true), ("eu", false), (Some(server), Some("eu"))),
        ] {
            let given = |(value, is_flag): (&str, bool)| Some(Given { value: value.to_owned(), is_flag });
            let chosen = choose(given(address), given(context));
            assert_eq!((chosen.0.as_deref(), chosen.1.as_deref()), expected, "{address:?} {context:?}");
        }
    }

    #[test]
    fn a_socket_and_a_login_cannot_both_be_selected() {
        let error = resolve(Some("unix:///a/api.sock"), Some("eu")).err().expect("a conflict");
        assert!(error.to_string().starts_with("both context eu and the socket"), "{error}");
    }

    #[test]
    fn address_must_be_a_unix_socket_or_an_https_ip() {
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
