//! Counts events. The simulator proves nothing about a fault or transition that never occurs, so each must
//! occur at least once over the default seeds.

use std::collections::BTreeMap;

#[derive(Clone, Default)]
pub struct Coverage {
    pub counts: BTreeMap<&'static str, u64>,
}

impl Coverage {
    pub fn count(&mut self, description: &'static str) {
        *self.counts.entry(description).or_default() += 1;
    }

    pub fn merge(&mut self, other: &Coverage) {
        for (what, count) in &other.counts {
            *self.counts.entry(what).or_default() += count;
        }
    }
}

/// The events that must occur at least once over the default seeds.
pub const MUST_HAPPEN: [&str; 56] = [
    "a change of leaders",
    "a change was refused",
    "a clock jumped",
    "a container could not be started",
    "a container crashed",
    "a container did not end when asked to",
    "a container took long to make",
    "a container was adopted",
    "a container was being made when its node process died",
    "a container was sick for a while",
    "a deployment was paused",
    "a gate refused a request",
    "a machine crashed",
    "a node process crashed",
    "a node process was paused",
    "a node was drained",
    "a node with an exclusive process was cut off",
    "a node with an exclusive process was unheard by the leader alone",
    "a node was marked down",
    "a node was marked up",
    "a partition",
    "a projection was late",
    "a projection was lost",
    "a projection was repeated",
    "a proposal met no leader",
    "a proposal was applied and its proposer did not hear of it",
    "a proposal was carried over a change of leaders",
    "a proposal was late",
    "a proposal was lost",
    "a proxy asked for the whole table",
    "a proxy was offered an older table",
    "a report was sent again",
    "a request failed",
    "a request met a node that can't be reached",
    "a request met an instance that is gone",
    "a request was answered",
    "a request was cut off",
    "a server could not confirm what may run",
    "a server started from an old snapshot",
    "a shim's deadline passed",
    "a start lacked the servers' word",
    "a stop did not wait for ever for those inside",
    "a stop waited until those inside were out",
    "a word on what may run was late",
    "a zone was lost",
    "all processes were restarted at once",
    "an agent started with a view older than what it had acted on",
    "an instance was killed for its health",
    "an older projection arrived after a newer",
    "no quorum",
    "packets were lost one way",
    "requests were answered once all was well",
    "requests were divided between releases",
    "slow links",
    "the controller's proposal timed out",
    "two nodes believed to lead",
];
