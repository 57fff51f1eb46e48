//! Divides the clients of an outside service between it and an app.
//!
//! A cookie gives each client a number below 100, and the numbers below the app's share go to the app. A rising share
//! thus moves no client back. The app's requests are its own in every respect: its canaries, autoscaling and metrics.

use crate::table::Service;
use crate::upstream::exchange::{Failed, UpstreamRequest};
use crate::upstream::sticky;
use http::HeaderMap;
use nodectl_model::ids::ProcessKey;
use std::rc::Rc;

#[derive(Debug)]
pub struct Split {
    app: Rc<Service>,
    /// From 1 to 100.
    app_percent: u64,
    cookie: String,
}

/// The side that gets one request.
#[derive(Debug)]
pub struct Choice<'a> {
    pub service: &'a Rc<Service>,
    /// The other side, if it has a share too. It takes a request that `service` cannot serve.
    pub fallback: Option<&'a Rc<Service>>,
    /// The cookie for a client that has none.
    new_cookie: Option<(&'a str, u64)>,
}

impl Split {
    pub fn new(outside: &ProcessKey, app: Rc<Service>, app_percent: u32) -> Self {
        Self { app, app_percent: app_percent.into(), cookie: sticky::prefixed_name("_out", outside) }
    }
}

impl<'a> Choice<'a> {
    /// Chooses for a request to any service.
    #[inline]
    pub fn new(service: &'a Rc<Service>, headers: &HeaderMap, random: impl FnOnce() -> u64) -> Self {
        match service.split.get() {
            None => Self { service, fallback: None, new_cookie: None },
            Some(split) => Self::divide(service, split, headers, random()),
        }
    }

    fn divide(outside: &'a Rc<Service>, split: &'a Split, headers: &HeaderMap, random: u64) -> Self {
        if split.app_percent >= 100 {
            return Self { service: &split.app, fallback: None, new_cookie: None };
        }

        let known = sticky::number(headers, &split.cookie);
        let number = known.unwrap_or(random) % 100;
        let mut sides =
            if number < split.app_percent { [&split.app, outside] } else { [outside, &split.app] };
        // Only a waiting request wakes an app that has scaled to zero.
        let is_asleep = sides[0].on_demand && !sides[0].backends.is_good();
        if !is_asleep && !sides[0].backends.is_good() && sides[1].backends.is_good() {
            sides.reverse();
        }

        Self {
            service: sides[0],
            fallback: (!is_asleep).then_some(sides[1]),
            new_cookie: known.is_none().then_some((split.cookie.as_str(), number)),
        }
    }

    /// Whether a failed request can go to the other side, instead of waiting for its own.
    pub fn may_fall_back(fallback: Option<&Rc<Service>>, request: &UpstreamRequest, failed: &Failed) -> bool {
        fallback.is_some_and(|other| other.backends.is_good())
            && request.is_whole()
            && (!failed.sent || (failed.may_wait && request.is_repeatable()))
    }

    #[inline]
    pub fn edit_response(&self, headers: &mut HeaderMap) {
        if let Some((name, number)) = self.new_cookie {
            sticky::set_number(headers, name, number);
        }
    }
}
