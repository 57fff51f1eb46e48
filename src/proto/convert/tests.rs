//! Every value of the model survives the way over the wire; wrong messages are refused with
//! the field's name.

use super::*;
use nodectl_model::app::canary::{Canary, Condition, Judgement, Split, Weights};
use nodectl_model::app::config::{Changed, Config, ConfigChange, ConfigKey, ConfigRecord, Origin, Owner};
use nodectl_model::app::placement::{
    Affinity, Attribute, Constraint, Extent, Packing, Pattern, Placement, Pools, Preference, Test,
};
use nodectl_model::app::secret::{Ciphertext, DataKey, Sealed, SecretFile, SecretId, SecretRef};
use nodectl_model::app::volume::{Mount, Source, VolumeKey, VolumeRecord};
use nodectl_model::app::{
    App, AppSpec, Check, ContainerOptions, DeployPolicy, Deployment, DeploymentStatus, Health, ProbeTarget,
    ProcessSpec, Release, RouteSpec, Share, Stage, StopPolicy, Strategy as Rollout, TcpSpec, UserNamespace,
};
use nodectl_model::cluster::members::{RequestedRole, Timing, Token, TokenKind};
use nodectl_model::cluster::node::{Node, NodeStatus};
use nodectl_model::cluster::{Holder, NodeHealth, Session, condition};
use nodectl_model::command::{
    Action, Change, ChangeKind, Command, Expect, HolderChange, ImageRecord, NodeFacts, Outcome, Rejection,
    Reply, Report,
};
use nodectl_model::event::{Event, EventKind};
use nodectl_model::idempotency::Call;
use nodectl_model::ids::{
    AppName, ConfigSetName, DeploymentId, InstanceId, NodeId, NodeName, RaftId, ReleaseNumber, SecretName,
    TenantName, Zone,
};
use nodectl_model::instance::{Cause, Desired, Exit, Instance, Observed, Phase};
use nodectl_model::routes::counted::Counted;
use proptest::collection::{btree_map, vec};
use proptest::option::of;
use proptest::prelude::*;
use prost::Message;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

const LABEL: &str = "[a-z]([a-z0-9-]{0,8}[a-z0-9])?";

fn label<T: std::fmt::Debug>(make: fn(&str) -> Result<T, NameError>) -> impl Strategy<Value = T> {
    LABEL.prop_map(move |text| make(&text).expect("the pattern of a label"))
}

fn text() -> impl Strategy<Value = String> {
    prop_oneof!["[ -~]{0,12}", "\\PC{0,6}"]
}

fn texts() -> impl Strategy<Value = BTreeMap<String, String>> {
    btree_map(text(), text(), 0..3)
}

fn app_key() -> impl Strategy<Value = AppKey> {
    (label(TenantName::new), label(AppName::new)).prop_map(|(tenant, app)| AppKey { tenant, app })
}

fn config_key() -> impl Strategy<Value = ConfigKey> {
    let owner =
        prop_oneof![label(AppName::new).prop_map(Owner::App), label(ConfigSetName::new).prop_map(Owner::Set)];
    (label(TenantName::new), owner).prop_map(|(tenant, owner)| ConfigKey { tenant, owner })
}

fn secret_ref() -> impl Strategy<Value = SecretRef> {
    (label(SecretName::new), any::<u64>()).prop_map(|(name, version)| SecretRef { name, version })
}

fn secret_file() -> impl Strategy<Value = SecretFile> {
    (text(), secret_ref(), of(any::<u32>()), of(text())).prop_map(|(file, secret, mode, user)| SecretFile {
        file,
        secret,
        mode,
        user,
    })
}

fn secret_refs() -> impl Strategy<Value = BTreeMap<String, SecretRef>> {
    btree_map(text(), secret_ref(), 0..3)
}

fn secret_id() -> impl Strategy<Value = SecretId> {
    (label(TenantName::new), label(SecretName::new)).prop_map(|(tenant, name)| SecretId { tenant, name })
}

