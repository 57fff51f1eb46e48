//! Generators of instances, nodes and commands.

use super::super::*;
use super::apps::{deployment_status, judgement, spec, stage, weights};
use super::{
    app_key, at, config_key, counts, data_key, digests, label, node_ids, resources, sealed, secret_id, text,
    texts, worded,
};
use nodectl_model::app::volume::layer_files::{DataPath, KeptLayer, LayerFiles};
use nodectl_model::cluster::members::{RequestedRole, Timing, Token, TokenKind};
use nodectl_model::cluster::node::{Node, NodeStatus};
use nodectl_model::cluster::{Holder, NodeHealth, Session, condition};
use nodectl_model::command::{
    Action, Change, ChangeKind, Expect, HolderChange, ImageRecord, NodeFacts, Report,
};
use nodectl_model::event::{Event, EventKind};
use nodectl_model::ids::{
    ConfigSetName, DeploymentId, InstanceId, NodeName, RaftId, ReleaseNumber, TenantName, Zone,
};
use nodectl_model::instance::{Cause, Desired, Exit, Instance, Observed, Phase};
use proptest::collection::{btree_map, vec};
use proptest::option::of;
use proptest::prelude::*;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

fn exit() -> impl Strategy<Value = Exit> {
    prop_oneof![
        any::<i32>().prop_map(Exit::Code),
        any::<i32>().prop_map(Exit::Signal),
        any::<u64>().prop_map(|limit_bytes| Exit::OutOfMemory { limit_bytes }),
        text().prop_map(Exit::StartFailed),
        Just(Exit::ShimLost),
        worded().prop_map(Exit::Unhealthy),
    ]
}

fn phase() -> impl Strategy<Value = Phase> {
    prop_oneof![
        Just(Phase::Pending),
        Just(Phase::Preparing),
        Just(Phase::Starting),
        Just(Phase::Running),
        Just(Phase::Backoff),
        Just(Phase::Stopping),
        Just(Phase::Stopped),
    ]
}

fn observed() -> impl Strategy<Value = Observed> {
    let address = any::<(IpAddr, u16)>().prop_map(|(ip, port)| SocketAddr::new(ip, port));
    (
        (any::<u32>(), any::<u32>(), phase(), any::<bool>(), of(address), of(exit())),
        (worded(), of(at()), of(at()), any::<u32>(), vec(text(), 0..3), of(any::<IpAddr>())),
        vec(kept_layer(), 0..2),
    )
        .prop_map(|((attempt, step, phase, ready, address, last_exit), rest, kept_layers)| {
            let (message, started_at, retry_at, failures, log_tail, portless_ip) = rest;
            Observed {
                attempt,
                step,
                phase,
                ready,
                address,
                portless_ip,
                last_exit,
                message,
                started_at,
                retry_at,
                failures,
                log_tail,
                kept_layers,
                sidecars: Vec::new(),
            }
        })
}

fn kept_layer() -> impl Strategy<Value = KeptLayer> {
    let path = (text(), of(text())).prop_map(|(path, directory)| DataPath { path, directory });
    (at(), vec(path, 0..3), any::<(u64, bool, u64, u64, bool)>())
        .prop_map(|(kept_at, paths, (bytes, is_used, temporary_bytes, other_bytes, was_paused))| KeptLayer {
            kept_at,
            files: LayerFiles { paths, bytes, is_used, temporary_bytes, other_bytes, was_paused },
        })
        .boxed()
}

fn desired() -> impl Strategy<Value = Desired> {
    prop_oneof![Just(Desired::Run), Just(Desired::Stop)]
}

pub(super) fn instance() -> impl Strategy<Value = Instance> {
    (
        (
            any::<u64>(),
            app_key(),
            label(ProcessName::new),
            any::<u32>(),
            any::<u64>(),
            any::<u64>(),
            node_ids(),
        ),
        (desired(), at(), any::<u64>(), worded(), any::<bool>(), observed(), any::<u64>()),
    )
        .prop_map(|((id, app, process, slot, release, generation, node), rest)| {
            let (desired, created_at, index, reason, superseded, observed, modified) = rest;
            Instance {
                id: InstanceId(id),
                app,
                process,
                slot,
                release: ReleaseNumber(release),
                generation,
                node,
                desired,
                created_at,
                cause: Cause { index, reason },
                superseded,
                checks_hangs: !superseded,
                is_check_waived: superseded,
                awaited_page: superseded
                    .then(|| nodectl_model::app::front_page::FrontPage::new("shop.test", true)),
                observed,
                modified,
            }
        })
}

