//! Routes inside a worker: finding the one for a request (`index.rs`) and applying its options (`policy.rs`).
//! Matching itself is `model::routes::matcher`.

pub mod access_log;
pub mod backlog;
mod basic_auth;
pub mod compress;
pub mod forward_auth;
pub mod forwarded;
mod index;
mod internal;
pub mod localhost;
pub mod own_cookies;
mod policy;
mod rate_limit;
pub mod sign_in;
pub mod trace;
pub mod unrouted;

pub use index::Index;
pub use internal::InternalRoutes;

use super::cache;
use super::table::Service;
use nodectl_model::routes::Rule;
use nodectl_model::routes::matcher::Matcher;
use nodectl_model::routes::options::RouteOptions;
use std::cell::OnceCell;
use std::collections::BTreeSet;
use std::rc::Rc;

/// A rule with the service that it leads to.
#[derive(Debug)]
pub struct Route {
    pub matcher: Matcher,
    pub service: Rc<Service>,
    /// It has no options, so requests skip the policies.
    pub is_plain: bool,
    /// A route on the same host requires sign-in, so requests may carry the proxy's cookies.
    pub receives_cookies: bool,
    /// The identity headers of all routes of its app that have `forward_auth`.
    pub trusted_headers: Option<Rc<BTreeSet<String>>>,
    /// Built on first use, and never for a route that needs none of it.
    parsed: OnceCell<Box<policy::Parsed>>,
    cache: OnceCell<Box<cache::Scope>>,
}

impl Route {
    pub fn new(rule: Rule, service: Rc<Service>) -> Self {
        Self {
            is_plain: rule.options.is_default(),
            receives_cookies: false,
            trusted_headers: None,
            matcher: Matcher::new(rule),
            service,
            parsed: OnceCell::new(),
            cache: OnceCell::new(),
        }
    }

    pub fn options(&self) -> &RouteOptions {
        &self.matcher.rule.options
    }

    /// The route's part of the cache. `None` if it has none for now.
    pub fn cache(&self) -> Option<&cache::Scope> {
        let release = self.service.cached_release?;
        if self.options().cache == Some(false) {
            return None;
        }
        let scope = self.cache.get_or_init(|| Box::new(cache::Scope::new(&self.matcher.rule, release)));
        Some(scope.as_ref())
    }
}
