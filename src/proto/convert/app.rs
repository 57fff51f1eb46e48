//! Protobuf conversions for apps, releases, process specifications and deployments.

use super::front_page::{baselines_from_wire, baselines_to_wire};
use super::reason::{message_from_wire, reasons_to_wire};
use super::secret::{refs_from_wire, refs_to_wire};
use super::trial::{weights_from_wire, weights_to_wire};
use super::{
    Error, Within, counts_from_wire, counts_to_wire, digest, known, list, millis, ms, name, narrow, required,
    timestamp,
};
use crate::v1;
use nodectl_model::app::canary::{Canary, Judgement};
use nodectl_model::app::config::Config;
use nodectl_model::app::placement::Placement;
use nodectl_model::app::{
    App, AppSpec, Check, ContainerOptions, DeployPolicy, Deployment, DeploymentStatus, Health, PreStop,
    ProbeTarget, ProcessSpec, Release, RouteSpec, Share, StopPolicy, Strategy, TcpSpec, UserNamespace,
};
use nodectl_model::ids::{AppName, DeploymentId, InstanceId, ProcessName, ReleaseNumber};
use nodectl_model::reason::Topic;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

impl From<&App> for v1::App {
    fn from(app: &App) -> Self {
        v1::App {
            key: Some((&app.key).into()),
            created_at_ms: ms(app.created_at),
            modified: app.modified,
            target: app.target.map(|n| n.0),
            serving: app.serving.map(|n| n.0),
            next_release: app.next_release,
            deployment: app.deployment.map(|d| d.0),
            stopped: app.stopped,
            removing: app.removing,
            scale: counts_to_wire(&app.scale),
            autoscaled: super::spec::autoscale::counts_to_wire(&app.autoscaled),
            open_periods: app.open_periods.iter().cloned().collect(),
            generation: app.generation,
            discard: app.discard,
            number: app.number.into(),
            tcp_ports: app.tcp_ports.iter().map(|(name, port)| (name.to_string(), (*port).into())).collect(),
            split: app.split.as_ref().map(Into::into),
            edits: super::edit::edits_to_wire(&app.edits),
        }
    }
}

impl TryFrom<v1::App> for App {
    type Error = Error;
    fn try_from(app: v1::App) -> Result<Self, Error> {
        Ok(App {
            key: required(app.key, "key")?,
            created_at: timestamp(app.created_at_ms),
            modified: app.modified,
            target: app.target.map(ReleaseNumber),
            serving: app.serving.map(ReleaseNumber),
            next_release: app.next_release,
            deployment: app.deployment.map(DeploymentId),
            stopped: app.stopped,
            removing: app.removing,
            scale: counts_from_wire(app.scale, "scale")?,
            autoscaled: super::spec::autoscale::counts_from_wire(app.autoscaled)?,
            open_periods: app.open_periods.into_iter().collect(),
            generation: app.generation,
            discard: app.discard,
            number: narrow(app.number, "number")?,
            tcp_ports: tcp_ports(app.tcp_ports)?,
            split: app.split.map(Into::into),
            edits: super::edit::edits_from_wire(app.edits),
        })
    }
}

fn tcp_ports(wire: BTreeMap<String, u32>) -> Result<BTreeMap<ProcessName, u16>, Error> {
    let read = |(process, port): (String, u32)| {
        Ok((name(ProcessName::new(&process), "tcp_ports")?, narrow(port, "tcp_ports")?))
    };
    wire.into_iter().map(read).collect()
}

impl From<&TcpSpec> for v1::TcpSpec {
    fn from(tcp: &TcpSpec) -> Self {
        v1::TcpSpec {
            process: tcp.process.to_string(),
            port: tcp.port.map(u32::from),
            public_port: tcp.public_port.map(u32::from),
            target_port: tcp.target_port.map(u32::from),
        }
    }
}

