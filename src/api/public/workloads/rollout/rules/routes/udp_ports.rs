//! Gives the command that opens a new public UDP port in the host's firewall.

use crate::public::workloads::rollout::prepare::Input;
use crate::public::workloads::rollout::rules::Candidate;
use nodectl_model::finding::{Finding, Means};

pub(crate) fn check(candidate: &Candidate<'_>, input: &Input) -> Vec<Finding> {
    let running = candidate.compared().map(|release| release.spec.public_udp_ports()).unwrap_or_default();
    let describe = |port: &u16| {
        let ufw = format!("ufw allow {port}/udp");
        let firewalld = format!("firewall-cmd --permanent --add-port={port}/udp && firewall-cmd --reload");
        Finding::note(
            port,
            format!("public UDP port {port} obeys the firewall of each node that runs the app"),
        )
        .with_remedy("open it in ufw", Means::Command(ufw))
        .with_remedy("open it in firewalld", Means::Command(firewalld))
    };
    input.declared.metadata.guarded_udp.difference(&running).map(describe).collect()
}
