//! This node's part in floating addresses: it answers the leader, and keeps the host's interfaces in step.
//!
//! `claim` decides, `slot` acts on one address, and [`Keeper`] has what the addresses share. The last
//! assignments are kept on disk, so that a node can restart while the cluster has no quorum.

mod claim;
mod slot;

use crate::run::Context;
use claim::{Claim, Phase};
use nodectl_base::background::{Policy, Tasks};
use nodectl_model::address::{Assignment, NodeReply, NodeRequest, Order, Report, Target};
use nodectl_proxy::Supervisor;
use nodectl_runtime::network::floating::{ConnectionBlock, Interfaces, Neighbours};
use slot::Slot;
use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::sync::Notify;

const FILE: &str = "addresses.json";
const STEP_EVERY: Duration = Duration::from_millis(100);
/// Reading the interfaces takes the kernel's networking lock, and lists a link for every container.
const INTERFACES_LIFETIME: Duration = Duration::from_millis(500);
/// A restarted node may remember an address that was removed, so it first waits for a leader.
const START_DELAY: Duration = Duration::from_secs(10);
/// A proxy that is replaced comes back sooner.
const PROXY_GRACE: Duration = Duration::from_secs(1);
/// A leader that has called this often since it heard of a stop has no other node for the address. Counting
/// calls allows for a slow leader, which a fixed time would not.
const CALLS_WITHOUT_SUCCESSOR: u32 = 6;
const HAND_OVER_MAX: Duration = Duration::from_secs(15);
/// An address that no other node takes stays with the proxy while this process restarts.
const RESTART_LIFETIME: Duration = Duration::from_secs(60);
const CHECK_PROBES: u32 = 4;
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Clone)]
pub struct Floating {
    keeper: Arc<Mutex<Keeper>>,
    assigned: Arc<Notify>,
}

struct Keeper {
    slots: Vec<Slot>,
    /// The contents of the file.
    stored: Vec<(Target, Option<u32>)>,
    file: PathBuf,
    table: String,
    proxy: Arc<Supervisor>,
    proxy_served_at: Option<Instant>,
    interfaces: Option<(Interfaces, Instant)>,
    blocked: BTreeSet<IpAddr>,
    block: Option<ConnectionBlock>,
    is_leaving: bool,
    calls_while_leaving: u32,
    /// The node is stopping, and must no longer touch the host.
    is_closed: bool,
}

impl Floating {
    pub(crate) fn new(context: &Context) -> Self {
        let mut keeper = Keeper {
            slots: Vec::new(),
            stored: Vec::new(),
            file: context.data_dir.join(FILE),
            table: format!("nodectl-{}-moving", context.tag),
            proxy: context.supervisor.clone(),
            proxy_served_at: None,
            interfaces: None,
            blocked: BTreeSet::new(),
            block: None,
            is_leaving: false,
            calls_while_leaving: 0,
            is_closed: false,
        };
        keeper.load();
        Self { keeper: Arc::new(Mutex::new(keeper)), assigned: Arc::default() }
    }

    pub(crate) fn spawn(&self, tasks: &mut Tasks) {
        let floating = self.clone();
        tasks.spawn_until_shutdown("floating addresses", Policy::Essential, async move {
            loop {
                match floating.with(Keeper::step).await? {
                    true => tokio::time::sleep(STEP_EVERY).await,
                    false => floating.assigned.notified().await,
                }
            }
        });
    }

    pub(crate) async fn answer(&self, request: NodeRequest) -> Option<NodeReply> {
        match request {
            NodeRequest::Assign(assignments) => {
                // A closed keeper no longer renews or releases. Its reports would keep a successor waiting
                // for the rest of the stop, whereas silence makes the leader move the address.
                let assign =
                    move |keeper: &mut Keeper| (!keeper.is_closed).then(|| keeper.assign(assignments));
                let reply = self.with(assign).await;
                self.assigned.notify_one();
                reply.ok().flatten()
            }
            NodeRequest::Check(target) => {
                let problem = self.with(|keeper| keeper.proxy_problem(Instant::now())).await.ok()?;
                tokio::task::spawn_blocking(move || check(&target, problem)).await.ok()
            }
        }
    }