fn ciphertext() -> impl Strategy<Value = Ciphertext> {
    (any::<[u8; 24]>(), vec(any::<u8>(), 0..20))
        .prop_map(|(nonce, bytes)| Ciphertext { nonce, bytes: bytes.into() })
}

fn sealed() -> impl Strategy<Value = Sealed> {
    (any::<u64>(), ciphertext()).prop_map(|(data_key, text)| Sealed { data_key, text })
}

fn data_key() -> impl Strategy<Value = DataKey> {
    (any::<u64>(), ciphertext(), at()).prop_map(|(id, wrapped, made_at)| DataKey { id, wrapped, made_at })
}

fn config() -> impl Strategy<Value = Option<Config>> {
    let origin = prop_oneof![
        label(ConfigSetName::new).prop_map(Origin::Set),
        Just(Origin::Manifest),
        Just(Origin::App)
    ];

    let secrets = btree_map(text(), label(SecretName::new), 0..3);
    let config = (vec(label(ConfigSetName::new), 0..3), texts(), secrets, btree_map(text(), origin, 0..3));
    of(config.prop_map(|(sets, manifest, manifest_secrets, origins)| Config {
        sets,
        manifest,
        manifest_secrets,
        origins,
    }))
}

fn config_record() -> impl Strategy<Value = ConfigRecord> {
    let changed = (of(text()), of(text())).prop_map(|(before, after)| Changed { before, after });
    let change = (any::<u64>(), at(), text(), btree_map(text(), changed, 0..3))
        .prop_map(|(number, at, by, changes)| ConfigChange { number, at, by, changes });
    (config_key(), texts(), vec(change, 0..3), any::<u64>(), any::<u64>()).prop_map(
        |(key, values, history, number, modified)| ConfigRecord {
            key,
            values,
            history: history.into(),
            number,
            modified,
        },
    )
}

fn digests() -> impl Strategy<Value = Digest> {
    any::<[u64; 4]>().prop_map(|[a, b, c, d]| {
        Digest::new(&format!("sha256:{a:016x}{b:016x}{c:016x}{d:016x}")).expect("64 digits")
    })
}

fn call() -> impl Strategy<Value = Option<Call>> {
    let call = any::<[u64; 3]>().prop_map(|[caller, number, settled]| Call { caller, number, settled });
    of(call)
}

fn outcome() -> impl Strategy<Value = Outcome> {
    let reply = prop_oneof![
        Just(Reply::Done),
        Just(Reply::Unchanged),
        Just(Reply::Forgotten),
        any::<(u64, u64, bool)>().prop_map(|(release, deployment, reused)| Reply::Deployed {
            release: ReleaseNumber(release),
            deployment: DeploymentId(deployment),
            reused,
        }),
        (any::<u128>(), of(any::<u64>()))
            .prop_map(|(node, raft_id)| Reply::Joined { node: NodeId(node), raft_id: raft_id.map(RaftId) }),
    ];

    let rejection = prop_oneof![
        text().prop_map(Rejection::Invalid),
        text().prop_map(Rejection::NotFound),
        text().prop_map(Rejection::Conflict),
    ];
    let refused = (any::<u32>(), rejection).prop_map(|(refused, rejection)| Outcome {
        result: Some(rejection),
        refused,
        ..Outcome::default()
    });

    let done =
        (any::<u32>(), reply).prop_map(|(refused, reply)| Outcome { reply, refused, ..Outcome::default() });
    prop_oneof![refused, done]
}

fn at() -> impl Strategy<Value = Timestamp> {
    any::<u64>().prop_map(Timestamp::from_unix_ms)
}

fn duration() -> impl Strategy<Value = Duration> {
    any::<u64>().prop_map(Duration::from_millis)
}

fn resources() -> impl Strategy<Value = Resources> {
    any::<(u64, u64, u64)>().prop_map(|(cpu_milli, memory_bytes, disk_bytes)| Resources {
        cpu_milli,
        memory_bytes,
        disk_bytes,
    })
}

