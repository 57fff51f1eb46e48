//! The allowlist of request fields that may enter the audit log.
//!
//! Only names and counts are taken. Values of variables, secrets, manifests, input and the arguments of
//! commands are not. `store::audit` adds the targets that only a call's command knows, such as a new token.

use crate::public::workloads::deploy::app_of_image;
use bytes::Bytes;
use nodectl_model::syntax::quantity::Span;
use nodectl_model::{ClusterState, task};
use nodectl_proto::v1::{self, config_key::Owner, deploy_request::Source, task_start::Work};
use prost::Message;
use std::time::Duration;

/// The object of a call. Fields that do not apply are empty.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Subject {
    /// Empty selects the call's tenant.
    pub tenant: String,
    /// An administrator in the default tenant addresses the whole cluster.
    pub defaults_to_cluster: bool,
    pub app: String,
    pub target: String,
    /// The target is the tenant or the cluster as a whole.
    pub is_whole_scope: bool,
    pub detail: String,
    /// The id of a known token that the request redeems.
    pub token: Option<String>,
    /// The tenant and app of the task that the request names.
    pub task: Option<(String, String)>,
    /// The name that a new login or node asks for.
    pub user: Option<String>,
}

/// The leading names of a message, so that decoding makes no copy of the secret after them.
#[derive(Clone, PartialEq, Message)]
struct Name {
    #[prost(string, tag = "1")]
    name: String,
}

#[derive(Clone, PartialEq, Message)]
struct TenantAndName {
    #[prost(string, tag = "1")]
    tenant: String,
    #[prost(string, tag = "2")]
    name: String,
}

/// The subject of a request's first message. `None` for an unknown method or a malformed message.
pub(super) fn of_request(method: &str, message: &Bytes, state: &ClusterState) -> Option<Subject> {
    match method.split_once('/')?.0 {
        "Apps" => of_apps(method, message),
        "Instances" | "Tasks" | "Jobs" | "JobControl" | "Uptests" | "Drills" | "DatabaseRoles" => {
            of_commands(method, message, state)
        }
        "Databases" | "DatabaseArchives" => super::database_subjects::of_request(method, message),
        "Edits" | "Tunnels" => super::edit_subjects::of_request(method, message),
        "Config" | "Secrets" | "Volumes" | "VolumeData" | "Images" | "Registry" => of_data(method, message),
        "Access" | "Tokens" | "SshKeys" | "Tenants" => of_access(method, message, state),
        "VolumeLifecycle" => of_volume_lifecycle(method, message),
        "Repositories" | "Previews" => super::forge_subjects::of_request(method, message),
        "Stacks" => super::stack_subjects::of_request(method, message),
        "GitDeploys" => decode(message).map(of_repository),
        "Backups" => of_backups(method, message),
        "Dependencies" => super::dependency_subjects::of_request(method, message),
        "Network" => of_network(method, message),
        "Logs" => of_logs(method, message),
        "SelfService" => super::tenant_subjects::of_request(method, message),
        "SignIn" => of_sign_in(method, message),
        "Dns" if method == "Dns/Set" => {
            decode(message).map(|it: Name| whole_scope(String::new()).with(&it.name))
        }
        "Dns" => Some(whole_scope(String::new())),
        "Alerts" if method == "Alerts/Silence" => decode(message).map(of_silence),
        _ => of_cluster(method, message),
    }
}

/// The subject of a call outside gRPC. `target` is an app, an image that is named after one, or empty.
pub(super) fn of_push(target: &str) -> Subject {
    let app = target.split([':', '@']).next().unwrap_or_default().to_owned();
    Subject { app, ..named(String::new(), target.to_owned()) }
}

fn of_apps(method: &str, message: &Bytes) -> Option<Subject> {
    Some(match method {
        "Apps/Deploy" | "Apps/Plan" => of_deploy(decode(message)?),
        "Apps/CancelDeployment"
        | "Apps/Promote"
        | "Apps/Pause"
        | "Apps/Resume"
        | "Apps/Stop"
        | "Apps/Start"
        | "Apps/Remove" => {
            let it: v1::AppRequest = decode(message)?;
            in_app(it.tenant, it.app).with(flag("with volumes", it.volumes))
        }
        "Apps/SetTraffic" => {
            let it: v1::TrafficRequest = decode(message)?;
            let weights = it.weights.iter().map(|(release, weight)| format!("v{release}={weight}"));
            in_app(it.tenant, it.app).with_all(weights)
        }
        "Apps/Rollback" => {
            let it: v1::RollbackRequest = decode(message)?;
            in_app(it.tenant, it.app).with_all(it.release.map(|release| format!("to v{release}")))
        }
        "Apps/Scale" => {
            let it: v1::ScaleRequest = decode(message)?;
            let counts = it.counts.iter().map(|(process, count)| format!("{process}={count}"));
            let automatic = it.autoscale.iter().map(|process| format!("{process}=auto"));
            in_app(it.tenant, it.app).with_all(counts.chain(automatic))
        }
        "Apps/Restart" => decode(message).map(|it: v1::RestartRequest| in_app(it.tenant, it.target))?,
        _ => return None,
    })
}