    /// Has the leader move this node's addresses before it stops. If `proxy_stays`, those that cannot move
    /// remain for a restart.
    pub(crate) async fn hand_over(&self, proxy_stays: bool) {
        let began = Instant::now();
        while began.elapsed() < HAND_OVER_MAX && self.with(Keeper::leave).await.unwrap_or(false) {
            tokio::time::sleep(STEP_EVERY).await;
        }

        if let Ok(Err(error)) = self.with(move |keeper| keeper.close(proxy_stays)).await {
            tracing::warn!(%error, "could not keep a floating address for the restart");
        }
    }

    async fn with<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Keeper) -> T + Send + 'static,
    ) -> anyhow::Result<T> {
        let keeper = self.keeper.clone();
        let locked = move || work(&mut keeper.lock().expect("no panic while it is locked"));
        Ok(tokio::task::spawn_blocking(locked).await?)
    }
}

impl Keeper {
    /// Adopts the addresses that an earlier process left on the host.
    fn load(&mut self) {
        let Ok(bytes) = std::fs::read(&self.file) else { return };
        // After a damaged file, the leader sends the assignments again.
        self.stored = serde_json::from_slice(&bytes).unwrap_or_default();

        let (host, now) = (Interfaces::read(), Instant::now());
        for (target, rank) in &self.stored {
            let is_held = host.as_ref().is_ok_and(|host| host.has_floating(target.address));
            let phase = if is_held { Phase::Held } else { Phase::Free };
            self.slots.push(Slot::new(target.clone(), Claim::new(phase, *rank, now, now + START_DELAY)));
        }
    }

    fn assign(&mut self, assignments: Vec<Assignment>) -> NodeReply {
        self.store(assignments.iter().map(|it| (it.target.clone(), it.rank)).collect());

        let now = Instant::now();
        self.calls_while_leaving += u32::from(self.is_leaving);
        self.slots.iter_mut().for_each(|slot| slot.is_removed = true);
        for Assignment { target, order, rank } in assignments {
            let known = self.slots.iter().position(|slot| slot.target.address == target.address);
            let index = known.unwrap_or_else(|| {
                self.slots.push(Slot::new(target.clone(), Claim::new(Phase::Free, rank, now, now)));
                self.slots.len() - 1
            });

            let slot = &mut self.slots[index];
            (slot.target, slot.is_removed) = (target, false);
            // An order that was sent before the leader knew of the stop must not bring an address back.
            let is_outdated = self.is_leaving && order == Order::Hold && !slot.claim.is_held();
            slot.claim.receive(if is_outdated { Order::Keep } else { order }, rank, now);
        }

        self.step();
        let reports = self.slots.iter().map(Slot::report).collect();
        NodeReply { reports, is_leaving: self.is_leaving, used_by: None }
    }

    fn store(&mut self, assigned: Vec<(Target, Option<u32>)>) {
        if assigned == self.stored {
            return;
        }

        let temporary = self.file.with_extension("new");
        let written = std::fs::write(&temporary, serde_json::to_vec(&assigned).expect("plain data"));
        if let Err(error) = written.and_then(|()| std::fs::rename(&temporary, &self.file)) {
            tracing::warn!(%error, "could not store the floating addresses; a restart will need a leader");
        }
        self.stored = assigned;
    }

    /// Returns whether there is an address to watch.
    fn step(&mut self) -> bool {
        if self.is_closed || self.slots.is_empty() {
            return false;
        }

        let now = Instant::now();
        let known = self.interfaces.take().filter(|(_, at)| now.duration_since(*at) < INTERFACES_LIFETIME);
        let (host, read_at) = match known.map_or_else(|| Interfaces::read().map(|host| (host, now)), Ok) {
            Ok(known) => known,
            Err(error) => {
                tracing::debug!(%error, "could not read the host's interfaces");
                return true;
            }
        };

        let (problem, before) = (self.proxy_problem(now), self.phases());
        for slot in &mut self.slots {
            slot.step(&host, problem.as_deref(), self.is_leaving, now);
        }
        self.slots.retain(|slot| !slot.is_removed || slot.claim.phase() != Phase::Free);
        // A step that changed the host has outdated what was read.
        self.interfaces = (self.phases() == before).then_some((host, read_at));

        self.hold_back_clients();
        true
    }