fn node_ids() -> impl Strategy<Value = NodeId> {
    any::<u128>().prop_map(NodeId)
}

fn counts() -> impl Strategy<Value = BTreeMap<ProcessName, u32>> {
    btree_map(label(ProcessName::new), any::<u32>(), 0..3)
}

fn health() -> impl Strategy<Value = Health> {
    let check = prop_oneof![
        Just(Check::Tcp),
        text().prop_map(|path| Check::Http { path }),
        vec(text(), 0..3).prop_map(|command| Check::Command { command }),
    ];

    let target = (of(any::<u16>()), of(text()), texts())
        .prop_map(|(port, host, headers)| ProbeTarget { port, host, headers })
        .boxed();
    (check, target, duration(), duration(), any::<(u32, u32)>(), duration()).prop_map(
        |(check, target, interval, timeout, (unhealthy, healthy), grace)| Health {
            check,
            target,
            interval,
            timeout,
            unhealthy,
            healthy,
            grace,
        },
    )
}

fn attribute() -> impl Strategy<Value = Attribute> {
    "[a-z]{1,6}|node|zone|pool|arch|os".prop_filter_map("a name", |name| Attribute::parse(&name).ok())
}

fn constraint() -> impl Strategy<Value = Constraint> {
    let pattern = || "[a-z.*]{1,5}".prop_filter_map("a pattern", |text| Pattern::new(&text).ok());
    let test = prop_oneof![
        text().prop_map(Test::Equals),
        text().prop_map(Test::Not),
        vec(text(), 0..3).prop_map(Test::In),
        pattern().prop_map(Test::Like),
        pattern().prop_map(Test::Unlike),
        any::<bool>().prop_map(Test::Exists),
    ];
    (attribute(), test).prop_map(|(attribute, test)| Constraint { attribute, test })
}

fn placement() -> impl Strategy<Value = Placement> {
    let pool = prop_oneof![Just(Pools::Any), "[a-z]{1,5}".prop_map(Pools::Named)];
    let prefer =
        (constraint(), any::<u32>()).prop_map(|(constraint, weight)| Preference { constraint, weight });

    let affinity = (
        label(AppName::new),
        of(label(ProcessName::new)),
        any::<bool>(),
        attribute(),
        any::<bool>(),
        any::<u32>(),
    )
        .prop_map(|(app, process, away, per, required, weight)| Affinity {
            app,
            process,
            away,
            per,
            required,
            weight,
        });

    let extent =
        prop_oneof![Just(Extent::Count), any::<u32>().prop_map(Extent::PerZone), Just(Extent::Everywhere)];
    (
        (pool, vec(constraint(), 0..3), btree_map(attribute(), any::<u32>(), 0..3), of(attribute())),
        (vec(prefer, 0..2), vec(affinity, 0..2), any::<bool>(), extent),
        (any::<bool>(), any::<bool>(), duration()),
    )
        .prop_map(
            |((pool, constraints, max_per, group_by), (prefer, affinities, pack, extent), rest)| {
                let (all_zones, exclusive, reschedule) = rest;
                Placement {
                    pool,
                    constraints,
                    max_per,
                    group_by,
                    prefer,
                    affinities,
                    packing: if pack { Packing::Binpack } else { Packing::Spread },
                    extent,
                    all_zones,
                    exclusive,
                    reschedule,
                }
            },
        )
}

fn mount() -> impl Strategy<Value = Mount> {
    let source = prop_oneof![
        (text(), of(any::<u64>())).prop_map(|(name, size_bytes)| Source::Volume { name, size_bytes }),
        text().prop_map(|path| Source::Host { path }),
        any::<u64>().prop_map(|size_bytes| Source::Tmpfs { size_bytes }),
    ];
    (text(), any::<bool>(), source).prop_map(|(path, read_only, source)| Mount { path, read_only, source })
}

