//! Carries out the [`Claim`] of one floating address on the host.

use super::claim::{Claim, Facts, Phase};
use nodectl_model::address::{Order, Report, Target};
use nodectl_runtime::network::floating::{self, Interfaces, Neighbours, Port};
use std::io;
use std::time::{Duration, Instant};

/// The kernel removes the address of a node that hangs for this long.
pub(super) const LIFETIME: Duration = Duration::from_secs(3);
const RENEW_EVERY: Duration = Duration::from_secs(1);
const PROBE_EVERY: Duration = Duration::from_millis(300);
/// A new holder repeats its announcement with the probes' interval, until a predecessor that hangs has lost
/// the address.
const NEW_FOR: Duration = Duration::from_secs(5);
/// Corrects a neighbour that missed them all.
const ANNOUNCE_EVERY: Duration = Duration::from_secs(10);
/// A failure keeps the node from being chosen again at once.
const FAILURE_LIFETIME: Duration = Duration::from_secs(30);

pub(super) struct Slot {
    pub target: Target,
    pub claim: Claim,
    /// The cluster no longer has the address. The slot ends once it is free.
    pub is_removed: bool,
    link: Option<(Port, Option<Neighbours>)>,
    problem: Option<String>,
    failure: Option<(String, Instant)>,
    renewed_at: Option<Instant>,
    sent_at: Option<Instant>,
}

impl Slot {
    pub fn new(target: Target, claim: Claim) -> Self {
        Self {
            target,
            claim,
            is_removed: false,
            link: None,
            problem: None,
            failure: None,
            renewed_at: None,
            sent_at: None,
        }
    }

    pub fn report(&self) -> Report {
        let problem = self.problem.clone().or_else(|| self.failure.clone().map(|(text, _)| text));
        Report { address: self.target.address, is_held: self.claim.is_held(), problem }
    }

    /// `proxy_problem` is the reason that this node can serve no address at all.
    pub fn step(&mut self, host: &Interfaces, proxy_problem: Option<&str>, is_leaving: bool, now: Instant) {
        if self.renewed_at.is_some_and(|at| now.duration_since(at) >= LIFETIME) {
            self.claim.expire(now);
        }
        if self.is_removed {
            self.claim.receive(Order::Release, None, now);
        }
        self.failure.take_if(|(_, at)| now.duration_since(*at) > FAILURE_LIFETIME);
        self.problem = self.attach(host).err().or(proxy_problem.map(str::to_owned));

        let (address, before) = (self.target.address, self.claim.phase());
        let neighbours = self.link.as_mut().and_then(|(_, neighbours)| neighbours.as_mut());
        let facts = Facts {
            can_serve: self.problem.is_none(),
            can_probe: neighbours.is_some(),
            has_rival: neighbours.is_some_and(|it| it.claimants().into_iter().any(|mac| !host.has_mac(mac))),
            has_connections: before == Phase::Draining && floating::has_connections(address).unwrap_or(true),
            is_leaving,
        };
        self.claim.step(facts, now);

        if self.claim.phase() != before {
            let has_leader = self.claim.order(now).is_some();
            tracing::info!(%address, phase = ?self.claim.phase(), has_leader, "floating address changed");
            self.sent_at = None;
        }
        if let Err(error) = self.configure(host, now) {
            if self.failure.is_none() {
                tracing::warn!(%address, %error, "could not configure the floating address");
            }
            self.failure = Some((format!("could not configure it: {error}"), now));
        }
        self.send(facts.has_rival, now);
    }

    /// Lets a held address outlive this process by `lifetime`.
    pub fn extend(&self, lifetime: Duration) -> io::Result<()> {
        match &self.link {
            Some((port, _)) if self.claim.phase() == Phase::Held => port.hold(self.target.address, lifetime),
            _ => Ok(()),
        }
    }

    /// Follows the address's interface, which may come, go and change.
    fn attach(&mut self, host: &Interfaces) -> Result<(), String> {
        let port = host.port_for(&self.target);
        if self.link.as_ref().is_some_and(|(old, _)| port.as_ref() == Ok(old)) {
            return Ok(());
        }

        self.link = None;
        let port = port.map_err(|unusable| unusable.to_string())?;
        let neighbours = match self.target.is_routed {
            true => None,
            false => Neighbours::open(&port, self.target.address)
                .map_err(|error| format!("cannot announce it: {error}"))?,
        };
        self.link = Some((port, neighbours));
        self.sent_at = None;
        Ok(())
    }

    fn configure(&mut self, host: &Interfaces, now: Instant) -> io::Result<()> {
        let address = self.target.address;
        let Some((port, _)) = self.link.as_ref().filter(|_| self.claim.is_held()) else {
            self.renewed_at = None;
            return host.remove(address);
        };

        if is_due(self.renewed_at, RENEW_EVERY, now) || !host.has_floating(address) {
            self.renewed_at = Some(now);
            port.hold(address, LIFETIME)?;
        }
        Ok(())
    }

    /// Announces the address, or probes for it, when that is due.
    fn send(&mut self, has_rival: bool, now: Instant) {
        let Some((_, Some(neighbours))) = &self.link else { return };
        let has_leader = self.claim.order(now).is_some();
        let is_new = now.duration_since(self.claim.since()) < NEW_FOR;

        let sent = match self.claim.phase() {
            // A rival's packet may have redirected the neighbours.
            Phase::Held if has_rival => neighbours.announce(),
            Phase::Held if is_new && is_due(self.sent_at, PROBE_EVERY, now) => neighbours.announce(),
            Phase::Held if has_leader && is_due(self.sent_at, ANNOUNCE_EVERY, now) => neighbours.announce(),
            _ if self.claim.needs_probes(now) && is_due(self.sent_at, PROBE_EVERY, now) => neighbours.probe(),
            _ => return,
        };
        self.sent_at = Some(now);
        if let Err(error) = sent {
            tracing::debug!(address = %self.target.address, %error, "could not send to the neighbours");
        }
    }
}

fn is_due(last: Option<Instant>, interval: Duration, now: Instant) -> bool {
    last.is_none_or(|at| now.duration_since(at) >= interval)
}