    fn phases(&self) -> Vec<Phase> {
        self.slots.iter().map(|slot| slot.claim.phase()).collect()
    }

    /// While an address moves, blocks its new connections and has the proxy end the old ones.
    fn hold_back_clients(&mut self) {
        let is_moving = |slot: &&Slot| matches!(slot.claim.phase(), Phase::Draining | Phase::Released);
        let moving: BTreeSet<IpAddr> =
            self.slots.iter().filter(is_moving).map(|it| it.target.address).collect();
        if moving == self.blocked {
            return;
        }

        self.block = None;
        if !moving.is_empty() {
            self.block = ConnectionBlock::new(self.table.clone(), &moving)
                .inspect_err(|error| tracing::warn!(%error, "could not hold back clients during a move"))
                .ok();
            self.proxy.end_keep_alive(claim::DRAIN_MAX);
        }
        self.blocked = moving;
    }

    fn proxy_problem(&mut self, now: Instant) -> Option<String> {
        if self.proxy.pid().is_some() && self.proxy.served().borrow().is_some() {
            self.proxy_served_at = Some(now);
        }

        match self.proxy.addresses().first() {
            Some(listener) if !listener.ip().is_unspecified() => {
                Some(format!("listens for HTTP only at {}", listener.ip()))
            }
            _ if self.proxy_served_at.is_some_and(|at| now.duration_since(at) < PROXY_GRACE) => None,
            _ => Some("has no running proxy".to_owned()),
        }
    }

    /// Returns whether an address is still to be handed over.
    fn leave(&mut self) -> bool {
        self.is_leaving = true;
        let may_move = self.calls_while_leaving < CALLS_WITHOUT_SUCCESSOR;
        let is_pending = |slot: &Slot| match slot.claim.phase() {
            Phase::Free => false,
            Phase::Held => may_move && slot.claim.order(Instant::now()).is_some(),
            Phase::Draining | Phase::Released => true,
        };
        !self.is_closed && self.slots.iter().any(is_pending)
    }

    /// Without `proxy_stays`, the remaining addresses end with their lifetime, after the last responses.
    fn close(&mut self, proxy_stays: bool) -> io::Result<()> {
        let was_closed = std::mem::replace(&mut self.is_closed, true);
        self.block = None;
        match proxy_stays && !was_closed {
            true => self.slots.iter().try_for_each(|slot| slot.extend(RESTART_LIFETIME)),
            false => Ok(()),
        }
    }
}

/// Finds out whether this node could serve `target`, and whether a machine has it already.
fn check(target: &Target, proxy_problem: Option<String>) -> NodeReply {
    let (used_by, problem) = match find_user(target) {
        Ok(used_by) => (used_by, proxy_problem),
        Err(error) => (None, Some(error.to_string())),
    };
    let report = Report { address: target.address, is_held: false, problem };
    NodeReply { reports: vec![report], is_leaving: false, used_by }
}

fn find_user(target: &Target) -> anyhow::Result<Option<String>> {
    use nodectl_runtime::network::floating::Unusable;

    let host = Interfaces::read()?;
    let port = match host.port_for(target) {
        Err(Unusable::OwnAddress) => return Ok(Some("a node of this cluster".to_owned())),
        port => port?,
    };
    let neighbours = if target.is_routed { None } else { Neighbours::open(&port, target.address)? };
    let Some(mut neighbours) = neighbours else { return Ok(None) };

    for _ in 0..CHECK_PROBES {
        neighbours.probe()?;
        std::thread::sleep(CHECK_INTERVAL);
        if let Some(mac) = neighbours.claimants().into_iter().find(|mac| !host.has_mac(*mac)) {
            return Ok(Some(format!("the machine {}", mac.map(|byte| format!("{byte:02x}")).join(":"))));
        }
    }
    Ok(None)
}