#[derive(Default, serde::Deserialize)]
#[serde(default)]
struct Manifest {
    app: String,
    image: String,
}

fn of_deploy(request: v1::DeployRequest) -> Subject {
    if !request.batch.is_empty() {
        let apps: Vec<String> = request.batch.into_iter().map(|deploy| of_deploy(deploy).app).collect();
        return named(request.tenant, apps.join(" "));
    }

    let (app, image) = match request.source {
        Some(Source::Manifest(source)) => {
            let text = match request.environment.as_str() {
                "" => source.text,
                name => nodectl_model::manifest::flatten(&source.text, Some(name)),
            };
            let manifest: Manifest = toml::from_str(&text).unwrap_or_default();
            (manifest.app, request.image_override.unwrap_or(manifest.image))
        }
        Some(Source::Image(source)) => {
            let image = request.image_override.unwrap_or(source.image);
            let derived = || app_of_image(&image).map(|app| app.to_string()).unwrap_or_default();
            (if source.app.is_empty() { derived() } else { source.app }, image)
        }
        None => Default::default(),
    };

    in_app(request.tenant, app).with(without_credentials(&image)).with(flag("forced", request.force))
}

fn of_repository(request: v1::DeployRepositoryRequest) -> Subject {
    let url = without_credentials(&request.url).split(['?', '#']).next().unwrap_or_default();
    in_app(request.tenant, request.app).with(url).with(&request.reference)
}

fn of_commands(method: &str, message: &Bytes, state: &ClusterState) -> Option<Subject> {
    Some(match method {
        "Instances/Exec" => match decode::<v1::ExecInput>(message)?.input {
            Some(v1::exec_input::Input::Start(start)) => of_exec(start),
            _ => Subject::default(),
        },
        "Tasks/Start" => {
            let start = decode::<v1::TaskInput>(message)?.start.unwrap_or_default();
            let subject = match start.work {
                Some(Work::Run(run)) => {
                    let mut exec = run.exec.unwrap_or_default();
                    if let Some(entrypoint) = run.entrypoint.filter(|entrypoint| !entrypoint.is_empty()) {
                        exec.command.insert(0, entrypoint);
                    }
                    of_exec(exec).with(flag("with volumes", run.volumes))
                }
                Some(Work::Build(build)) => named(String::new(), build.tags.join(" ")).with("build"),
                None => Subject::default(),
            };

            Subject { tenant: start.tenant, ..subject }
        }
        "Tasks/Cancel" => {
            let it: v1::TaskRequest = decode(message)?;
            let task = state.task(&it.id).filter(|task| task.kind != task::Kind::Build);
            // The call's tenant is not known yet, and the app of another tenant must not be named.
            Subject { task: task.map(|task| (task.tenant, task.owner)), ..named(it.tenant, it.id) }
        }
        "Tasks/PruneCache" => decode(message).map(|it: Name| whole_scope(it.name).or_cluster())?,
        "Jobs/Run" => decode(message).map(|it: v1::RunJobRequest| in_app(it.tenant, it.app).with(&it.job))?,
        "Jobs/Stop" => {
            decode(message).map(|it: v1::StopJobRequest| in_app(it.tenant, it.app).with(&it.job))?
        }
        "JobControl/Pause" => {
            decode(message).map(|it: v1::PauseJobRequest| in_app(it.tenant, it.app).with(&it.job))?
        }
        "JobControl/Resume" => {
            decode(message).map(|it: v1::ResumeJobRequest| in_app(it.tenant, it.app).with(&it.job))?
        }
        "JobControl/Retry" | "JobControl/Skip" => {
            let it: v1::JobActionRequest = decode(message)?;
            in_app(it.tenant, it.app).with(format!("{} run {} {}", it.job, it.run, it.action).trim_end())
        }
        "Drills/Run" => decode(message).map(|it: v1::DrillRequest| in_app(it.tenant, it.target))?,
        "DatabaseRoles/Switchover" | "DatabaseRoles/Failover" => {
            decode(message).map(|it: TenantAndName| in_app(it.tenant, it.name))?
        }
        "Uptests/Run" => decode(message).map(|it: v1::UptestRequest| in_app(it.tenant, it.target))?,
        _ => return None,
    })
}

