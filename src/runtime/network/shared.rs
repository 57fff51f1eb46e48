//! The blocking operations behind [`super::Network`], which change the kernel's links and rules.

use super::coexistence::firewalld;
use super::host::{self, Host};
use super::inside::Namespace;
use super::records::{Records, is_key};
use super::{Attachment, Config, Entry, Error, Firewall, Inside, Phase, Shared, State};
use super::{Bypass, Namespaces, SourceFilter, Warning, kernel};
use nodectl_model::routes::direct::Paths;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard, PoisonError};

impl Shared {
    pub(super) fn open(config: &Config, filter: SourceFilter) -> Result<Shared, Error> {
        host::check_tag(&config.tag)?;

        let records = Records::open(&config.run_dir, &config.state_dir)?;
        let entries: BTreeMap<_, _> = records
            .attachments()?
            .into_iter()
            .map(|(key, slot)| (key, Entry { slot, phase: Phase::Attached }))
            .collect();

        let recorded = entries.values().map(|entry| entry.slot).collect();
        let reservations = records.reservations().unwrap_or_else(|error| {
            tracing::warn!(%error, "instances with volumes will get new addresses");
            Default::default()
        });
        let host = Host::open(config, &records, recorded, filter)?;
        let state = State { entries, next_slot: records.next_slot(), reservations };
        let shared = Shared {
            host,
            records,
            state: Mutex::new(state),
            firewall: Mutex::new(Firewall::Standing),
            problems: Mutex::default(),
            bypass: Mutex::new(Some(Bypass::default())),
        };
        shared.adopt_unknown_links()?;

        Ok(shared)
    }

    /// Adopts unrecorded veths (`run_dir` was emptied), which may belong to running containers. They keep
    /// their slots, under keys that no caller can use, until a sweep removes them.
    fn adopt_unknown_links(&self) -> Result<(), Error> {
        let known = self.slots();
        let unknown_slots = self.host.connected_slots()?.into_iter().filter(|slot| !known.contains(slot));
        let entries = unknown_slots.map(|slot| (format!("?{slot}"), Entry { slot, phase: Phase::Attached }));
        self.state().entries.extend(entries.collect::<Vec<_>>());
        Ok(())
    }

    pub(super) fn attach(&self, key: &str, pid: i32) -> Result<Attachment, Error> {
        if !is_key(key) {
            return Err(Error::BadKey { key: key.to_owned() });
        }
        let namespace = Namespace::of_process(pid).map_err(|source| Error::Namespace { pid, source })?;
        if namespace.is_our_own().map_err(|source| Error::Namespace { pid, source })? {
            return Err(Error::HostNamespace { pid });
        }
        self.attach_namespace(key, namespace, None)
    }

    pub(super) fn attach_namespace(
        &self,
        key: &str,
        namespace: Namespace,
        owner: Option<&str>,
    ) -> Result<Attachment, Error> {
        if !is_key(key) {
            return Err(Error::BadKey { key: key.to_owned() });
        }
        self.detach(key)?;

        let slot = self.reserve(key, owner)?;
        let result = self.connect(slot, &namespace);
        match &result {
            Ok(_) => self.mark(key, Phase::Attached),
            // Report the original error, not a cleanup error.
            Err(_) => _ = self.release(key, slot),
        }

        result
    }

    /// Reserves and records a slot before any kernel state is created for it.
    fn reserve(&self, key: &str, owner: Option<&str>) -> Result<u32, Error> {
        let mut state = self.state();
        if state.entries.contains_key(key) {
            return Err(Error::Busy { key: key.to_owned() });
        }

        let layout = self.host.layout();
        let in_use: BTreeSet<_> = state.entries.values().map(|entry| layout.address(entry.slot)).collect();
        let State { reservations, next_slot, .. } = &mut *state;
        let host_part = reservations
            .choose(layout.current(), next_slot, &in_use, owner)
            .ok_or_else(|| Error::NoFreeAddress { subnet: layout.current().to_string() })?;
        let slot = layout.slot(host_part);
        self.records.put_attachment(key, slot)?;
        state.entries.insert(key.to_owned(), Entry { slot, phase: Phase::Busy });

        // A full disk must not keep a container from restarting.
        if let Err(error) = self.store_addresses(&state) {
            tracing::warn!(%error, "container addresses may change when the node restarts");
        }
        Ok(slot)
    }

    fn store_addresses(&self, state: &State) -> Result<(), Error> {
        if !self.records.reservations().is_ok_and(|stored| stored == state.reservations) {
            self.records.put_reservations(&state.reservations)?;
        }
        self.records.put_next_slot(state.next_slot)
    }

    pub(super) fn connect(&self, slot: u32, namespace: &Namespace) -> Result<Attachment, Error> {
        {
            let _firewall = self.firewall();
            if self.host.admit(slot).is_err() {
                // Someone flushed our table (`nft flush ruleset`): put it back as a whole.
                self.host.put_tables(self.slots())?;
            }
        }
        self.host.connect(slot, namespace)?;
        Ok(self.host.attachment(slot))
    }

    fn mark(&self, key: &str, phase: Phase) {
        if let Some(entry) = self.state().entries.get_mut(key) {
            entry.phase = phase;
        }
    }

    pub(super) fn detach(&self, key: &str) -> Result<(), Error> {
        let slot = {
            let mut state = self.state();
            match state.entries.get_mut(key) {
                None => return Ok(()),
                Some(entry) if entry.phase == Phase::Busy => return Err(Error::Busy { key: key.to_owned() }),
                Some(entry) => {
                    entry.phase = Phase::Busy;
                    entry.slot
                }
            }
        };

        self.release(key, slot)
    }

