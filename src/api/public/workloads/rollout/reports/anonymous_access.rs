//! Asks a release's authenticators about a visitor without credentials. One that approves such a visitor protects
//! nothing, which usually means that its URL leads to an ordinary page.

use crate::{Api, auth};
use futures_util::future::join_all;
use nodectl_model::ClusterState;
use nodectl_model::app::RouteSpec;
use nodectl_model::app::front_page::PageOutcome;
use nodectl_model::ids::AppKey;
use nodectl_model::tenant::rights::Role;
use std::time::Duration;

/// An authenticator that hangs must not hold up a deploy, or `status` in an outage.
const TIMEOUT: Duration = Duration::from_secs(2);
/// A route with many hosts is listed once for each.
const REQUESTS_MAX: usize = 20;

/// A route whose authenticator has approved an anonymous request.
pub(crate) struct OpenRoute {
    /// `shop.example.com/admin`.
    pub name: String,
    pub authenticator: String,
    pub status: u16,
}

impl Api {
    /// Tries `routes` of the app `key`. An authenticator that does not answer counts as closed. A viewer sends no
    /// request, because the URL of a plan could name any app.
    pub(crate) async fn find_open_routes(
        &self,
        state: &ClusterState,
        key: &AppKey,
        routes: &[&RouteSpec],
    ) -> Vec<OpenRoute> {
        let checks = routes.iter().filter_map(|route| Some((*route, state.anonymous_check(key, route)?)));
        let checks: Vec<_> = checks.take(REQUESTS_MAX).collect();
        if checks.is_empty()
            || (auth::current().is_some() && !auth::has_role(&key.tenant, Some(&key.app), Role::Deployer))
        {
            return Vec::new();
        }

        let mut requests = Vec::new();
        for (route, (instance, page)) in checks {
            requests.push(async move {
                let reply = tokio::time::timeout(TIMEOUT, self.host.request_page(instance, &page)).await;
                let PageOutcome::Status(status @ 200..300) = reply.ok()?.ok()?.outcome else { return None };
                let name = format!("{}{}", route.host.as_deref().unwrap_or("*"), route.path);
                Some(OpenRoute { name, authenticator: page.host, status })
            });
        }
        join_all(requests).await.into_iter().flatten().collect()
    }
}

impl OpenRoute {
    pub fn describe(&self) -> String {
        format!(
            "route {} admits everyone, because {} answered {} to an anonymous request: check the path in its forward_auth",
            self.name, self.authenticator, self.status
        )
    }
}