fn volume() -> impl Strategy<Value = VolumeRecord> {
    (app_key(), text(), any::<u32>(), label(ProcessName::new), node_ids(), at(), any::<u64>()).prop_map(
        |(app, name, slot, process, node, created_at, modified)| VolumeRecord {
            key: VolumeKey { app, name, slot },
            process,
            node,
            created_at,
            modified,
        },
    )
}

fn container() -> impl Strategy<Value = ContainerOptions> {
    (of(vec(text(), 0..3)), of(text()), of(text()), of(any::<u64>()), any::<[bool; 2]>())
        .prop_map(|(entrypoint, user, working_dir, shm_bytes, [init, image_health])| ContainerOptions {
            entrypoint,
            user,
            working_dir,
            shm_bytes,
            init,
            image_health,
        })
        .boxed()
}

fn process() -> impl Strategy<Value = ProcessSpec> {
    (
        (of(vec(text(), 0..3)), any::<u32>(), any::<u64>(), of(any::<u64>()), any::<u64>(), any::<u64>()),
        (
            of(any::<u16>()),
            (health(), of(health())),
            of(any::<i32>()),
            duration(),
            texts(),
            any::<[bool; 2]>(),
        ),
        (
            placement(),
            vec(mount(), 0..3),
            secret_refs(),
            vec(secret_file(), 0..3),
            any::<bool>(),
            container(),
        ),
    )
        .prop_map(
            |((command, count, cpu_milli, cpu_max_milli, memory_bytes, pids_max), rest, places)| {
                let (placement, mounts, secrets, secret_files, once, container) = places;
                let (port, (health, liveness), signal, grace, env, [host, read_only_root]) = rest;
                ProcessSpec {
                    command,
                    count,
                    cpu_milli,
                    cpu_max_milli,
                    memory_bytes,
                    pids_max,
                    port,
                    health,
                    liveness,
                    stop: StopPolicy { signal, grace },
                    env,
                    user_namespace: if host { UserNamespace::Host } else { UserNamespace::Private },
                    read_only_root,
                    placement,
                    mounts,
                    secrets,
                    secret_files,
                    once,
                    container,
                    uptests: None,
                    autoscale: None,
                }
            },
        )
}

fn share() -> impl Strategy<Value = Share> {
    prop_oneof![any::<u32>().prop_map(Share::Count), any::<u32>().prop_map(Share::Percent)]
}

fn canary() -> impl Strategy<Value = Canary> {
    let condition = prop_oneof![
        any::<u32>().prop_map(|below_ppm| Condition::Errors { below_ppm }),
        (any::<u32>(), duration()).prop_map(|(percentile, below)| Condition::Latency { percentile, below }),
    ];
    (any::<u32>(), vec(condition, 0..3), duration(), any::<u64>(), any::<bool>()).prop_map(
        |(weight, judge, window, min_requests, sticky)| Canary {
            weight,
            judge,
            window,
            min_requests,
            sticky,
        },
    )
}

fn judgement() -> impl Strategy<Value = Judgement> {
    let counted = || {
        (any::<u64>(), any::<u64>(), proptest::array::uniform15(any::<u64>())).prop_map(
            |(requests, errors, latency)| Counted { requests, errors, latency, ..Counted::default() },
        )
    };
    (any::<bool>(), text(), counted(), counted()).prop_map(|(passed, reason, old, new)| Judgement {
        passed,
        reason,
        old,
        new,
    })
}