fn facts() -> impl Strategy<Value = NodeFacts> {
    (
        (node_ids(), label(NodeName::new), label(Zone::new), text(), texts()),
        (resources(), text(), text(), vec(text(), 0..3), vec(text(), 0..3), any::<bool>(), of(any::<u64>())),
    )
        .prop_map(
            |(
                (id, name, zone, pool, labels),
                (capacity, platform, version, addresses, hops, witness, raft_id),
            )| NodeFacts {
                id,
                name,
                zone,
                pool,
                labels,
                capacity,
                platform,
                version,
                addresses,
                hops,
                witness,
                raft_id: raft_id.map(RaftId),
            },
        )
}

fn timing() -> impl Strategy<Value = Timing> {
    prop_oneof![Just(Timing::Lan), Just(Timing::Wan)]
}

fn wish() -> impl Strategy<Value = RequestedRole> {
    prop_oneof![Just(RequestedRole::Any), Just(RequestedRole::Server), Just(RequestedRole::Worker)]
}

fn token() -> impl Strategy<Value = Token> {
    let kind = prop_oneof![Just(TokenKind::Server), Just(TokenKind::Worker), Just(TokenKind::Operator)];
    let uses = (of(any::<u32>()), any::<u32>());
    (text(), kind, any::<[u8; 32]>(), at(), text(), of(at()), uses).prop_map(
        |(id, kind, secret_hash, created_at, created_by, expires_at, (uses_left, used))| Token {
            id,
            kind,
            secret_hash,
            created_at,
            created_by,
            expires_at,
            uses_left,
            login_lifetime: None,
            sponsor: None,
            owners: Vec::new(),
            ended_sessions: Vec::new(),
            is_personal: false,
            ends_logins: false,
            trust: None,
            more_grants: Vec::new(),
            used,
            grant: None,
        },
    )
}

fn node_status() -> impl Strategy<Value = NodeStatus> {
    prop_oneof![Just(NodeStatus::Up), Just(NodeStatus::Down)]
}

pub(super) fn node() -> impl Strategy<Value = Node> {
    (facts(), any::<bool>(), any::<bool>(), node_status(), of(at()), of(at()), at(), any::<u64>()).prop_map(
        |(facts, cordoned, draining, status, down_since, drain_deadline, joined_at, modified)| Node {
            id: facts.id,
            name: facts.name,
            zone: facts.zone,
            pool: facts.pool,
            labels: facts.labels,
            capacity: facts.capacity,
            platform: facts.platform,
            version: facts.version,
            addresses: facts.addresses,
            hops: facts.hops,
            witness: facts.witness,
            down_since,
            drain_deadline,
            drain_parallel: facts.raft_id.map(|id| id.0 as u32),
            health: NodeHealth {
                findings: cordoned
                    .then(|| (condition::Kind::DiskPressure, "is full".to_owned()))
                    .into_iter()
                    .collect(),
                holder: down_since.map(|fenced_until| Holder { session: Session(modified), fenced_until }),
                duplicate_refused_at: drain_deadline,
                absence: down_since.map(|_| match draining {
                    true => nodectl_model::cluster::node::absence::Absence::Planned,
                    false => nodectl_model::cluster::node::absence::Absence::Gone,
                }),
                handover: draining.then(|| nodectl_model::cluster::handover::Handover {
                    instances: [nodectl_model::ids::InstanceId(modified)].into(),
                    apps: [nodectl_model::ids::AppKey {
                        tenant: nodectl_model::ids::TenantName::default_tenant(),
                        app: nodectl_model::ids::AppName::new("shop").unwrap(),
                    }]
                    .into(),
                    is_final: cordoned,
                }),
                wraps_keys: draining,
                joined_as_standby: cordoned,
                outages: down_since.into_iter().collect(),
                endpoints: nodectl_model::cluster::endpoints::Endpoints {
                    networks: draining.then(|| nodectl_model::cluster::subnets::HostNetworks {
                        local: "10.209.0.0/20".parse().unwrap(),
                        is_configured: cordoned,
                        previous: ["10.209.128.0/22".parse().unwrap()].into(),
                        routed: ["10.0.0.0/24".parse().unwrap()].into(),
                        contacted: ["10.1.0.0/16".parse().unwrap()].into(),
                    }),
                    subnet: String::from(if cordoned { "10.209.132.0/22" } else { "" }).try_into().unwrap(),
                    addresses: draining.then(|| [10, 0, 0, 1].into()).into_iter().collect(),
                    ipv6_addresses: draining.then_some(std::net::Ipv6Addr::LOCALHOST).into_iter().collect(),
                    listeners: cordoned.then(|| "0.0.0.0:80".parse().unwrap()).into_iter().collect(),
                },
            },
            raft_id: facts.raft_id,
            cordoned,
            draining,
            status,
            joined_at,
            modified,
        },
    )
}