impl TryFrom<v1::TcpSpec> for TcpSpec {
    type Error = Error;
    fn try_from(tcp: v1::TcpSpec) -> Result<Self, Error> {
        let port = tcp.port.map(|port| narrow(port, "port")).transpose()?;
        let public_port = tcp.public_port.map(|port| narrow(port, "public_port")).transpose()?;
        let target_port = tcp.target_port.map(|port| narrow(port, "target_port")).transpose()?;
        Ok(TcpSpec {
            process: name(ProcessName::new(&tcp.process), "process")?,
            port,
            public_port,
            target_port,
        })
    }
}

impl From<&Release> for v1::Release {
    fn from(release: &Release) -> Self {
        v1::Release {
            app: Some((&release.app).into()),
            number: release.number.0,
            hash: release.hash.clone(),
            image_digest: release.image.to_string(),
            image_name: release.image_name.clone(),
            spec: Some((&*release.spec).into()),
            created_at_ms: ms(release.created_at),
            created_by: release.created_by.clone(),
        }
    }
}

impl TryFrom<v1::Release> for Release {
    type Error = Error;
    fn try_from(release: v1::Release) -> Result<Self, Error> {
        Ok(Release {
            app: required(release.app, "app")?,
            number: ReleaseNumber(release.number),
            hash: release.hash,
            image: digest(&release.image_digest, "image_digest")?,
            image_name: release.image_name,
            spec: Arc::new(required(release.spec, "spec")?),
            created_at: timestamp(release.created_at_ms),
            created_by: release.created_by,
        })
    }
}

impl From<&AppSpec> for v1::AppSpec {
    fn from(spec: &AppSpec) -> Self {
        v1::AppSpec {
            processes: spec
                .processes
                .iter()
                .map(|(name, process)| (name.to_string(), process.into()))
                .collect(),
            routes: spec.routes.iter().map(Into::into).collect(),
            env: spec.env.clone(),
            // Absent when nothing was merged: the hash of such a release is what it always was.
            config: spec.config.as_ref().map(Into::into),
            secrets: refs_to_wire(&spec.secrets),
            deploy: Some((&spec.deploy).into()),
            tcp: spec.tcp.iter().map(Into::into).collect(),
            jobs: spec.jobs.iter().map(Into::into).collect(),
            images: super::cluster::node::images_to_wire(&spec.images),
            stored_files: spec.stored_files.as_ref().map(ToString::to_string),
            provenance: spec.provenance.as_deref().map(Into::into),
            alerts: spec.alerts.as_ref().map(Into::into),
            network: (spec.network != Default::default()).then(|| (&spec.network).into()),
            takes_routes_from: spec.takes_routes_from.iter().map(ToString::to_string).collect(),
            baselines: baselines_to_wire(&spec.baselines),
            basis: spec.basis.as_ref().map(Into::into),
            metadata: (*spec.metadata != Default::default()).then(|| (&*spec.metadata).into()),
        }
    }
}

impl TryFrom<v1::AppSpec> for AppSpec {
    type Error = Error;
    fn try_from(spec: v1::AppSpec) -> Result<Self, Error> {
        let mut processes = std::collections::BTreeMap::new();
        for (key, process) in spec.processes {
            let process = ProcessSpec::try_from(process).within(&format!("processes[{key}]"))?;
            processes.insert(name(ProcessName::new(&key), "processes")?, process);
        }

        let mut routes = Vec::with_capacity(spec.routes.len());
        for (i, route) in spec.routes.into_iter().enumerate() {
            routes.push(RouteSpec::try_from(route).within(&format!("routes[{i}]"))?);
        }

        let tcp = list(spec.tcp, "tcp")?;
        let config = spec.config.map(Config::try_from).transpose().within("config")?;
        let deploy = required(spec.deploy, "deploy")?;
        let secrets = refs_from_wire(spec.secrets)?;

        let jobs = list(spec.jobs, "jobs")?;
        let alerts = spec.alerts.map(TryInto::try_into).transpose().within("alerts")?;
        let network = spec.network.map(TryInto::try_into).transpose().within("network")?.unwrap_or_default();
        let givers = spec.takes_routes_from.iter().map(|app| name(AppName::new(app), "takes_routes_from"));
        let takes_routes_from = givers.collect::<Result<_, _>>()?;
        Ok(AppSpec {
            processes,
            routes,
            env: spec.env,
            images: super::cluster::node::images_from_wire(spec.images, "images")?,
            stored_files: spec.stored_files.map(|text| digest(&text, "stored_files")).transpose()?,
            provenance: super::stack::from_wire(spec.provenance)?,
            secrets,
            config,
            deploy,
            tcp,
            jobs,
            alerts,
            network,
            takes_routes_from,
            baselines: baselines_from_wire(spec.baselines)?,
            basis: spec.basis.map(TryInto::try_into).transpose().within("basis")?,
            metadata: std::sync::Arc::new(spec.metadata.map(Into::into).unwrap_or_default()),
        })
    }
}

