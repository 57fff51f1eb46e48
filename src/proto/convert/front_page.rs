//! Protobuf conversions for the requests of the default health check.

use super::{Error, name, narrow};
use crate::v1;
use crate::v1::page_reply::Outcome;
use nodectl_model::app::front_page::{Baselines, FrontPage, PageOutcome, PageReply};
use nodectl_model::ids::ProcessName;
use std::collections::BTreeMap;

impl From<&FrontPage> for v1::FrontPage {
    fn from(page: &FrontPage) -> Self {
        Self {
            host: page.host.clone(),
            is_https: page.is_https,
            path: if page.path == "/" { String::new() } else { page.path.clone() },
            was_accepted: page.was_accepted,
            other_paths: page.other_paths.clone(),
        }
    }
}

impl From<v1::FrontPage> for FrontPage {
    fn from(page: v1::FrontPage) -> Self {
        Self {
            host: page.host,
            is_https: page.is_https,
            path: if page.path.is_empty() { "/".into() } else { page.path },
            was_accepted: page.was_accepted,
            other_paths: page.other_paths,
            headers: BTreeMap::new(),
        }
    }
}

impl From<PageReply> for v1::PageReply {
    fn from(reply: PageReply) -> Self {
        let (outcome, status) = match reply.outcome {
            PageOutcome::Status(status) => (Outcome::Status, status),
            PageOutcome::NotHttp => (Outcome::NotHttp, 0),
            PageOutcome::Closed => (Outcome::Closed, 0),
            PageOutcome::Silent => (Outcome::Silent, 0),
            PageOutcome::Rejected => (Outcome::Rejected, 0),
        };
        Self {
            outcome: outcome.into(),
            status: status.into(),
            log_tail: reply.log_tail,
            last_status: reply.last_status.map(u32::from),
        }
    }
}

impl TryFrom<v1::PageReply> for PageReply {
    type Error = Error;
    fn try_from(reply: v1::PageReply) -> Result<Self, Error> {
        let outcome = match reply.outcome() {
            Outcome::Status => PageOutcome::Status(narrow(reply.status, "status")?),
            Outcome::NotHttp => PageOutcome::NotHttp,
            Outcome::Closed => PageOutcome::Closed,
            Outcome::Silent => PageOutcome::Silent,
            Outcome::Rejected => PageOutcome::Rejected,
        };
        let last_status = reply.last_status.map(|status| narrow(status, "last_status")).transpose()?;
        Ok(Self { outcome, log_tail: reply.log_tail, last_status })
    }
}

pub(super) fn baselines_to_wire(baselines: &Baselines) -> BTreeMap<String, v1::FrontPage> {
    baselines.iter().map(|(process, page)| (process.to_string(), page.into())).collect()
}

pub(super) fn baselines_from_wire(baselines: BTreeMap<String, v1::FrontPage>) -> Result<Baselines, Error> {
    baselines
        .into_iter()
        .map(|(process, page)| Ok((name(ProcessName::new(&process), "baselines")?, page.into())))
        .collect()
}