/// Arguments often contain passwords, so only the program is recorded.
fn of_exec(start: v1::ExecStart) -> Subject {
    let arguments = match start.command.len() {
        0 | 1 => String::new(),
        2 => "(1 argument)".to_owned(),
        words => format!("({} arguments)", words - 1),
    };
    in_app(start.tenant, start.target)
        .with_all(start.command.first().map(|program| first_word(program)))
        .with(&arguments)
        .with_all((!start.user.is_empty()).then(|| format!("as {}", first_word(&start.user))))
        .with(flag("with a terminal", start.terminal))
}

fn of_data(method: &str, message: &Bytes) -> Option<Subject> {
    Some(match method {
        "Config/Change" => {
            let it: v1::ChangeConfigRequest = decode(message)?;
            let subject = of_config_key(it.key.unwrap_or_default());
            subject.with_names("set", it.set.keys()).with_names("unset", &it.unset)
        }
        "Config/RemoveSet" | "Secrets/Set" | "Secrets/Remove" => {
            decode(message).map(|it: TenantAndName| named(it.tenant, first_word(&it.name).to_owned()))?
        }
        "Volumes/Remove" | "VolumeData/Export" => {
            decode(message).map(|it: v1::VolumeRequest| in_app(it.tenant, it.volume))?
        }
        "VolumeData/Import" => {
            of_location(decode::<v1::ImportVolumeRequest>(message)?.target.unwrap_or_default())
        }
        "VolumeData/Move" => of_location(decode(message)?),
        "Images/Load" => decode(message).map(|it: v1::LoadChunk| named(it.tenant, it.default_name))?,
        "Images/BuildStatic" => decode(message).map(|it: v1::BuildChunk| named(it.tenant, it.name))?,
        "Images/Tag" => decode(message).map(|it: v1::TagImageRequest| {
            named(it.tenant, without_credentials(&it.name).to_owned())
                .with("from")
                .with(without_credentials(&it.image))
        })?,
        "Images/Remove" => decode(message)
            .map(|it: v1::ImageRequest| named(it.tenant, without_credentials(&it.image).to_owned()))?,
        "Images/Gc" => {
            whole_scope(String::new()).with(flag("dry run", decode::<v1::GcRequest>(message)?.dry_run))
        }
        "Registry/Pull" => {
            let it: v1::PullRequest = decode(message)?;
            let Manifest { app, image } = match it.source {
                Some(v1::pull_request::Source::Image(image)) => Manifest { app: String::new(), image },
                Some(v1::pull_request::Source::Manifest(file)) => {
                    toml::from_str(&file.text).unwrap_or_default()
                }
                None => Manifest::default(),
            };
            let target = if image.is_empty() { app.clone() } else { without_credentials(&image).to_owned() };
            Subject { app, ..named(it.tenant, target) }.with(flag("if missing", it.if_missing))
        }
        "Registry/Save" => {
            decode(message).map(|it: v1::SaveRequest| named(it.tenant, it.images.join(" ")))?
        }
        "Registry/Login" => {
            let it: v1::RegistryLoginRequest = decode(message)?;
            let helper = flag("credential helper", !it.credential_helper.is_empty());
            named(String::new(), without_credentials(&it.host).to_owned())
                .with(helper)
                .with(&it.credential_helper)
        }
        "Registry/Logout" | "Registry/Configure" => {
            named(String::new(), without_credentials(&decode::<Name>(message)?.name).to_owned())
        }
        "Secrets/RotateKey" => whole_scope(String::new()),
        _ => return None,
    })
}

pub(super) fn of_config_key(key: v1::ConfigKey) -> Subject {
    match key.owner {
        Some(Owner::App(app)) => in_app(key.tenant, app),
        Some(Owner::Set(set)) => named(key.tenant, format!("set {set}")),
        None => named(key.tenant, String::new()),
    }
}