fn spec() -> impl Strategy<Value = AppSpec> {
    let route = (of(text()), text(), label(ProcessName::new)).prop_map(|(host, path, process)| RouteSpec {
        host,
        path,
        process,
        options: Default::default(),
    });

    let strategy = proptest::sample::select(vec![
        Rollout::Rolling,
        Rollout::Recreate,
        Rollout::BlueGreen,
        Rollout::Canary,
    ]);

    let flags = (any::<bool>(), any::<bool>(), of(canary()));
    let deploy = (strategy, share(), share(), duration(), flags).prop_map(
        |(strategy, max_surge, max_unavailable, deadline, (auto_revert, auto_promote, canary))| {
            DeployPolicy { strategy, max_surge, max_unavailable, deadline, auto_revert, auto_promote, canary }
        },
    );
    let tcp = (label(ProcessName::new), of(any::<u16>())).prop_map(|(process, port)| TcpSpec {
        process,
        port,
        public_port: port.map(u16::swap_bytes),
    });

    (
        btree_map(label(ProcessName::new), process(), 0..3),
        vec(route, 0..3),
        texts(),
        secret_refs(),
        config(),
        deploy,
        vec(tcp, 0..3),
    )
        .prop_map(|(processes, routes, env, secrets, config, deploy, tcp)| AppSpec {
            processes,
            routes,
            env,
            secrets,
            config,
            deploy,
            tcp,
            jobs: Vec::new(),
            alerts: None,
            network: Default::default(),
        })
}

fn weights() -> impl Strategy<Value = Weights> {
    btree_map(any::<u64>().prop_map(ReleaseNumber), any::<u32>(), 0..3)
}

fn split() -> impl Strategy<Value = Split> {
    (weights(), weights(), of(at())).prop_map(|(wanted, live, since)| Split { wanted, live, since })
}

fn app() -> impl Strategy<Value = App> {
    (
        (app_key(), at(), any::<u64>(), of(any::<u64>()), of(any::<u64>()), any::<u64>()),
        (of(any::<u64>()), any::<bool>(), any::<bool>(), counts(), any::<u64>(), any::<bool>()),
        (any::<u16>(), btree_map(label(ProcessName::new), any::<u16>(), 0..3), of(split())),
    )
        .prop_map(
            |(
                (key, created_at, modified, target, serving, next_release),
                rest,
                (number, tcp_ports, split),
            )| {
                let (deployment, stopped, removing, scale, generation, discard) = rest;
                App {
                    key,
                    created_at,
                    modified,
                    target: target.map(ReleaseNumber),
                    serving: serving.map(ReleaseNumber),
                    next_release,
                    deployment: deployment.map(DeploymentId),
                    stopped,
                    removing,
                    scale,
                    autoscaled: Default::default(),
                    generation,
                    discard,
                    number,
                    tcp_ports,
                    split,
                }
            },
        )
}

fn release() -> impl Strategy<Value = Release> {
    (app_key(), any::<u64>(), text(), digests(), text(), spec(), at(), text()).prop_map(
        |(app, number, hash, image, image_name, spec, created_at, created_by)| Release {
            app,
            number: ReleaseNumber(number),
            hash,
            image,
            image_name,
            spec: Arc::new(spec),
            created_at,
            created_by,
        },
    )
}

fn deployment_status() -> impl Strategy<Value = DeploymentStatus> {
    prop_oneof![
        Just(DeploymentStatus::Running),
        Just(DeploymentStatus::Done),
        Just(DeploymentStatus::Failed),
        Just(DeploymentStatus::Reverted),
        Just(DeploymentStatus::Cancelled),
    ]
}

fn stage() -> impl Strategy<Value = Stage> {
    proptest::sample::select(vec![Stage::Preparing, Stage::Trial, Stage::Rollout])
}

fn deployment() -> impl Strategy<Value = Deployment> {
    (
        (any::<u64>(), app_key(), any::<u64>(), of(any::<u64>()), deployment_status()),
        (at(), at(), of(at()), text(), text(), any::<u64>()),
        (stage(), at(), of(at()), of(judgement()), of(any::<u64>()), any::<bool>(), weights()),
    )
        .prop_map(|((id, app, release, previous, status), rest, staged)| {
            let (stage, stage_since, paused_at, judgement, command, promoted, shared) = staged;
            let (started_at, deadline_at, finished_at, message, by, modified) = rest;
            Deployment {
                id: DeploymentId(id),
                app,
                release: ReleaseNumber(release),
                previous: previous.map(ReleaseNumber),
                status,
                started_at,
                deadline_at,
                finished_at,
                message,
                by,
                modified,
                stage,
                stage_since,
                paused_at,
                judgement,
                command: command.map(InstanceId),
                promoted,
                shared,
            }
        })
}

