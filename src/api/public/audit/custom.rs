//! The parts of audit entries that templates cannot express, for methods with `(audit) = { custom: true }`.
//!
//! Only names and counts are taken. Values of variables, secrets, manifests, input and the arguments of
//! commands are not.

use super::subject::{Subject, first_word, in_app, named, without_credentials};
use crate::public::edits::domains::read_host;
use crate::public::workloads::rollout::deploy::app_of_image;
use bytes::Bytes;
use nodectl_controller::alert::destination::Destination;
use nodectl_model::app::job::schedule::format_time;
use nodectl_model::syntax::quantity::Span;
use nodectl_model::{ClusterState, task};
use nodectl_proto::v1::{self, config_key::Owner, deploy_request::Source, task_start::Work};
use prost::Message;
use std::time::Duration;

/// The first field of a message, so that decoding makes no copy of the secret after it.
#[derive(Clone, PartialEq, Message)]
struct TokenId {
    #[prost(string, tag = "1")]
    id: String,
}

/// Completes `declared`, which the method's templates gave. `None` for a malformed message.
pub(super) fn complete(
    method: &str,
    message: &Bytes,
    declared: Subject,
    state: &ClusterState,
) -> Option<Subject> {
    Some(match method {
        "Access/Join" => of_join(decode(message)?, state),
        "Access/Login" => of_login(decode(message)?, state),
        "Alerts/Silence" => of_silence(decode(message)?),
        "Apps/Deploy" | "Apps/Plan" => of_deploy(decode(message)?),
        "Apps/Scale" => declared.with_all(counts(decode(message)?)),
        "Apps/SetTraffic" => {
            let weights = decode::<v1::TrafficRequest>(message)?.weights;
            declared.with_all(weights.iter().map(|(release, weight)| format!("v{release}={weight}")))
        }
        "Config/Change" => of_config_change(decode(message)?),
        "DatabaseAdmin/Restore" => match decode::<v1::CopyDatabaseRequest>(message)? {
            request if request.replaces_new => {
                in_app(request.tenant, request.new_name).with("from").with(&request.name)
            }
            _ => declared,
        },
        "DatabaseArchives/Restore" | "DatabaseArchives/Fork" => {
            let v1::CopyDatabaseRequest { at_us, mask, .. } = decode(message)?;
            let time = at_us.map(|at_us| format!("as of {}", format_time(at_us / 1000, "UTC")));
            declared.with_all(time).with_all(mask.map(|_| "masked"))
        }
        "Edits/AddDomain" | "Edits/RemoveDomain" => with_domains(declared, decode(message)?),
        "Instances/Exec" => match decode::<v1::ExecInput>(message)?.input {
            Some(v1::exec_input::Input::Start(start)) => of_exec(start),
            _ => declared,
        },
        "Network/SetOptions" => with_egress(declared, decode(message)?),
        "Previews/Remove" => {
            let v1::RemovePreviewRequest { tenant, app, name, .. } = decode(message)?;
            if app.is_empty() { in_app(tenant, name) } else { in_app(tenant, app).with(&name) }
        }
        "Registry/Pull" => Subject { detail: declared.detail, ..of_pull(decode(message)?) },
        // Text that is no destination may be a receiver's URL, with its password.
        "SelfService/AddDestination" | "SelfService/RemoveDestination" => {
            let written = decode::<v1::AlertDestination>(message)?.destination;
            declared.with_all(Destination::parse(&written).ok().map(|valid| valid.to_string()))
        }
        "SshKeys/Add" => of_ssh_keys(decode(message)?),
        "Stacks/Build" => of_stack(declared, decode::<v1::BuildStackRequest>(message)?.stack),
        "Stacks/Rebuild" => match &decode::<v1::RebuildRequest>(message)?.apps[..] {
            [app] => in_app(declared.tenant, app.clone()),
            _ => declared,
        },
        "Stacks/Remove" => of_stack(declared, decode::<v1::RemoveStackRequest>(message)?.stack),
        // A script may hold credentials.
        "Stacks/Set" => {
            let v1::SetStackRequest { stack, base, script, .. } = decode(message)?;
            of_stack(declared, stack)
                .with_all(base.map(|base| format!("on {}", without_credentials(&base))))
                .with(flag("with a script", script.is_some()))
        }
        "Tasks/Cancel" => {
            let task = state.task(&declared.target).filter(|task| task.kind != task::Kind::Build);
            // The call's tenant is not known yet, and the app of another tenant must not be named.
            Subject { task: task.map(|task| (task.tenant, task.owner)), ..declared }
        }
        "Tasks/Start" => of_task(decode::<v1::TaskInput>(message)?.start.unwrap_or_default()),
        "Tenants/Join" => redeeming(&decode::<TokenId>(message)?.id, state),
        "Tokens/AddTrust" => of_new_trust(declared, decode(message)?),
        "Tokens/Create" => of_new_token(decode(message)?),
        "Tokens/Revoke" => {
            // The request may contain the whole token, or part of it.
            let written = decode::<TokenId>(message)?.id;
            let known =
                redeeming(&written.parse::<nodectl_pki::Token>().map_or(written, |token| token.id), state);
            named(known.tenant, known.target).or_cluster()
        }
        "Tunnels/Copy" => {
            let path = decode::<v1::CopyInput>(message)?.start.unwrap_or_default().path;
            declared.with(&path.escape_debug().to_string())
        }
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

fn of_pull(request: v1::PullRequest) -> Subject {
    let Manifest { app, image } = match request.source {
        Some(v1::pull_request::Source::Image(image)) => Manifest { app: String::new(), image },
        Some(v1::pull_request::Source::Manifest(file)) => toml::from_str(&file.text).unwrap_or_default(),
        None => Manifest::default(),
    };
    let target = if image.is_empty() { app.clone() } else { without_credentials(&image).to_owned() };
    Subject { app, ..named(request.tenant, target) }
}

fn counts(request: v1::ScaleRequest) -> impl Iterator<Item = String> {
    let fixed = request.counts.into_iter().map(|(process, count)| format!("{process}={count}"));
    fixed.chain(request.autoscale.into_iter().map(|process| format!("{process}=auto")))
}

fn of_task(start: v1::TaskStart) -> Subject {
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
        .with_all((!start.sidecar.is_empty()).then(|| format!("in sidecar {}", first_word(&start.sidecar))))
        .with(flag("with a terminal", start.terminal))
}

fn of_config_change(request: v1::ChangeConfigRequest) -> Subject {
    of_config_key(request.key.unwrap_or_default())
        .with(flag("set", !request.set.is_empty()))
        .with_all(request.set.keys().map(|name| first_word(name)))
        .with(flag("unset", !request.unset.is_empty()))
        .with_all(request.unset.iter().map(|name| first_word(name)))
}

pub(super) fn of_config_key(key: v1::ConfigKey) -> Subject {
    match key.owner {
        Some(Owner::App(app)) => in_app(key.tenant, app),
        Some(Owner::Set(set)) => named(key.tenant, format!("set {set}")),
        None => named(key.tenant, String::new()),
    }
}

fn with_domains(declared: Subject, request: v1::DomainRequest) -> Subject {
    let hosts = request.hosts.iter().flat_map(|list| list.split(',')).filter_map(|host| read_host(host).ok());
    let options = request.options.unwrap_or_default();
    declared.with_all(hosts).with(flag("dry run", options.dry_run)).with(flag("forced", options.force))
}

fn with_egress(declared: Subject, request: v1::SetNetworkOptionsRequest) -> Subject {
    declared
        .with_all(request.egress.map(|limit| format!("egress=[{}]", limit.groups.join(","))))
        .with(flag("egress=any", request.remove_egress_limit))
}

fn of_stack(declared: Subject, stack: Option<v1::StackRequest>) -> Subject {
    Subject { defaults_to_cluster: stack.is_some_and(|stack| stack.cluster), ..declared }
}

fn of_login(request: v1::LoginRequest, state: &ClusterState) -> Subject {
    Subject {
        user: Some(request.name).filter(|name| !name.is_empty()),
        ..redeeming(&request.token_id, state)
    }
}

fn of_join(request: v1::JoinRequest, state: &ClusterState) -> Subject {
    let node = request.facts.map(|facts| facts.name);
    Subject { target: node.clone().unwrap_or_default(), user: node, ..redeeming(&request.token_id, state) }
}

fn of_new_token(request: v1::CreateTokenRequest) -> Subject {
    let subject = Subject::default().with(&enum_word(request.kind().as_str_name()));
    match request.grant {
        Some(grant) => {
            let lifetime = request.login_lifetime_s.map(|seconds| format!("logins expire after {seconds}s"));
            let subject = subject.with(&enum_word(grant.role().as_str_name())).with_all(lifetime);
            let subject = subject.with_all(request.more_grants.iter().map(role_and_app));
            Subject { tenant: grant.tenant, app: grant.app.unwrap_or_default(), ..subject }
        }
        None if request.is_administrator => subject.with("administrator").or_cluster(),
        None => subject.or_cluster(),
    }
}

fn of_new_trust(declared: Subject, request: v1::AddTrustRequest) -> Subject {
    let tenant = request.grants.first().map(|grant| grant.tenant.clone()).unwrap_or_default();
    Subject { tenant, defaults_to_cluster: request.is_administrator, ..declared }
        .with(flag("administrator", request.is_administrator))
        .with_all(request.grants.iter().map(role_and_app))
        .with_all(request.claims.iter().map(|(name, value)| format!("{name}={value}")))
}

fn role_and_app(grant: &v1::Grant) -> String {
    format!("{}:{}", enum_word(grant.role().as_str_name()), grant.app.as_deref().unwrap_or("*"))
}

fn of_ssh_keys(request: v1::AddSshKeysRequest) -> Subject {
    let keys = crate::git::keys::parse(&request.public_keys).unwrap_or_default();
    let first = keys.first().map(|(fingerprint, _)| fingerprint.to_string());
    Subject {
        defaults_to_cluster: request.app.is_empty(),
        app: request.app,
        target: first.filter(|_| request.name.is_empty()).unwrap_or(request.name),
        ..Subject::default()
    }
    .with_all(keys.iter().map(|(fingerprint, _)| fingerprint))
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

fn decode<M: Message + Default>(message: &Bytes) -> Option<M> {
    M::decode(message.clone()).ok()
}

fn flag(text: &str, is_set: bool) -> &str {
    if is_set { text } else { "" }
}

/// `owner` for `TENANT_ROLE_OWNER`, and nothing for an unset value.
fn enum_word(name: &str) -> String {
    name.rsplit('_').next().filter(|word| *word != "UNKNOWN").unwrap_or_default().to_lowercase()
}