impl From<&ProcessSpec> for v1::ProcessSpec {
    fn from(process: &ProcessSpec) -> Self {
        v1::ProcessSpec {
            command: process.command.clone().map(|items| v1::StringList { items }),
            count: process.count,
            cpu_milli: process.cpu_milli,
            cpu_max_milli: process.cpu_max_milli,
            memory_bytes: process.memory_bytes,
            pids_max: process.pids_max,
            port: process.port.map(u32::from),
            health: Some((&process.health).into()),
            liveness: process.liveness.as_ref().map(Into::into),
            stop: Some((&process.stop).into()),
            env: process.env.clone(),
            user_namespace: v1::UserNamespace::from(process.user_namespace).into(),
            read_only_root: process.read_only_root,
            // Absent when nothing is said: the hash of such a release is what it always was.
            placement: (process.placement != Placement::default()).then(|| (&process.placement).into()),
            mounts: process.mounts.iter().map(Into::into).collect(),
            backups: process.backups.iter().map(|(name, spec)| (name.clone(), spec.into())).collect(),
            secrets: refs_to_wire(&process.secrets),
            secret_files: process.secret_files.iter().map(Into::into).collect(),
            once: process.once,
            container: (process.container != ContainerOptions::default())
                .then(|| (&process.container).into()),
            uptests: process.uptests.as_ref().map(Into::into),
            autoscale: process.autoscale.as_ref().map(Into::into),
            schedule: process.schedule.iter().map(Into::into).collect(),
            sidecars: process.sidecars.iter().map(Into::into).collect(),
            priority: process.priority,
        }
    }
}

impl TryFrom<v1::ProcessSpec> for ProcessSpec {
    type Error = Error;
    fn try_from(process: v1::ProcessSpec) -> Result<Self, Error> {
        Ok(ProcessSpec {
            command: process.command.map(|list| list.items),
            count: process.count,
            cpu_milli: process.cpu_milli,
            cpu_max_milli: process.cpu_max_milli,
            memory_bytes: process.memory_bytes,
            pids_max: process.pids_max,
            port: process.port.map(|port| narrow(port, "port")).transpose()?,
            health: required(process.health, "health")?,
            liveness: process.liveness.map(TryInto::try_into).transpose()?,
            stop: required(process.stop, "stop")?,
            env: process.env,
            user_namespace: known::<v1::UserNamespace>(process.user_namespace, "user_namespace")?.into(),
            read_only_root: process.read_only_root,
            placement: process
                .placement
                .map_or(Ok(Placement::default()), Placement::try_from)
                .within("placement")?,
            mounts: list(process.mounts, "mounts")?,
            backups: process.backups.into_iter().map(|(name, spec)| (name, spec.into())).collect(),
            secrets: refs_from_wire(process.secrets)?,
            secret_files: list(process.secret_files, "secret_files")?,
            once: process.once,
            container: process
                .container
                .map(super::spec::container::checked)
                .transpose()
                .within("container")?
                .unwrap_or_default(),
            uptests: process.uptests.map(TryInto::try_into).transpose().within("uptests")?,
            autoscale: process.autoscale.map(TryInto::try_into).transpose().within("autoscale")?,
            schedule: process.schedule.into_iter().map(Into::into).collect(),
            sidecars: list(process.sidecars, "sidecars")?,
            priority: process.priority,
        })
    }
}

impl From<UserNamespace> for v1::UserNamespace {
    fn from(value: UserNamespace) -> Self {
        match value {
            UserNamespace::Private => v1::UserNamespace::Private,
            UserNamespace::Host => v1::UserNamespace::Host,
        }
    }
}