fn of_volume_lifecycle(method: &str, message: &Bytes) -> Option<Subject> {
    let id = |id: Option<u64>| id.map(|id| format!("id {id}"));
    match method {
        "VolumeLifecycle/Undelete" => decode(message).map(|it: v1::UndeleteVolumeRequest| {
            in_app(it.tenant, it.volume).with_all(id(it.id)).with(flag("replacing", it.replace))
        }),
        "VolumeLifecycle/Purge" => {
            decode(message).map(|it: v1::PurgeVolumeRequest| in_app(it.tenant, it.volume).with_all(id(it.id)))
        }
        "VolumeLifecycle/PurgeApp" => decode(message).map(|it: v1::AppRequest| in_app(it.tenant, it.app)),
        "VolumeLifecycle/Reset" => decode(message).map(|it: v1::VolumeRequest| in_app(it.tenant, it.volume)),
        _ => None,
    }
}

fn of_backups(method: &str, message: &Bytes) -> Option<Subject> {
    let of_volume = |tenant: String, volume: String| match volume.is_empty() {
        true => whole_scope(tenant).or_cluster(),
        false => in_app(tenant, volume),
    };
    match method {
        "Backups/Run" | "Backups/Verify" => {
            decode(message).map(|it: v1::BackupSelection| of_volume(it.tenant, it.volume))
        }
        "Backups/Restore" => decode(message).map(|it: v1::RestoreBackupRequest| {
            let subject = of_volume(it.tenant, it.volume).with(&it.backup_id).with(flag("lost", it.lost));
            subject.with(flag("to", !it.to.is_empty())).with(&it.to).with(flag("dry run", it.dry_run))
        }),
        "Backups/Remove" => decode(message).map(|it: v1::RemoveBackupsRequest| {
            of_volume(it.tenant, it.volume).with(&it.backup_id).with(flag("all", it.all))
        }),
        "Backups/SetStore" => {
            decode(message).map(|it: Name| whole_scope(String::new()).with(without_credentials(&it.name)))
        }
        "Backups/TurnOff" | "Backups/GetPassword" => Some(whole_scope(String::new())),
        _ => None,
    }
}

fn of_location(location: v1::VolumeLocation) -> Subject {
    let node = (!location.node.is_empty()).then(|| format!("to {}", location.node));
    in_app(location.tenant, location.volume).with_all(node)
}

fn of_access(method: &str, message: &Bytes, state: &ClusterState) -> Option<Subject> {
    Some(match method {
        "Access/Login" => {
            let it: v1::LoginRequest = decode(message)?;
            Subject { user: Some(it.name).filter(|name| !name.is_empty()), ..redeeming(&it.token_id, state) }
        }
        "Access/Join" => {
            let it: v1::JoinRequest = decode(message)?;
            let node = it.facts.map(|facts| facts.name);
            Subject { target: node.clone().unwrap_or_default(), user: node, ..redeeming(&it.token_id, state) }
        }
        "Tenants/Join" => redeeming(&decode::<Name>(message)?.name, state),
        "Tokens/Create" => {
            let it: v1::CreateTokenRequest = decode(message)?;
            let subject = Subject::default().with(&enum_word(it.kind().as_str_name()));
            match it.grant {
                Some(grant) => {
                    let lifetime =
                        it.login_lifetime_s.map(|seconds| format!("logins expire after {seconds}s"));
                    let subject = subject.with(&enum_word(grant.role().as_str_name())).with_all(lifetime);
                    Subject { tenant: grant.tenant, app: grant.app.unwrap_or_default(), ..subject }
                }
                None => subject.or_cluster(),
            }
        }
        "Tokens/Revoke" => {
            // The request may contain the whole token, or part of it.
            let written = decode::<Name>(message)?.name;
            let known =
                redeeming(&written.parse::<nodectl_pki::Token>().map_or(written, |token| token.id), state);
            named(known.tenant, known.target).or_cluster()
        }
        "SshKeys/Add" => {
            let it: v1::AddSshKeysRequest = decode(message)?;
            let keys = crate::git::keys::parse(&it.public_keys).unwrap_or_default();
            let first = keys.first().map(|(fingerprint, _)| fingerprint.to_string());
            Subject {
                defaults_to_cluster: it.app.is_empty(),
                app: it.app,
                target: first.filter(|_| it.name.is_empty()).unwrap_or(it.name),
                ..Subject::default()
            }
            .with_all(keys.iter().map(|(fingerprint, _)| fingerprint))
        }
        "SshKeys/Remove" => named(String::new(), decode::<Name>(message)?.name).or_cluster(),
        "Tenants/Create" | "Tenants/SetQuota" => {
            // Both requests have the same fields.
            let it: v1::SetQuotaRequest = decode(message)?;
            named(it.name.clone(), it.name)
                .with_all(super::tenant_subjects::limits(it.quota.unwrap_or_default()))
        }
        "Tenants/Remove" => decode(message).map(|it: Name| named(it.name.clone(), it.name))?,
        "Tenants/RemoveUser" => {
            decode(message).map(|it: v1::RemoveUserRequest| named(it.tenant, it.user).or_cluster())?
        }
        "Tenants/SetRole" => {
            let it: v1::SetRoleRequest = decode(message)?;
            let role = enum_word(it.role().as_str_name());
            named(it.tenant, it.user).with(&role).or_cluster()
        }
        _ => return None,
    })
}

