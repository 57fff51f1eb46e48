//! A search of one node's archive, and the summary of its result. Both travel as JSON.

use crate::block::Source;
use crate::copy::CopyInfo;
use crate::pattern::Pattern;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Query {
    /// `APP` or `APP.TENANT`.
    pub app: String,
    /// Read the copy of the node with this `ID.NAME` instead of the node's own lines.
    pub copy_of: Option<String>,
    pub process: Option<String>,
    /// Only this sidecar's lines, or with an empty name those of no sidecar.
    pub sidecar: Option<String>,
    pub slot: Option<u32>,
    pub instance: Option<u64>,
    pub release: Option<u64>,
    /// Releases that were created earlier belong to a removed app or tenant of the same name.
    pub created_ms: u64,
    /// Both bounds are inclusive.
    pub since_nanos: u64,
    pub until_nanos: Option<u64>,
    /// The first sequence number: the [`Summary::end`] of an earlier search.
    pub from: u64,
    pub pattern: Pattern,
    pub tail: Option<Tail>,
    /// Search the app's requests instead of its output.
    pub requests: Option<RequestFilter>,
    /// The reader has a deadline: take short steps, and report lines that are not archived yet as a gap.
    pub is_hurried: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestFilter {
    /// A later app may get the same number, so the search must not begin before the app's creation.
    pub app_number: u32,
    /// Only failed and slow requests.
    pub only_problems: bool,
}

impl Query {
    pub fn selects(&self, source: &Source) -> bool {
        let (process, sidecar) = source.process.split_once('.').unwrap_or((source.process.as_str(), ""));
        self.process.as_ref().is_none_or(|wanted| wanted == process)
            && self.sidecar.as_ref().is_none_or(|wanted| wanted == sidecar)
            && self.slot.is_none_or(|slot| slot == source.slot)
            && self.instance.is_none_or(|instance| instance == source.instance)
            && self.release.is_none_or(|release| release == source.release)
            && source.created_ms >= self.created_ms
            && self.requests.is_none_or(|filter| filter.app_number == source.app_number)
    }

    pub fn overlaps(&self, from_nanos: u64, until_nanos: u64) -> bool {
        until_nanos >= self.since_nanos && self.until_nanos.is_none_or(|until| from_nanos <= until)
    }
}

/// Selects the last lines of each group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tail {
    pub lines: u32,
    pub scope: TailScope,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum TailScope {
    All,
    Slot,
    Instance,
}

impl TailScope {
    /// The group of the lines of an instance, whose `label` is `PROCESS.SLOT`.
    pub fn group(self, label: &str, instance: u64) -> String {
        match self {
            TailScope::All => String::new(),
            TailScope::Slot => label.to_owned(),
            TailScope::Instance => instance.to_string(),
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Summary {
    /// The sequence number after the last line that was searched.
    pub end: u64,
    /// With a tail: the number of lines that follow, by group.
    pub counts: BTreeMap<String, u64>,
    pub gaps: Vec<Gap>,
    /// The copies of other nodes that this node has for the app.
    pub copies: Vec<CopyInfo>,
    /// The lines are requests. A node older than 0.5 ignores [`Query::requests`], and sends output.
    pub has_requests: bool,
}

/// A period in which lines were lost.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gap {
    pub from_nanos: u64,
    pub until_nanos: u64,
    /// Completes "lines are missing: …".
    pub reason: String,
}