impl From<v1::UserNamespace> for UserNamespace {
    fn from(value: v1::UserNamespace) -> Self {
        match value {
            v1::UserNamespace::Private => UserNamespace::Private,
            v1::UserNamespace::Host => UserNamespace::Host,
        }
    }
}

impl From<&Health> for v1::Health {
    fn from(health: &Health) -> Self {
        let check = match &health.check {
            Check::Tcp => v1::health::Check::Tcp(v1::TcpCheck {}),
            Check::Http { path } => v1::health::Check::Http(v1::HttpCheck { path: path.clone() }),
            Check::Grpc { service } => v1::health::Check::Grpc(v1::GrpcCheck { service: service.clone() }),
            Check::Command { command } => {
                v1::health::Check::Command(v1::StringList { items: command.clone() })
            }
        };
        v1::Health {
            check: Some(check),
            port: health.target.port.map(u32::from),
            host: health.target.host.clone(),
            headers: health.target.headers.clone(),
            interval_ms: millis(health.interval),
            timeout_ms: millis(health.timeout),
            unhealthy: health.unhealthy,
            healthy: health.healthy,
            grace_ms: millis(health.grace),
            start_interval_ms: health.start_interval.map(millis),
            only_connects: health.only_connects,
        }
    }
}

impl TryFrom<v1::Health> for Health {
    type Error = Error;
    fn try_from(health: v1::Health) -> Result<Self, Error> {
        let check = match health.check.ok_or_else(|| Error::unknown("check", "is of an unknown kind"))? {
            v1::health::Check::Tcp(_) => Check::Tcp,
            v1::health::Check::Http(http) => Check::Http { path: http.path },
            v1::health::Check::Grpc(grpc) => Check::Grpc { service: grpc.service },
            v1::health::Check::Command(list) => Check::Command { command: list.items },
        };

        let port = health.port.map(|port| narrow(port, "port")).transpose()?;
        Ok(Health {
            check,
            target: ProbeTarget { port, host: health.host, headers: health.headers, visitor_scheme: None },
            interval: Duration::from_millis(health.interval_ms),
            timeout: Duration::from_millis(health.timeout_ms),
            unhealthy: health.unhealthy,
            healthy: health.healthy,
            grace: Duration::from_millis(health.grace_ms),
            start_interval: health.start_interval_ms.map(Duration::from_millis),
            only_connects: health.only_connects,
        })
    }
}

impl From<&StopPolicy> for v1::StopPolicy {
    fn from(stop: &StopPolicy) -> Self {
        let hook =
            |hook: &PreStop| v1::PreStop { command: hook.command.clone(), timeout_ms: millis(hook.timeout) };
        v1::StopPolicy {
            signal: stop.signal,
            grace_ms: millis(stop.grace),
            pre_stop: stop.pre_stop.as_ref().map(hook),
        }
    }
}

impl TryFrom<v1::StopPolicy> for StopPolicy {
    type Error = Error;
    fn try_from(stop: v1::StopPolicy) -> Result<Self, Error> {
        let hook = |hook: v1::PreStop| PreStop {
            command: hook.command,
            timeout: Duration::from_millis(hook.timeout_ms),
        };
        let pre_stop = stop.pre_stop.map(hook);
        Ok(StopPolicy { signal: stop.signal, grace: Duration::from_millis(stop.grace_ms), pre_stop })
    }
}

impl From<&RouteSpec> for v1::RouteSpec {
    fn from(route: &RouteSpec) -> Self {
        let mut options_json = route.options.encode();
        // Stored releases have this marker on a wildcard host, and their hashes include it.
        if options_json.is_empty() && route.host.as_ref().is_some_and(|host| host.starts_with("*.")) {
            options_json = "{}".into();
        }

        v1::RouteSpec {
            options_json,
            open: route.options.open,
            skips_cache: route.options.cache == Some(false),
            requires_sign_in: route.options.sign_in.is_some(),
            host: route.host.clone(),
            path: route.path.clone(),
            process: route.process.to_string(),
        }
    }
}