pub(super) fn image() -> impl Strategy<Value = ImageRecord> {
    (digests(), any::<u64>(), text(), at()).prop_map(|(digest, size_bytes, platform, loaded_at)| {
        ImageRecord {
            digest,
            size_bytes,
            platform,
            loaded_at,
            variants: Default::default(),
            provenance: None,
        }
    })
}

pub(super) fn event() -> impl Strategy<Value = Event> {
    (
        (any::<u64>(), any::<u32>(), at(), 0..EventKind::ALL.len()),
        (of(app_key()), of(any::<u64>()), text(), of(node_ids()), text()),
    )
        .prop_map(|((index, sub, at, kind), (app, instance, target, node, message))| Event {
            index,
            sub,
            at,
            kind: EventKind::ALL[kind],
            app,
            instance: instance.map(InstanceId),
            target,
            node,
            message,
            tenant: (sub % 2 == 0).then(|| TenantName::new("billing").unwrap()),
            fact: None,
        })
}

pub(super) fn expect() -> impl Strategy<Value = Expect> {
    prop_oneof![
        (app_key(), any::<u64>()).prop_map(|(key, version)| Expect::App(key, version)),
        any::<(u64, u64)>().prop_map(|(id, version)| Expect::Instance(InstanceId(id), version)),
        (node_ids(), any::<u64>()).prop_map(|(id, version)| Expect::Node(id, version)),
        (app_key(), any::<u64>(), any::<u64>()).prop_map(|(key, id, version)| Expect::Deployment(
            key,
            DeploymentId(id),
            version
        )),
    ]
}

pub(super) fn change() -> impl Strategy<Value = Change> {
    let place =
        (app_key(), label(ProcessName::new), any::<u32>(), any::<u64>(), any::<u64>(), node_ids(), worded())
            .prop_map(|(app, process, slot, release, generation, node, reason)| ChangeKind::Place {
                app,
                process,
                slot,
                release: ReleaseNumber(release),
                generation,
                node,
                reason,
            });

    let kind = prop_oneof![
        place,
        (any::<u64>(), worded())
            .prop_map(|(id, reason)| ChangeKind::Stop { instance: InstanceId(id), reason }),
        (any::<u64>(), text())
            .prop_map(|(id, reason)| ChangeKind::Forget { instance: InstanceId(id), reason }),
        (app_key(), any::<u64>(), deployment_status(), worded()).prop_map(|(app, id, status, message)| {
            ChangeKind::EndDeployment { app, deployment: DeploymentId(id), status, message }
        }),
        app_key().prop_map(|app| ChangeKind::ForgetApp { app }),
        app_key().prop_map(|app| ChangeKind::ShareRequests { app }),
        app_key().prop_map(|app| ChangeKind::ExtendWatch { app }),
        (app_key(), any::<u64>(), stage()).prop_map(|(app, id, stage)| ChangeKind::Advance {
            app,
            deployment: DeploymentId(id),
            stage
        }),
        (app_key(), any::<u64>(), judgement()).prop_map(|(app, id, judgement)| ChangeKind::Judged {
            app,
            deployment: DeploymentId(id),
            judgement: Box::new(judgement)
        }),
    ];

    (vec(expect(), 0..3), kind).prop_map(|(expects, kind)| Change { expects, kind })
}

