//! Generators of apps, releases and deployments.

use super::super::*;
use super::{
    app_key, at, config, counts, digests, duration, label, node_ids, secret_file, secret_refs, text, texts,
};
use nodectl_model::app::canary::{Canary, Condition, Judgement, Split, Weights};
use nodectl_model::app::placement::{
    Affinity, Attribute, Constraint, Extent, Packing, Pattern, Placement, Pools, Preference, Test,
};
use nodectl_model::app::volume::{Mount, Source, VolumeKey, VolumeRecord};
use nodectl_model::app::{
    App, AppSpec, Check, ContainerOptions, DeployPolicy, Deployment, DeploymentStatus, Health, ProbeTarget,
    ProcessSpec, Release, RouteSpec, Share, Stage, StopPolicy, Strategy as Rollout, TcpSpec, UserNamespace,
};
use nodectl_model::ids::{AppName, DeploymentId, InstanceId, ReleaseNumber};
use nodectl_model::routes::counted::Counted;
use proptest::collection::{btree_map, vec};
use proptest::option::of;
use proptest::prelude::*;
use std::sync::Arc;

pub(super) fn health() -> impl Strategy<Value = Health> {
    let check = prop_oneof![
        Just(Check::Tcp),
        text().prop_map(|path| Check::Http { path }),
        text().prop_map(|service| Check::Grpc { service }),
        vec(text(), 0..3).prop_map(|command| Check::Command { command }),
    ];

    let target = (of(any::<u16>()), of(text()), texts())
        .prop_map(|(port, host, headers)| ProbeTarget { port, host, headers, visitor_scheme: None })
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
            start_interval: None,
            only_connects: false,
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

pub(super) fn placement() -> impl Strategy<Value = Placement> {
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
                    pins_default_reschedule: reschedule == Placement::default().reschedule,
                    standby: exclusive.then(|| nodectl_model::app::volume::standby::StandbySpec {
                        max_loss: Some(reschedule),
                        ..Default::default()
                    }),
                }
            },
        )
}

fn mount() -> impl Strategy<Value = Mount> {
    let source = prop_oneof![
        (text(), of(any::<u64>()), any::<bool>())
            .prop_map(|(name, size_bytes, is_separate)| Source::Volume { name, size_bytes, is_separate }),
        text().prop_map(|path| Source::Host { path }),
        any::<u64>().prop_map(|size_bytes| Source::Tmpfs { size_bytes }),
    ];
    (text(), any::<bool>(), source).prop_map(|(path, read_only, source)| Mount { path, read_only, source })
}

pub(super) fn volume() -> impl Strategy<Value = VolumeRecord> {
    (app_key(), text(), any::<u32>(), label(ProcessName::new), node_ids(), at(), any::<u64>()).prop_map(
        |(app, name, slot, process, node, created_at, modified)| VolumeRecord {
            key: VolumeKey { app, name, slot },
            process,
            node,
            created_at,
            modified,
            former_apps: Vec::new(),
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
            ..ContainerOptions::default()
        })
        .boxed()
}

pub(super) fn process() -> impl Strategy<Value = ProcessSpec> {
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
                    stop: StopPolicy { signal, grace, pre_stop: None },
                    env,
                    user_namespace: if host { UserNamespace::Host } else { UserNamespace::Private },
                    read_only_root,
                    placement,
                    mounts,
                    backups: Default::default(),
                    secrets,
                    secret_files,
                    once,
                    container,
                    uptests: None,
                    autoscale: None,
                    schedule: Vec::new(),
                    priority: None,
                    sidecars: Vec::new(),
                }
            },
        )
}

fn share() -> impl Strategy<Value = Share> {
    prop_oneof![any::<u32>().prop_map(Share::Count), any::<u32>().prop_map(Share::Percent)]
}

pub(super) fn canary() -> impl Strategy<Value = Canary> {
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

pub(super) fn judgement() -> impl Strategy<Value = Judgement> {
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

pub(super) fn spec() -> impl Strategy<Value = AppSpec> {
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

    let flags = (any::<bool>(), any::<bool>(), of(canary()), of(duration()));
    let deploy = (strategy, share(), share(), duration(), flags).prop_map(
        |(strategy, max_surge, max_unavailable, deadline, (auto_revert, auto_promote, canary, watch))| {
            DeployPolicy {
                strategy,
                max_surge,
                max_unavailable,
                deadline,
                auto_revert,
                watch,
                restore_point_timeout: watch,
                rehearse: watch.is_some(),
                rehearsal_depends_on: Vec::from_iter(watch.map(|_| {
                    nodectl_model::app::network::Dependency::local(
                        nodectl_model::ids::AppName::new("search").unwrap(),
                    )
                })),
                auto_promote,
                canary,
            }
        },
    );
    let tcp = (label(ProcessName::new), of(any::<u16>())).prop_map(|(process, port)| TcpSpec {
        process,
        port,
        public_port: port.map(u16::swap_bytes),
        target_port: port.filter(|port| port % 2 == 1),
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
            images: Default::default(),
            stored_files: None,
            provenance: None,
            tcp,
            jobs: Vec::new(),
            alerts: None,
            network: Default::default(),
            takes_routes_from: Vec::new(),
            baselines: Default::default(),
            basis: None,
            metadata: Default::default(),
        })
}

pub(super) fn weights() -> impl Strategy<Value = Weights> {
    btree_map(any::<u64>().prop_map(ReleaseNumber), any::<u32>(), 0..3)
}

fn split() -> impl Strategy<Value = Split> {
    (weights(), weights(), of(at())).prop_map(|(wanted, live, since)| Split { wanted, live, since })
}

pub(super) fn app() -> impl Strategy<Value = App> {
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
                    open_periods: serving.iter().map(u64::to_string).collect(),
                    generation,
                    discard,
                    number,
                    tcp_ports,
                    split,
                    edits: serving.iter().map(|n| (ReleaseNumber(*n), ["image".to_owned()].into())).collect(),
                }
            },
        )
}

pub(super) fn release() -> impl Strategy<Value = Release> {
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

pub(super) fn deployment_status() -> impl Strategy<Value = DeploymentStatus> {
    prop_oneof![
        Just(DeploymentStatus::Running),
        Just(DeploymentStatus::Done),
        Just(DeploymentStatus::Failed),
        Just(DeploymentStatus::Reverted),
        Just(DeploymentStatus::Cancelled),
    ]
}

pub(super) fn stage() -> impl Strategy<Value = Stage> {
    proptest::sample::select(vec![Stage::Preparing, Stage::Trial, Stage::Rollout])
}

pub(super) fn deployment() -> impl Strategy<Value = Deployment> {
    (
        (any::<u64>(), app_key(), any::<u64>(), of(any::<u64>()), deployment_status()),
        (at(), at(), of(at()), super::worded(), text(), any::<u64>()),
        (stage(), at(), of(at()), of(judgement()), of(any::<u64>()), any::<bool>(), weights()),
        (duration(), of(any::<u64>())),
    )
        .prop_map(|((id, app, release, previous, status), rest, staged, (watch, config_change))| {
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
                watch,
                config_change,
                skips_command: promoted,
                keeps_secrets: !promoted,
                is_reverted_by_watch: promoted,
                changed_variables: ["POOL".to_owned()].into(),
                baselines: [(
                    ProcessName::new("web").unwrap(),
                    nodectl_model::app::front_page::FrontPage {
                        was_accepted: true,
                        other_paths: vec!["/items".into()],
                        ..nodectl_model::app::front_page::FrontPage::new("shop.test", true).at("/api")
                    },
                )]
                .into(),
                warning: "it fails".into(),
            }
        })
}
