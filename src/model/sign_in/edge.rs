//! The dashboard's host as proxies know it, and the messages by which a user signs in to an app.
//!
//! ```text
//! app's host (proxy) ── AppRequest ──► dashboard's host (server) ◄──► provider
//!                    ◄── AppTicket ───
//!   cookie: AppSession
//! ```
//! Both messages travel in redirects. A cookie on the app's host ties them to one browser.

use super::signed::{Key, Signed};
use super::{Omissions, Profile};
use crate::ClusterState;
use crate::ids::NodeId;
use crate::ingress::dashboard::DashboardAddress;
use crate::project::common::differing;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Derives the key that servers and proxies share. It opens apps, but neither the dashboard nor the API.
pub const KEY_PURPOSE: &str = "nodectl 2026 sign-in to apps";
/// On the dashboard's host. Takes an [`AppRequest`] in the parameter `request`.
pub const REQUEST_PATH: &str = "/ui/sign-in/app";
/// Added to the query of [`REQUEST_PATH`], or of a page that refuses its user: the provider is to offer another account.
pub const OTHER_ACCOUNT: &str = "nodectl-account=other";
/// On the dashboard's host.
pub const SIGN_OUT_PATH: &str = "/ui/sign-in/out";
/// On an app's host. Takes an [`AppTicket`] in the parameter `ticket`.
pub const TICKET_PATH: &str = "/.well-known/nodectl/sign-in";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DashboardEdge {
    pub address: DashboardAddress,
    /// The API addresses of the servers, the node's own first.
    pub servers: Vec<String>,
    /// `None` without a provider.
    pub sign_in: Option<SignInEdge>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SignInEdge {
    pub key: Key,
    /// By login id. A session ends as soon as its user is missing here.
    pub users: BTreeMap<String, EdgeUser>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EdgeUser {
    pub profile: Profile,
    /// See `Operator::ended_sessions`.
    pub ended_sessions: Vec<u64>,
}

/// A proxy's request to sign a browser in to a host that has a route with `sign_in`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppRequest {
    pub host: String,
    /// The path and query to return to.
    pub target: String,
    /// The hash of the browser's cookie.
    pub browser: String,
    pub expires_at_ms: u64,
}

/// A server's reply to an [`AppRequest`], whose expiry it has shortened.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppTicket {
    pub request: AppRequest,
    pub session: AppSession,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppSession {
    /// 32 hex digits.
    pub login: String,
    pub host: String,
    /// That of the user's session on the dashboard's host, so that signing out there ends this one too.
    pub expires_at_ms: u64,
    #[serde(default)]
    pub omissions: Omissions,
}

impl Signed for AppRequest {
    const PURPOSE: &'static str = "app request";

    fn expires_at_ms(&self) -> u64 {
        self.expires_at_ms
    }
}

impl Signed for AppTicket {
    const PURPOSE: &'static str = "app ticket";

    fn expires_at_ms(&self) -> u64 {
        self.request.expires_at_ms
    }
}

impl Signed for AppSession {
    const PURPOSE: &'static str = "app session";

    fn expires_at_ms(&self) -> u64 {
        self.expires_at_ms
    }
}

impl DashboardEdge {
    /// `None` if the dashboard has no host. `key` is derived for [`KEY_PURPOSE`].
    pub fn of(state: &ClusterState, node: NodeId, key: Key) -> Option<Self> {
        let address = state.dashboard_address()?;
        let sign_in = state.identity_provider().map(|_| {
            let users =
                state.operators.keys().filter_map(|id| Some((format!("{id:032x}"), user(state, *id)?)));
            SignInEdge { key, users: users.collect() }
        });

        Some(Self { address, servers: servers(state, node), sign_in })
    }
}

/// Whether the servers or users in a [`DashboardEdge`] differ. Its other parts come from settings.
pub(crate) fn differs(old: &ClusterState, new: &ClusterState, node: NodeId) -> bool {
    if new.dashboard_address().is_none() {
        return false;
    }

    differing(&old.operators, &new.operators).any(|(id, _)| user(old, *id) != user(new, *id))
        || (differing(&old.nodes, &new.nodes).next().is_some() && servers(old, node) != servers(new, node))
}

fn user(state: &ClusterState, id: u128) -> Option<EdgeUser> {
    let login = state.operators.get(&id)?;
    let profile = login.external.as_ref()?.profile.clone();
    Some(EdgeUser { profile, ended_sessions: login.ended_sessions.clone() })
}

/// The API addresses of the servers, those of `node` first.
pub(crate) fn servers(state: &ClusterState, node: NodeId) -> Vec<String> {
    let mut servers: Vec<_> = state.servers().collect();
    servers.sort_by_key(|server| server.id != node);
    servers.into_iter().flat_map(|server| server.mesh_addresses()).collect()
}