pub(super) fn action() -> impl Strategy<Value = Action> {
    let report =
        (any::<u64>(), observed()).prop_map(|(id, observed)| Report { instance: InstanceId(id), observed });

    let reads = || btree_map(config_key(), any::<u64>(), 0..3);
    let deploy = (app_key(), digests(), text(), spec(), text(), any::<bool>(), any::<bool>(), reads())
        .prop_map(|(app, image, image_name, spec, hash, force, reset_scale, reads)| Action::Deploy {
            app,
            image,
            image_name,
            spec: Arc::new(spec),
            hash,
            force,
            reset_scale,
            reads,
        });

    let ids = || vec(node_ids(), 0..3).prop_map(|ids| ids.into_iter().collect());
    let holder_change =
        (digests(), ids(), ids()).prop_map(|(image, add, remove)| HolderChange { image, add, remove });

    prop_oneof![
        (any::<u128>(), timing()).prop_map(|(cluster_id, timing)| Action::InitCluster { cluster_id, timing }),
        token().prop_map(Action::CreateToken),
        text().prop_map(|id| Action::RevokeToken { id }),
        (text(), any::<[u8; 32]>(), wish(), facts(), any::<bool>()).prop_map(
            |(token, secret_hash, wish, facts, may_rename)| Action::Join {
                token,
                secret_hash,
                wish,
                facts,
                may_rename
            }
        ),
        (text(), any::<[u8; 32]>(), any::<u128>(), text()).prop_map(
            |(token, secret_hash, operator, name)| { Action::Login { token, secret_hash, operator, name } }
        ),
        node_ids().prop_map(|node| Action::NewIncarnation { node }),
        any::<[u8; 32]>().prop_map(|key| Action::SetRecoveryKey { key }),
        of(node_ids()).prop_map(|survivor| Action::Reincarnate { survivor }),
        (node_ids(), any::<bool>()).prop_map(|(node, leaving)| Action::RemoveNode { node, leaving }),
        facts().prop_map(Action::RegisterNode),
        (data_key(), any::<u64>()).prop_map(|(key, replaces)| Action::AddDataKey { key, replaces }),
        (secret_id(), any::<u64>(), sealed()).prop_map(|(id, version, sealed)| Action::SetSecret {
            id,
            version,
            sealed
        }),
        secret_id().prop_map(|id| Action::RemoveSecret { id }),
        vec((secret_id(), any::<u64>(), sealed()), 0..3).prop_map(|items| Action::Reseal { items }),
        (config_key(), btree_map(text(), of(text()), 0..3))
            .prop_map(|(key, values)| Action::SetConfig { key, values }),
        (label(TenantName::new), label(ConfigSetName::new))
            .prop_map(|(tenant, set)| Action::RemoveConfigSet { tenant, set }),
        (app_key(), any::<u64>(), any::<bool>()).prop_map(|(app, release, force)| Action::Rollback {
            app,
            release: ReleaseNumber(release),
            force
        }),
        (node_ids(), of(any::<bool>()), of(any::<bool>()), of(at()), of(any::<u32>())).prop_map(
            |(node, cordoned, draining, drain_deadline, drain_parallel)| Action::SetNodeMode {
                node,
                cordoned,
                draining,
                drain_deadline,
                drain_parallel
            }
        ),
        (node_ids(), node_status()).prop_map(|(node, status)| Action::SetNodeStatus { node, status }),
        (node_ids(), texts(), vec(text(), 0..3)).prop_map(|(node, set, remove)| Action::LabelNode {
            node,
            set,
            remove
        }),
        deploy,
        (app_key(), counts()).prop_map(|(app, counts)| Action::Scale { app, counts }),
        (app_key(), of(label(ProcessName::new)), of(any::<u32>()))
            .prop_map(|(app, process, slot)| Action::Restart { app, process, slot }),
        (app_key(), any::<bool>()).prop_map(|(app, suspended)| Action::SetSuspended {
            app,
            operation: "ab".into(),
            suspended
        }),
        (app_key(), any::<bool>()).prop_map(|(app, stopped)| Action::SetStopped { app, stopped }),
        (app_key(), any::<bool>()).prop_map(|(app, volumes)| Action::RemoveApp { app, volumes }),
        (app_key(), text(), of(any::<u32>())).prop_map(|(app, name, slot)| Action::RemoveVolume {
            app,
            name,
            slot
        }),
        app_key().prop_map(|app| Action::CancelDeployment { app }),
        app_key().prop_map(|app| Action::Promote { app }),
        (app_key(), any::<bool>()).prop_map(|(app, paused)| Action::SetPaused { app, paused }),
        (app_key(), weights()).prop_map(|(app, weights)| Action::SetTraffic { app, weights }),
        (label(TenantName::new), text(), image()).prop_map(|(tenant, name, image)| Action::SetImage {
            tenant,
            name,
            image
        }),
        (label(TenantName::new), text()).prop_map(|(tenant, name)| Action::RemoveImage { tenant, name }),
        vec(holder_change, 0..3).prop_map(|changes| Action::SetHolders { changes }),
        (any::<u64>(), vec(change(), 0..4)).prop_map(|(term, changes)| Action::Apply { term, changes }),
        (node_ids(), vec(report, 0..3)).prop_map(|(node, reports)| Action::Observe { node, reports }),
    ]
}