fn exit() -> impl Strategy<Value = Exit> {
    prop_oneof![
        any::<i32>().prop_map(Exit::Code),
        any::<i32>().prop_map(Exit::Signal),
        any::<u64>().prop_map(|limit_bytes| Exit::OutOfMemory { limit_bytes }),
        text().prop_map(Exit::StartFailed),
        Just(Exit::ShimLost),
        text().prop_map(Exit::Unhealthy),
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
        (text(), of(at()), of(at()), any::<u32>(), vec(text(), 0..3)),
    )
        .prop_map(|((attempt, step, phase, ready, address, last_exit), rest)| {
            let (message, started_at, retry_at, failures, log_tail) = rest;
            Observed {
                attempt,
                step,
                phase,
                ready,
                address,
                last_exit,
                message,
                started_at,
                retry_at,
                failures,
                log_tail,
            }
        })
}

fn desired() -> impl Strategy<Value = Desired> {
    prop_oneof![Just(Desired::Run), Just(Desired::Stop)]
}

fn instance() -> impl Strategy<Value = Instance> {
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
        (desired(), at(), any::<u64>(), text(), any::<bool>(), observed(), any::<u64>()),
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
            used,
            grant: None,
        },
    )
}

fn node_status() -> impl Strategy<Value = NodeStatus> {
    prop_oneof![Just(NodeStatus::Up), Just(NodeStatus::Down)]
}

fn node() -> impl Strategy<Value = Node> {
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

fn image() -> impl Strategy<Value = ImageRecord> {
    (digests(), any::<u64>(), text(), at()).prop_map(|(digest, size_bytes, platform, loaded_at)| {
        ImageRecord { digest, size_bytes, platform, loaded_at }
    })
}

fn event() -> impl Strategy<Value = Event> {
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
        })
}