    fn release(&self, key: &str, slot: u32) -> Result<(), Error> {
        self.take_away(key, slot).inspect_err(|_| self.mark(key, Phase::Failed))
    }

    /// Undoes `connect` and `reserve`, in the opposite order.
    fn take_away(&self, key: &str, slot: u32) -> Result<(), Error> {
        self.host.disconnect(slot)?;
        {
            let _firewall = self.firewall();
            self.host.dismiss(slot)?;
        }
        self.records.remove_attachment(key)?;
        self.state().entries.remove(key);
        Ok(())
    }

    pub(super) fn sweep(&self, keep: &BTreeSet<String>) -> Result<(), Error> {
        let attached: Vec<String> = self.state().entries.keys().cloned().collect();
        for key in attached.iter().filter(|key| !keep.contains(*key)) {
            match self.detach(key) {
                // Another call is working on this key, so it is not a leftover.
                Err(Error::Busy { .. }) => {}
                other => other?,
            }
        }

        self.host.repair_surroundings();
        let _firewall = self.firewall();
        self.host.put_tables(self.slots())
    }

    pub(super) fn set_inside(&self, inside: Option<Inside>) -> Result<(), Error> {
        let firewall = self.firewall();
        if !self.host.set_inside(inside) || *firewall == Firewall::TakenAway {
            return Ok(());
        }
        self.host.put_tables(self.slots())
    }

    pub(super) fn write_set(&self, write: impl FnOnce(&Host) -> Result<(), Error>) -> Result<(), Error> {
        let firewall = self.firewall();
        if *firewall == Firewall::TakenAway {
            return Ok(());
        }
        if write(&self.host).is_err() {
            // Someone flushed our table: put it back as a whole.
            self.host.put_tables(self.slots())?;
        }
        self.host.update_isolation()
    }

    pub(super) fn set_paths(&self, paths: &Paths, namespaces: &Namespaces) -> Result<(), Error> {
        let mut bypass = self.bypass();
        let Some(bypass) = bypass.as_mut() else { return Ok(()) };
        let routed = bypass
            .on_link
            .apply(&self.host.layout(), namespaces)
            .map_err(kernel("update the containers' routes"));
        let direct =
            bypass.direct.apply(&self.host, paths, namespaces).map_err(kernel("update the direct paths"));
        let relayed = if bypass.direct.is_unavailable() { self.relay_local_addresses() } else { Ok(()) };
        let udp = bypass
            .public_udp
            .apply(&self.host, &paths.public_udp, &paths.guarded_udp)
            .map_err(kernel("publish UDP ports"));
        let guarded = match paths.ipv6_nodes.as_ref().filter(|nodes| !self.host.has_ipv6_members(nodes)) {
            Some(nodes) => self.write_set(|host| host.set_ipv6_members(nodes)),
            None => Ok(()),
        };
        let wanted = if guarded.is_ok() && paths.ipv6_nodes.is_some() {
            namespaces.clone()
        } else {
            Namespaces::new()
        };
        let ipv6 =
            bypass.ipv6.apply(&self.host, &self.records, wanted).map_err(kernel("give containers IPv6"));
        direct.and(relayed).and(routed).and(udp).and(guarded).and(ipv6)
    }

    fn relay_local_addresses(&self) -> Result<(), Error> {
        let _firewall = self.firewall();
        if self.host.relay_local_addresses()? { self.host.put_tables(self.slots()) } else { Ok(()) }
    }

    fn repair_paths(&self) -> Result<Vec<Warning>, Error> {
        let mut bypass = self.bypass();
        let Some(bypass) = bypass.as_mut() else { return Ok(Vec::new()) };
        bypass.direct.repair().map_err(kernel("restore the direct paths"))?;
        let warnings =
            bypass.public_udp.repair(&self.host).map_err(kernel("restore the public UDP ports"))?;
        self.host.add_routes()?;
        bypass.ipv6.repair(&self.host, &self.records).map_err(kernel("give containers IPv6"))?;
        Ok(warnings)
    }

    pub(super) fn bypass(&self) -> MutexGuard<'_, Option<Bypass>> {
        self.bypass.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn repair(&self) -> Result<Vec<Warning>, Error> {
        let firewall = self.firewall();
        if *firewall == Firewall::TakenAway {
            return Ok(Vec::new());
        }
        self.host.repair_tables(self.slots())?;
        self.host.repair_forwarding(&self.records)?;
        self.host.update_isolation()?;
        // Also inserts this node's rules into other programs' chains.
        let warnings = self.host.diagnose();

        // Containers must not wait for firewalld to start.
        drop(firewall);
        let repaired = self.repair_paths();
        let warnings = self.pass_firewalld(warnings?)?;
        Ok([warnings, repaired?].concat())
    }

    /// Lets containers through firewalld. If that fails, adds it to `warnings`.
    pub(super) fn pass_firewalld(&self, mut warnings: Vec<Warning>) -> Result<Vec<Warning>, Error> {
        warnings.extend(firewalld::admit(&self.host.bridge).map_err(kernel("look at firewalld's rules"))?);
        Ok(warnings)
    }

    pub(super) fn problems(&self) -> MutexGuard<'_, Vec<String>> {
        self.problems.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn close(&self) -> Result<(), Error> {
        *self.bypass() = None;
        *self.firewall() = Firewall::TakenAway;
        self.host.close(&self.records)?;
        self.state().entries.clear();
        self.records.clear()
    }

    pub(super) fn slots(&self) -> Vec<u32> {
        self.state().entries.values().map(|entry| entry.slot).collect()
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        // Each state change is a single assignment, so a panic cannot leave it inconsistent.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn firewall(&self) -> MutexGuard<'_, Firewall> {
        self.firewall.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