impl TryFrom<v1::RouteSpec> for RouteSpec {
    type Error = Error;
    fn try_from(route: v1::RouteSpec) -> Result<Self, Error> {
        let process = name(ProcessName::new(&route.process), "process")?;
        let options = super::routes::route_options(&route.options_json)?;
        Ok(RouteSpec { host: route.host, path: route.path, process, options })
    }
}

impl From<&DeployPolicy> for v1::DeployPolicy {
    fn from(policy: &DeployPolicy) -> Self {
        v1::DeployPolicy {
            strategy: v1::Strategy::from(policy.strategy).into(),
            max_surge: Some(policy.max_surge.into()),
            max_unavailable: Some(policy.max_unavailable.into()),
            deadline_ms: millis(policy.deadline),
            auto_revert: policy.auto_revert,
            manual_promote: !policy.auto_promote,
            watch_ms: policy.watch.map(millis),
            restore_point_timeout_ms: policy.restore_point_timeout.map(millis),
            rehearse: policy.rehearse,
            rehearsal_depends_on: policy.rehearsal_depends_on.iter().map(Into::into).collect(),
            canary: policy.canary.as_ref().map(Into::into),
        }
    }
}

impl TryFrom<v1::DeployPolicy> for DeployPolicy {
    type Error = Error;
    fn try_from(policy: v1::DeployPolicy) -> Result<Self, Error> {
        Ok(DeployPolicy {
            strategy: known::<v1::Strategy>(policy.strategy, "strategy")?.into(),
            max_surge: required(policy.max_surge, "max_surge")?,
            max_unavailable: required(policy.max_unavailable, "max_unavailable")?,
            deadline: Duration::from_millis(policy.deadline_ms),
            auto_revert: policy.auto_revert,
            auto_promote: !policy.manual_promote,
            watch: policy.watch_ms.map(Duration::from_millis),
            restore_point_timeout: policy.restore_point_timeout_ms.map(Duration::from_millis),
            rehearse: policy.rehearse,
            rehearsal_depends_on: list(policy.rehearsal_depends_on, "rehearsal_depends_on")?,
            canary: policy.canary.map(Canary::try_from).transpose().within("canary")?,
        })
    }
}

impl From<Strategy> for v1::Strategy {
    fn from(value: Strategy) -> Self {
        match value {
            Strategy::Rolling => v1::Strategy::Rolling,
            Strategy::Recreate => v1::Strategy::Recreate,
            Strategy::BlueGreen => v1::Strategy::BlueGreen,
            Strategy::Canary => v1::Strategy::Canary,
        }
    }
}

impl From<v1::Strategy> for Strategy {
    fn from(value: v1::Strategy) -> Self {
        match value {
            v1::Strategy::Rolling => Strategy::Rolling,
            v1::Strategy::Recreate => Strategy::Recreate,
            v1::Strategy::BlueGreen => Strategy::BlueGreen,
            v1::Strategy::Canary => Strategy::Canary,
        }
    }
}

impl From<Share> for v1::Share {
    fn from(share: Share) -> Self {
        let share = match share {
            Share::Count(n) => v1::share::Share::Count(n),
            Share::Percent(p) => v1::share::Share::Percent(p),
        };
        v1::Share { share: Some(share) }
    }
}

impl TryFrom<v1::Share> for Share {
    type Error = Error;
    fn try_from(wire: v1::Share) -> Result<Self, Error> {
        match wire.share {
            Some(v1::share::Share::Count(n)) => Ok(Share::Count(n)),
            Some(v1::share::Share::Percent(p)) => Ok(Share::Percent(p)),
            None => Err(Error::unknown("share", "is neither a count nor a percentage")),
        }
    }
}