fn expect() -> impl Strategy<Value = Expect> {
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

fn change() -> impl Strategy<Value = Change> {
    let place =
        (app_key(), label(ProcessName::new), any::<u32>(), any::<u64>(), any::<u64>(), node_ids(), text())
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
        (any::<u64>(), text()).prop_map(|(id, reason)| ChangeKind::Stop { instance: InstanceId(id), reason }),
        (any::<u64>(), text())
            .prop_map(|(id, reason)| ChangeKind::Forget { instance: InstanceId(id), reason }),
        (app_key(), any::<u64>(), deployment_status(), text()).prop_map(|(app, id, status, message)| {
            ChangeKind::EndDeployment { app, deployment: DeploymentId(id), status, message }
        }),
        app_key().prop_map(|app| ChangeKind::ForgetApp { app }),
        app_key().prop_map(|app| ChangeKind::ShareRequests { app }),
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

fn action() -> impl Strategy<Value = Action> {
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

/// Over the wire as bytes, and back.
fn there_and_back<M, W>(value: &M) -> Result<M, Error>
where
    W: Message + Default + for<'a> From<&'a M>,
    M: TryFrom<W, Error = Error>,
{
    let bytes = W::from(value).encode_to_vec();
    M::try_from(W::decode(&bytes[..]).expect("what was encoded decodes"))
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn commands_round_trip(at in at(), by in text(), action in action(), call in call()) {
        let command = Command { call, ..Command::new(at, by, action) };
        prop_assert_eq!(there_and_back::<_, v1::Command>(&command), Ok(command));
    }

    #[test]
    fn outcomes_round_trip(outcome in outcome()) {
        prop_assert_eq!(there_and_back::<_, v1::Outcome>(&outcome), Ok(outcome));
    }

    #[test]
    fn records_round_trip(
        app in app(), release in release(), deployment in deployment(), instance in instance(),
        node in node(), image in image(), event in event(), volume in volume(),
        config in config_record(), key in data_key(),
    ) {
        prop_assert_eq!(there_and_back::<_, v1::DataKey>(&key), Ok(key));
        prop_assert_eq!(there_and_back::<_, v1::ConfigRecord>(&config), Ok(config));
        prop_assert_eq!(there_and_back::<_, v1::VolumeRecord>(&volume), Ok(volume));
        prop_assert_eq!(there_and_back::<_, v1::App>(&app), Ok(app));
        prop_assert_eq!(there_and_back::<_, v1::Release>(&release), Ok(release));
        prop_assert_eq!(there_and_back::<_, v1::Deployment>(&deployment), Ok(deployment));
        prop_assert_eq!(there_and_back::<_, v1::Instance>(&instance), Ok(instance));
        prop_assert_eq!(there_and_back::<_, v1::Node>(&node), Ok(node));
        prop_assert_eq!(there_and_back::<_, v1::ImageRecord>(&image), Ok(image));
        prop_assert_eq!(there_and_back::<_, v1::Event>(&event), Ok(event));
    }

    #[test]
    fn arbitrary_bytes_do_not_panic_the_conversion(bytes in vec(any::<u8>(), 0..200)) {
        if let Ok(wire) = v1::Command::decode(&bytes[..]) {
            let _ = Command::try_from(wire);
        }
        if let Ok(wire) = v1::Instance::decode(&bytes[..]) {
            let _ = Instance::try_from(wire);
        }
    }
}

#[test]
fn errors_include_the_full_field_path() {
    let process = v1::ProcessSpec {
        port: Some(70_000),
        health: Some((&Health::default()).into()),
        stop: Some((&StopPolicy::default()).into()),
        ..v1::ProcessSpec::default()
    };
    let spec = v1::AppSpec {
        processes: [("web".to_owned(), process)].into(),
        deploy: Some((&DeployPolicy::default()).into()),
        ..v1::AppSpec::default()
    };
    let deploy = v1::Deploy {
        app: Some(v1::AppKey { tenant: "default".into(), app: "shop".into() }),
        image_digest: format!("sha256:{:064x}", 1),
        spec: Some(spec),
        ..v1::Deploy::default()
    };

    let command = v1::Command { action: Some(v1::command::Action::Deploy(deploy)), ..v1::Command::default() };
    let error = Command::try_from(command).expect_err("no such port");
    assert_eq!(error.to_string(), "deploy.spec.processes[web].port: 70000 is out of range");
    assert!(!error.newer);
}

#[test]
fn data_from_a_newer_version_is_distinguished_from_invalid_data() {
    let nothing = Command::try_from(v1::Command::default()).expect_err("no action");
    assert!(nothing.newer, "{nothing}");

    let status = Deployment::try_from(v1::Deployment {
        app: Some(v1::AppKey { tenant: "default".into(), app: "shop".into() }),
        status: 99,
        ..v1::Deployment::default()
    });
    let error = status.expect_err("no such status");
    assert_eq!((error.to_string().as_str(), error.newer), ("status: has the unknown value 99", true));

    let name = AppKey::try_from(v1::AppKey { tenant: "default".into(), app: "Shop".into() });
    assert!(!name.expect_err("upper case").newer);
}

#[test]
fn job_overrides_survive_encoding() {
    let text = "app = 'shop'\n[process.web]\nmemory = '1GB'\nuser = 'app'\nvolumes = ['data:/data']\n\
                env = { A = '1', B = '2' }\n[[job]]\nname = 'j'\ncommand = 'x'\nmemory = '2GB'\n\
                env = { B = { secret = 'key' } }";
    let spec = nodectl_model::manifest::parse("f", text).unwrap().spec;
    let decoded = v1::AppSpec::from(&spec).try_into();
    assert_eq!(decoded, Ok(spec));
}
