//! Carries connections to any port of a process: those to an app's address in its project, and those to a TCP
//! service with a `target_port`.
//!
//! Ready instances are preferred, in the balancer's order. Without one, a member of a project gets an instance that
//! is not ready, as under Compose, where services may need each other to become ready.

use super::client_address::Source;
use super::stats::count;
use super::stream::{self, UpstreamConnection};
use super::table::{Inside, Service};
use super::upstream::backend::Way;
use super::worker::Worker;
use super::{direct, hop};
use nodectl_model::ids::{InstanceId, ProcessName};
use nodectl_model::routes::instances::NamedSlots;
use nodectl_model::routes::project::SERVICE_INDEX;
use std::rc::Rc;

/// The destination of a connection, according to one routing table.
pub(super) struct Target {
    /// `None` if the process has no port, and so no backends.
    pub service: Option<Rc<Service>>,
    /// The port in the container, unless it is the service's own.
    other_port: Option<u16>,
    /// The instances to try while none is ready, with their process and the port in the container.
    unready: Option<(NamedSlots, ProcessName, u16)>,
}

impl Target {
    /// The target behind a port of the app's own address, or of the one with `index`.
    pub fn find(app: &Inside, index: Option<u16>, port: u16) -> Option<Self> {
        if index == Some(SERVICE_INDEX) && app.project.is_some() {
            return Self::in_project(app, port);
        }

        let on_port = app.tcp(port)?;
        let service = Some(Rc::clone(index.map_or(Some(on_port), |index| app.service_at(index))?));
        Some(Self { service, other_port: app.target_ports.get(&port).copied(), unready: None })
    }

    /// A port of the app's address in its project.
    fn in_project(app: &Inside, port: u16) -> Option<Self> {
        let (project, service) = app.project.as_ref()?;
        Some(Self {
            service: service.clone(),
            other_port: (project.port != Some(port)).then_some(port),
            unready: Some((app.slots.clone(), project.process.clone(), port)),
        })
    }

    /// Tries the instances until one accepts the connection.
    pub async fn connect(
        &self,
        worker: &Rc<Worker>,
        pinned: Option<InstanceId>,
        source: Source,
    ) -> Option<UpstreamConnection> {
        match (self.ready_service(), self.other_port) {
            (Some(service), None) => stream::connect_backend(worker, service, pinned, source).await,
            (Some(service), Some(port)) => connect_other_port(worker, service, port, source).await,
            (None, _) => self.connect_unready(worker, source).await,
        }
    }

    /// Whether the roles of a database, if this is one, send its clients to the instance.
    pub fn allows(&self, instance: Option<InstanceId>) -> bool {
        let chosen = self.service.as_ref().and_then(|service| service.chosen.as_ref());
        chosen.is_none_or(|ids| instance.is_some_and(|instance| ids.contains(&instance)))
    }

    /// Whether a connection that no instance accepted is worth holding. A ready instance need not listen on any port
    /// but its own, so a refusal there is final.
    pub fn may_come(&self) -> bool {
        match (&self.service, &self.unready) {
            (Some(_), _) if self.other_port.is_some() && self.ready_service().is_some() => false,
            (Some(service), _) => service.may_come(),
            (None, Some((slots, process, _))) => slots
                .values()
                .any(|slot| slot.process == *process && slot.is_wanted && slot.instance.is_none()),
            (None, None) => false,
        }
    }

    fn ready_service(&self) -> Option<&Service> {
        self.service.as_deref().filter(|service| service.backends.iter().next().is_some())
    }

    async fn connect_unready(&self, worker: &Rc<Worker>, source: Source) -> Option<UpstreamConnection> {
        let (slots, process, port) = self.unready.as_ref()?;
        let wanted = slots.values().filter(|slot| slot.process == *process && slot.is_wanted);
        let mut instances: Vec<_> = wanted.filter_map(|slot| slot.instance).collect();
        let first = worker.random().checked_rem(instances.len() as u64)?;
        instances.rotate_left(first as usize);

        let own_node = worker.table()?.node;
        for (instance, node) in instances.into_iter().take(stream::MAX_TRIED) {
            let connection = if own_node == Some(node) {
                direct::connect(worker, instance, *port, None)
                    .await
                    .map(|app| UpstreamConnection::Here(app, None))
            } else {
                let opened = hop::open_direct(worker, &worker.hops.peer(node), instance, *port, source).await;
                opened.map(|opened| UpstreamConnection::There(opened, None))
            };
            if connection.is_some() {
                return connection;
            }
        }

        None
    }
}

/// A refusal says nothing about the backend's own port, so it does not count against its health.
async fn connect_other_port(
    worker: &Rc<Worker>,
    service: &Service,
    port: u16,
    source: Source,
) -> Option<UpstreamConnection> {
    let mut tried = Vec::new();
    let drawn = service.backends.draw(None);
    for _ in 0..stream::MAX_TRIED {
        let backend = service.backends.pick(drawn, &tried, || worker.random())?;
        let (instance, lease) = (backend.key.0, Some(backend.lease_stream()));
        count(&backend.requests, 1);

        let connection = match &backend.way {
            Way::Here(_) => direct::connect(worker, instance, port, source)
                .await
                .map(|app| UpstreamConnection::Here(app, lease)),
            Way::There(peer) => {
                let opened = hop::open_direct(worker, peer, instance, port, source).await;
                opened.map(|opened| UpstreamConnection::There(opened, lease))
            }
        };
        if connection.is_some() {
            return connection;
        }
        tried.push(backend.key);
    }

    None
}