impl From<&Deployment> for v1::Deployment {
    fn from(deployment: &Deployment) -> Self {
        v1::Deployment {
            id: deployment.id.0,
            app: Some((&deployment.app).into()),
            release: deployment.release.0,
            previous: deployment.previous.map(|n| n.0),
            status: v1::DeploymentStatus::from(deployment.status).into(),
            started_at_ms: ms(deployment.started_at),
            deadline_at_ms: ms(deployment.deadline_at),
            finished_at_ms: deployment.finished_at.map(ms),
            message: deployment.message.to_string(),
            stated_reasons: reasons_to_wire(Topic::Deployment, &deployment.message),
            by: deployment.by.clone(),
            modified: deployment.modified,
            stage: v1::Stage::from(deployment.stage).into(),
            stage_since_ms: ms(deployment.stage_since),
            paused_at_ms: deployment.paused_at.map(ms),
            judgement: deployment.judgement.as_ref().map(Into::into),
            command: deployment.command.map(|id| id.0),
            promoted: deployment.promoted,
            shared: weights_to_wire(&deployment.shared),
            watch_ms: millis(deployment.watch),
            changed_variables: deployment.changed_variables.iter().cloned().collect(),
            baselines: baselines_to_wire(&deployment.baselines),
            warning: deployment.warning.to_string(),
            stated_warning_reasons: reasons_to_wire(Topic::Deployment, &deployment.warning),
            config_change: deployment.config_change,
            skips_command: deployment.skips_command,
            keeps_secrets: deployment.keeps_secrets,
            is_reverted_by_watch: deployment.is_reverted_by_watch,
        }
    }
}

impl TryFrom<v1::Deployment> for Deployment {
    type Error = Error;
    fn try_from(deployment: v1::Deployment) -> Result<Self, Error> {
        Ok(Deployment {
            id: DeploymentId(deployment.id),
            app: required(deployment.app, "app")?,
            release: ReleaseNumber(deployment.release),
            previous: deployment.previous.map(ReleaseNumber),
            status: known::<v1::DeploymentStatus>(deployment.status, "status")?.into(),
            started_at: timestamp(deployment.started_at_ms),
            deadline_at: timestamp(deployment.deadline_at_ms),
            finished_at: deployment.finished_at_ms.map(timestamp),
            message: message_from_wire(Topic::Deployment, deployment.message, deployment.stated_reasons),
            by: deployment.by,
            modified: deployment.modified,
            stage: known::<v1::Stage>(deployment.stage, "stage")?.into(),
            // Written before there were stages: it has had one since its start.
            stage_since: timestamp(match deployment.stage_since_ms {
                0 => deployment.started_at_ms,
                since => since,
            }),
            paused_at: deployment.paused_at_ms.map(timestamp),
            judgement: deployment.judgement.map(Judgement::try_from).transpose().within("judgement")?,
            command: deployment.command.map(InstanceId),
            promoted: deployment.promoted,
            shared: weights_from_wire(deployment.shared),
            watch: Duration::from_millis(deployment.watch_ms),
            changed_variables: deployment.changed_variables.into_iter().collect(),
            baselines: baselines_from_wire(deployment.baselines)?,
            warning: message_from_wire(
                Topic::Deployment,
                deployment.warning,
                deployment.stated_warning_reasons,
            ),
            config_change: deployment.config_change,
            skips_command: deployment.skips_command,
            keeps_secrets: deployment.keeps_secrets,
            is_reverted_by_watch: deployment.is_reverted_by_watch,
        })
    }
}

impl From<DeploymentStatus> for v1::DeploymentStatus {
    fn from(value: DeploymentStatus) -> Self {
        match value {
            DeploymentStatus::Running => v1::DeploymentStatus::Running,
            DeploymentStatus::Done => v1::DeploymentStatus::Done,
            DeploymentStatus::Failed => v1::DeploymentStatus::Failed,
            DeploymentStatus::Reverted => v1::DeploymentStatus::Reverted,
            DeploymentStatus::Cancelled => v1::DeploymentStatus::Cancelled,
        }
    }
}

impl From<v1::DeploymentStatus> for DeploymentStatus {
    fn from(value: v1::DeploymentStatus) -> Self {
        match value {
            v1::DeploymentStatus::Running => DeploymentStatus::Running,
            v1::DeploymentStatus::Done => DeploymentStatus::Done,
            v1::DeploymentStatus::Failed => DeploymentStatus::Failed,
            v1::DeploymentStatus::Reverted => DeploymentStatus::Reverted,
            v1::DeploymentStatus::Cancelled => DeploymentStatus::Cancelled,
        }
    }
}
