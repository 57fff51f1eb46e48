//! Refuses a change of routes after which the app would reject its own health check. No rollout shows that, so the
//! app would be down after its next restart.

use crate::public::workloads::rollout::prepare::Input;
use crate::public::workloads::rollout::route_change::RejectedHost;
use crate::public::workloads::rollout::rules::Candidate;
use nodectl_model::finding::Finding;

pub(crate) fn check(candidate: &Candidate<'_>, _: &Input) -> Vec<Finding> {
    let key = candidate.key;
    let refusal = |RejectedHost { process, host, answer }: &RejectedHost| {
        let text = format!(
            "the health check of {key}/{process} would use the host {host}, at which {answer}: have the app accept \
             that host first, as with Django's ALLOWED_HOSTS, or set {process}.health.host"
        );
        Finding::conflict(host, text)
    };
    candidate.evidence.rejected_hosts.iter().map(refusal).collect()
}
