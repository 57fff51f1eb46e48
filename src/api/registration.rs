//! Registers the gRPC services of servers and workers. [`Api`] serves every service in `proto/` that is not named here.

use crate::on_first_use::OnFirstUse;
use crate::{Api, Host, MESSAGE_BYTES_MAX, Machine, PROJECTION_BYTES_MAX, PUBLIC_SERVICES, peer};
use nodectl_proto::{DESCRIPTORS, STATUS_BYTES_MAX, v1};
use std::sync::Arc;
use tonic::service::{Routes, RoutesBuilder};

/// The services of a server. `local_host` is limited to this node.
pub(crate) fn server_services(api: &Api, local_host: Arc<dyn Host>) -> Routes {
    let machine = Machine { host: local_host, tasks: api.node_tasks.clone() };
    let mut routes = node_services(machine, Some(api));

    macro_rules! register {
        // Added by `node_services`.
        (BackupJobs, $server:ty) => {};
        (DatabaseMembers, $server:ty) => {};
        (Machine, $server:ty) => {};
        (NodeAddresses, $server:ty) => {};
        (NodeDisks, $server:ty) => {};
        (NodeDrills, $server:ty) => {};
        (NodeLogs, $server:ty) => {};
        // Added by `public::git`.
        (GitDeploys, $server:ty) => {};
        (Projects, $server:ty) => {};
        // Added by the `node` crate.
        (BackupFiles, $server:ty) => {};
        (Blobs, $server:ty) => {};
        (Chaos, $server:ty) => {};
        (NodeKeys, $server:ty) => {};
        (Raft, $server:ty) => {};
        (Reboots, $server:ty) => {};
        (Upgrades, $server:ty) => {};
        ($name:ident, $server:ty) => {
            routes.add_service(
                <$server>::new(api.clone())
                    .max_decoding_message_size(MESSAGE_BYTES_MAX)
                    .max_encoding_message_size(reply_bytes_max(stringify!($name))),
            )
        };
    }
    nodectl_proto::for_each_service!(register);

    routes
        .add_service(tonic_health::pb::health_server::HealthServer::new(api.clone()))
        .add_service(OnFirstUse::new(|| reflection().build_v1().expect("the build checked the descriptors")))
        .add_service(OnFirstUse::new(|| {
            reflection().build_v1alpha().expect("the build checked the descriptors")
        }));
    routes.routes()
}

/// The services that every node offers to the others. `api` is `None` on a worker.
pub(crate) fn node_services(machine: Machine, api: Option<&Api>) -> RoutesBuilder {
    let host = api.map_or(&machine.host, |api| &api.host);
    let mut routes = Routes::builder();
    routes
        .add_service(peer::addresses::NodeAddresses::server(host.clone()))
        .add_service(peer::disks::NodeDisks::server(host.clone(), api.cloned()))
        .add_service(peer::logs::NodeLogs::server(host.log_archive(), api.cloned()))
        .add_service(peer::backup_jobs::BackupJobs::server(machine.host.clone()))
        .add_service(peer::database_members::DatabaseMembers::server(machine.host.clone()))
        .add_service(peer::drills::NodeDrills::server(machine.host.clone()));
    routes.add_service(
        v1::machine_server::MachineServer::new(machine)
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX),
    );
    routes
}

fn reply_bytes_max(service: &str) -> usize {
    match service {
        "Apps" | "Secrets" | "Waits" => STATUS_BYTES_MAX,
        "Agents" => PROJECTION_BYTES_MAX,
        _ => MESSAGE_BYTES_MAX,
    }
}

/// Builds reflection for the public services, omitting the node-to-node ones.
fn reflection() -> tonic_reflection::server::Builder<'static> {
    let mut builder = tonic_reflection::server::Builder::configure()
        .register_encoded_file_descriptor_set(DESCRIPTORS)
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET);
    for service in PUBLIC_SERVICES {
        builder = builder.with_service_name(*service);
    }
    builder
}
