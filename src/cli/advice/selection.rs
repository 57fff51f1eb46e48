//! The cluster and the tenant that the running command acts on, as options for advice and as a name for prompts.

use super::{WITHOUT_OPTIONS, current_name, starts_with_any};
use crate::client::Client;
use crate::client::address::{self, Address};
use crate::client::login::LOCAL;
use std::ffi::OsString;
use std::sync::OnceLock;

/// Their messages are about all tenants, and name each tenant except the default one.
const CLUSTER_COMMANDS: &[&str] =
    &["node", "cluster show", "cluster rebalance", "cluster simulate", "cluster upgrade"];

/// Global, because the process's streams are.
static CALLER: OnceLock<Caller> = OnceLock::new();

tokio::task_local! {
    static OVERRIDE: Caller;
}

/// The values of the global options that a pasted command needs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Selection {
    pub(super) context: Option<String>,
    pub(super) address: Option<String>,
    pub(super) tenant: Option<String>,
}

#[derive(Clone)]
struct Caller {
    client: Client,
    selection: Selection,
    /// The command acts on the whole cluster, not on a tenant.
    is_cluster_wide: bool,
}

/// Records the client of this process. `line` is its command line.
///
/// Variables count like flags, because they may have been set for this one command.
pub fn select(line: &[OsString], client: &Client) {
    let Some((_, words)) = line.split_first() else { return };
    let name = current_name(words);
    if starts_with_any(&name, WITHOUT_OPTIONS) {
        return;
    }

    let is_flag =
        |option: &str| words.iter().any(|it| it.to_string_lossy().split('=').next() == Some(option));
    let mut selection = Selection::of(client);
    if let Some(socket) = client.given_address().and_then(|it| it.strip_prefix("unix://"))
        && !is_flag("--addr")
        && !has_other_cluster(client, socket)
    {
        selection.address = None;
    }
    let is_cluster_wide = starts_with_any(&name, CLUSTER_COMMANDS);
    // A pasted command would otherwise take the tenant of the variable or the login for the default one.
    if is_cluster_wide && matches!(client.tenant(), Ok(Some(_))) {
        selection.tenant = Some("default".to_owned());
    }
    CALLER.get_or_init(|| Caller { client: client.clone(), selection, is_cluster_wide });
}

/// Records the client of a server's child process. Its socket lasts only for that deploy, so advice leaves it out.
pub fn select_tenant(client: &Client) {
    let tenant = client.given_tenant().filter(|tenant| *tenant != "default").map(str::to_owned);
    let selection = Selection { tenant, ..Selection::default() };
    CALLER.get_or_init(|| Caller { client: client.clone(), selection, is_cluster_wide: false });
}

/// Runs work that acts on another cluster or tenant than the command line selects.
pub async fn with_client<T>(client: &Client, work: impl Future<Output = T>) -> T {
    let caller = Caller { client: client.clone(), selection: Selection::of(client), is_cluster_wide: false };
    OVERRIDE.scope(caller, work).await
}

/// Such as `context staging, tenant acme`. `None` for a command that acts on this machine.
pub fn cluster_name() -> Option<String> {
    let Caller { client, is_cluster_wide, .. } = caller()?;
    let mut name = match (client.address().ok()?, client.given_address()) {
        (Address::Socket { socket, named: true }, _) => format!("the node at {}", socket.display()),
        (Address::Socket { .. }, _) => format!("context {LOCAL}"),
        (Address::Mesh { .. }, Some(address)) => format!("context {} at {address}", client.context()),
        (Address::Mesh { .. }, None) => format!("context {}", client.context()),
    };
    if !is_cluster_wide && let Ok(Some(tenant)) = client.tenant() {
        name += &format!(", tenant {tenant}");
    }
    Some(name)
}

impl Selection {
    pub fn of(client: &Client) -> Self {
        Self {
            context: client.given_context().map(str::to_owned),
            address: client.given_address().map(str::to_owned),
            tenant: client.given_tenant().map(str::to_owned),
        }
    }

    pub(super) fn current() -> Self {
        caller().map(|caller| caller.selection).unwrap_or_default()
    }

    pub(super) fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

fn caller() -> Option<Caller> {
    OVERRIDE.try_with(Caller::clone).ok().or_else(|| CALLER.get().cloned())
}

/// Whether a command without the address would reach a cluster other than the one at `socket`. If not, the
/// address is left out, since `nodectl dev` has its users export it.
fn has_other_cluster(client: &Client, socket: &str) -> bool {
    if client.context() != LOCAL {
        return true;
    }
    match address::resolve(None, Some(LOCAL)) {
        Ok(Address::Socket { socket: default, .. }) => default.exists() && default.as_os_str() != socket,
        Ok(Address::Mesh { .. }) | Err(_) => false,
    }
}