/// An unknown id is not recorded, because it may be a secret in the wrong field.
fn redeeming(token_id: &str, state: &ClusterState) -> Subject {
    let token = state.tokens.get(token_id);
    let grant = token.and_then(|token| token.grant.as_ref());
    let subject = Subject {
        tenant: grant.map(|grant| grant.tenant.to_string()).unwrap_or_default(),
        target: token.map(|token| token.id.clone()).unwrap_or_default(),
        token: token.map(|token| token.id.clone()),
        ..Subject::default()
    };
    subject.with_all(grant.map(|grant| format!("as {}", grant.role)))
}

fn of_sign_in(method: &str, message: &Bytes) -> Option<Subject> {
    Some(match method {
        "SignIn/MapGroup" | "SignIn/UnmapGroup" => {
            let it: v1::GroupMapping = decode(message)?;
            let role = enum_word(it.role().as_str_name());
            named(it.tenant, it.group).with(&role).with(flag("administrator", it.is_administrator))
        }
        "SignIn/SetProvider" => {
            whole_scope(String::new()).with(without_credentials(&decode::<Name>(message)?.name))
        }
        _ => whole_scope(String::new()),
    })
}

fn of_network(method: &str, message: &Bytes) -> Option<Subject> {
    Some(match method {
        "Network/Allow" | "Network/Revoke" => decode(message)
            .map(|it: v1::AllowanceRequest| in_app(it.tenant, it.app).with("from").with(&it.source))?,
        "Network/SetOptions" => {
            let it: v1::SetNetworkOptionsRequest = decode(message)?;
            whole_scope(it.tenant)
                .with_all(it.declared_callers_only.map(|is_on| format!("declared_callers_only={is_on}")))
                .with_all(it.egress.map(|limit| format!("egress=[{}]", limit.groups.join(","))))
                .with(flag("egress=any", it.remove_egress_limit))
        }
        "Network/SetGroup" => decode(message)
            .map(|it: v1::SetCidrGroupRequest| named(it.tenant, it.name).with_all(it.ranges))?,
        "Network/RemoveGroup" => {
            decode(message).map(|it: v1::RemoveCidrGroupRequest| named(it.tenant, it.name))?
        }
        _ => return None,
    })
}

fn of_logs(method: &str, message: &Bytes) -> Option<Subject> {
    Some(match method {
        "Logs/SetRetention" => decode(message).map(|it: TenantAndName| in_app(it.tenant, it.name))?,
        "Logs/SetDefaultRetention" => whole_scope(String::new()),
        "Logs/AddSink" => decode(message).map(|it: TenantAndName| named(it.tenant, it.name))?.or_cluster(),
        "Logs/RemoveSink" => named(String::new(), decode::<Name>(message)?.name).or_cluster(),
        _ => return None,
    })
}

fn of_cluster(method: &str, message: &Bytes) -> Option<Subject> {
    Some(match method {
        "Nodes/SetMode" => {
            let it: v1::SetNodeModeRequest = decode(message)?;
            let modes = [("cordoned", it.cordoned), ("draining", it.draining)];
            let modes = modes.into_iter().filter_map(|(name, is_on)| Some(format!("{name}={}", is_on?)));
            named(String::new(), it.node).with_all(modes)
        }
        "Nodes/Label" => {
            let it: v1::LabelNodeRequest = decode(message)?;
            named(String::new(), it.node).with_names("set", it.set.keys()).with_names("remove", &it.remove)
        }
        "Cluster/Backup" => {
            let it: v1::BackupRequest = decode(message)?;
            whole_scope(String::new())
                .with(flag("with images", it.with_images))
                .with(flag("with volumes", it.with_volumes))
        }
        "Addresses/Add" | "Addresses/Remove" => named(String::new(), decode::<Name>(message)?.name),
        "Priorities/SetLimit" => {
            let it: v1::PriorityLimit = decode(message)?;
            named(it.tenant.clone(), it.tenant).with(&format!("limit={}", it.limit))
        }
        "Rebalancer/Step" => {
            whole_scope(String::new()).with(flag("dry run", decode::<v1::RebalanceRequest>(message)?.dry_run))
        }
        "Ingress/SetOptions" => {
            whole_scope(String::new()).with_names("set", decode::<v1::IngressOptions>(message)?.values.keys())
        }
        "Alerts/Unsilence" => {
            let id = decode::<Name>(message)?.name;
            named(String::new(), id.clone()).with("silence").with(&id).or_cluster()
        }
        "Ingress/AddCertificate"
        | "Ingress/RemoveCertificate"
        | "Ingress/RenewCertificate"
        | "Alerts/SetReceiver"
        | "Alerts/RemoveReceiver"
        | "Alerts/TestReceiver"
        | "Nodes/Remove"
        | "Upgrades/Stage"
        | "Upgrades/Activate" => named(String::new(), decode::<Name>(message)?.name).or_cluster(),
        "Cluster/SetRecoveryKey" | "Rebalancer/Configure" | "Upgrades/Upload" => whole_scope(String::new()),
        _ => return None,
    })
}

/// The reason is left out, like all free text. A subject without `/` may be an app or a node; the command tells.
fn of_silence(request: v1::SilenceAlertsRequest) -> Subject {
    let v1::SilenceAlertsRequest { tenant, app, rule, subject, alert_id, all, duration_ms, .. } = request;
    let first_part = subject.split('/').next().unwrap_or_default();
    let app = if app.is_empty() && subject.contains('/') { first_part.to_owned() } else { app };

    let target = [&subject, &alert_id, &app].into_iter().find(|text| !text.is_empty()).cloned();
    let duration = (duration_ms > 0).then(|| format!("for {}", Span(Duration::from_millis(duration_ms))));
    Subject { is_whole_scope: target.is_none(), app, ..named(tenant, target.unwrap_or_default()) }
        .with(&rule)
        .with(&alert_id)
        .with(flag("all", all))
        .with_all(duration)
        .or_cluster()
}

impl Subject {
    /// Appends to the detail.
    pub(super) fn with(mut self, text: &str) -> Self {
        if !self.detail.is_empty() && !text.is_empty() {
            self.detail.push(' ');
        }
        self.detail.push_str(text);
        self
    }

    pub(super) fn with_all(self, texts: impl IntoIterator<Item = impl AsRef<str>>) -> Self {
        texts.into_iter().fold(self, |subject, text| subject.with(text.as_ref()))
    }

    fn with_names<'a>(self, verb: &str, names: impl IntoIterator<Item = &'a String>) -> Self {
        let names: Vec<&str> = names.into_iter().map(|name| first_word(name)).collect();
        self.with(flag(verb, !names.is_empty())).with_all(names)
    }

    fn or_cluster(self) -> Self {
        Self { defaults_to_cluster: true, ..self }
    }
}

pub(super) fn whole_scope(tenant: String) -> Subject {
    Subject { tenant, is_whole_scope: true, ..Subject::default() }
}

pub(super) fn named(tenant: String, target: String) -> Subject {
    Subject { tenant, target, ..Subject::default() }
}

/// `target` starts with an app's name, as `shop/web.1` does.
pub(super) fn in_app(tenant: String, target: String) -> Subject {
    Subject { app: target.split('/').next().unwrap_or_default().to_owned(), ..named(tenant, target) }
}

pub(super) fn decode<M: Message + Default>(message: &Bytes) -> Option<M> {
    M::decode(message.clone()).ok()
}

fn flag(text: &str, is_set: bool) -> &str {
    if is_set { text } else { "" }
}

/// Drops a value that was typed with its name, as in `KEY=value`.
fn first_word(text: &str) -> &str {
    text.trim_start().split(|c: char| c == '=' || c.is_whitespace()).next().unwrap_or_default()
}

/// Drops `user:password@` from an image or a registry, but keeps `@sha256:…`.
pub(super) fn without_credentials(name: &str) -> &str {
    let end = name.find("@sha256:").unwrap_or(name.len());
    name[..end].rfind('@').map_or(name, |at| &name[at + 1..])
}

/// `owner` for `TENANT_ROLE_OWNER`, and nothing for an unset value.
fn enum_word(name: &str) -> String {
    name.rsplit('_').next().filter(|word| *word != "UNKNOWN").unwrap_or_default().to_lowercase()
}
