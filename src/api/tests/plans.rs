//! Compares the plan of each method in `plans.txt` with the state before and after the real call.

use super::{World, node_facts};
use crate::public::dry_runs::METHODS;
use bytes::Bytes;
use nodectl_model::ClusterState;
use nodectl_model::app::describe::differences;
use nodectl_model::cluster::members::{Token, TokenKind};
use nodectl_model::command::{Action, NodeFacts};
use nodectl_model::ids::{NodeId, NodeName, TenantName};
use nodectl_model::instance::Desired;
use nodectl_model::tenant::rights::{Grant, Role};
use nodectl_proto::raw::RawClient;
use nodectl_proto::{rpc, v1};
use prost::Message;
use prost_reflect::DynamicMessage;
use std::collections::{BTreeMap, BTreeSet};
use tonic::Status;

/// A part of the state by its kind and name, with a value that changes when it does.
type Facts = BTreeMap<(Kind, String), String>;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    App,
    Stop,
    Release,
    Setting,
    Rollout,
    Count,
    Instances,
    Variable,
    Secret,
    Volume,
    Trash,
    Node,
    Token,
    Login,
    Tenant,
    Dependency,
    Value,
    Stack,
    Quota,
    Receiver,
    Destination,
    Sink,
    Key,
}

impl Kind {
    /// A line of the plan names a change if it has the fact's name and one of these.
    fn words(self) -> &'static [&'static str] {
        match self {
            Self::App => &["is removed", "Creates"],
            Self::Stop => &["until it is started", "Starts", "is removed"],
            Self::Release => &["replaces", "runs v", "is removed", "Creates"],
            Self::Setting => &["differs"],
            Self::Rollout => &["rollout of", "gets all traffic"],
            Self::Count => &["Sets the number of instances"],
            Self::Instances => &["Replaces", "Stops", "Starts"],
            Self::Variable => &["Sets", "Deletes"],
            Self::Secret => &["the secret"],
            Self::Volume | Self::Trash => &["trash", "deleted"],
            Self::Node => &["Node "],
            Self::Token => &["is revoked"],
            Self::Login => &["The login of", "The roles of"],
            Self::Tenant => &["Tenant "],
            Self::Dependency => &["The dependency of"],
            Self::Value => &["the values"],
            Self::Stack => &["Deletes"],
            Self::Quota => &["The quota of"],
            Self::Receiver => &["gets no more", "is blocked"],
            Self::Destination => &["is no longer allowed"],
            Self::Sink => &["Log sink "],
            Self::Key => &["can no longer push"],
        }
    }
}

fn table() -> String {
    std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/plans.txt")).unwrap()
}

#[test]
fn every_method_with_a_dry_run_has_a_case() {
    let table = table();
    let lines = table.lines().map(|line| line.split(' ').collect::<Vec<_>>());
    let cases = lines.filter(|words| matches!(words[0], "check" | "uncompared"));
    assert_eq!(
        BTreeSet::from_iter(cases.map(|words| words[1])),
        BTreeSet::from_iter(METHODS.iter().copied())
    );
}

#[tokio::test]
async fn nothing_changes_that_the_plan_has_not_named() {
    let table = table();
    let mut blocks =
        table.split("\n\n").filter(|block| block.contains("\ngiven ") || block.contains("check "));
    let shared = blocks.next().unwrap();

    let mut faults = Vec::new();
    for block in blocks {
        let world = World::new().await;
        for line in shared.lines().chain(block.lines()).filter(|line| !line.starts_with('#')) {
            let found = perform(&world, line).await.unwrap_or_else(|error| vec![error.to_string()]);
            faults.extend(found.into_iter().map(|fault| format!("{line}\n    {fault}")));
        }
    }
    assert!(faults.is_empty(), "{}", faults.join("\n"));
}

/// Takes one step of the table, and returns the faults that it finds.
async fn perform(world: &World, line: &str) -> Result<Vec<String>, Status> {
    let (verb, rest) = line.split_once(' ').unwrap();
    let (method, json) = rest.split_once(' ').unwrap_or((rest, "{}"));
    match verb {
        "check" => return check(world, method, encode(method, json)).await,
        "given" => drop(call(world, method, encode(method, json)).await?),
        "deploy" => drop(world.deploy(&rest.replace("; ", "\n")).await?),
        "image" => world.name_image(method, &world.host.add_image_with_variable(json)),
        "node" => {
            let name = NodeName::new(method).unwrap();
            world.propose(Action::RegisterNode(NodeFacts {
                id: NodeId(2),
                name,
                raft_id: None,
                ..node_facts()
            }));
        }
        "owner" => add_owner(world, method, json),
        _ => panic!("unknown step: {line}"),
    }
    world.advance();
    Ok(Vec::new())
}

/// Logs `name` in as an owner of `tenant`, with the token `t0ken`.
fn add_owner(world: &World, name: &str, tenant: &str) {
    let grant = Grant { tenant: TenantName::new(tenant).unwrap(), role: Role::Owner, app: None };
    world.propose(Action::CreateToken(Token {
        id: "t0ken".into(),
        kind: TokenKind::Operator,
        secret_hash: [1; 32],
        created_at: world.store.state().now,
        created_by: String::new(),
        expires_at: None,
        uses_left: None,
        used: 0,
        grant: Some(grant),
        more_grants: Vec::new(),
        login_lifetime: None,
        sponsor: None,
        owners: Vec::new(),
        ended_sessions: Vec::new(),
        is_personal: false,
        ends_logins: false,
        trust: None,
    }));
    world.propose(Action::Login {
        token: "t0ken".into(),
        secret_hash: [1; 32],
        operator: 7,
        name: name.into(),
    });
}

async fn check(world: &World, method: &str, request: Bytes) -> Result<Vec<String>, Status> {
    let before = world.store.state();
    let listed_before = listed_facts(world).await?;
    let dry_run =
        v1::DryRunRequest { method: method.to_owned(), request: request.clone(), assumes_consent: false };
    let plan = call(world, rpc::dry_runs::SHOW.name, dry_run.encode_to_vec().into()).await?;
    let plan = v1::DryRun::decode(plan).unwrap();
    assert!(world.store.state() == before, "the dry run of {method} changed the state");

    call(world, method, request).await?;
    world.advance();
    let after = world.store.state();

    let mut lines = plan.effects;
    for app in &plan.apps {
        lines.extend(app.differences.iter().map(|it| format!("{} {} differs", app.app, it.key)));
    }
    let mut changed = changes(&facts(&before), &facts(&after));
    changed.extend(changes(&listed_before, &listed_facts(world).await?));
    // A secret that outlasts its database is not new, though it is a fact only from then on.
    for (id, _) in before.secrets.iter().filter(|(id, _)| before.database_with_secret(id).is_some()) {
        changed.remove(&(Kind::Secret, id.to_string()));
    }
    let mut faults = Vec::from_iter(changed.is_empty().then(|| "the case changes nothing".to_owned()));
    for (kind, name) in changed {
        let names_it =
            |line: &String| line.contains(&name) && kind.words().iter().any(|word| line.contains(word));
        faults.extend((!lines.iter().any(names_it)).then(|| format!("{kind:?} {name} is not in {lines:?}")));
    }

    let is_counted = lines.iter().all(|line| !line.starts_with("Replaces the instances"));
    let ended = running(&before).difference(&running(&after)).count();
    let counts =
        lines.iter().filter_map(|line| line.strip_prefix("Stops ").or(line.strip_prefix("Replaces ")));
    let announced: usize = counts.filter_map(|rest| rest.split(' ').next()?.parse::<usize>().ok()).sum();
    faults.extend(
        (is_counted && ended != announced)
            .then(|| format!("{ended} instances ended, but the plan is {lines:?}")),
    );
    Ok(faults)
}

/// The facts that only the API can read from the state.
async fn listed_facts(world: &World) -> Result<Facts, Status> {
    let mut facts = Facts::new();
    let receivers = call(world, rpc::alerts::LIST_RECEIVERS.name, Bytes::new()).await?;
    for receiver in v1::AlertReceiverList::decode(receivers).unwrap().receivers {
        facts.insert((Kind::Receiver, receiver.name), receiver.error);
    }
    let keys = call(world, rpc::ssh_keys::LIST.name, Bytes::new()).await?;
    for key in v1::SshKeyList::decode(keys).unwrap().keys {
        facts.insert((Kind::Key, key.fingerprint), key.name);
    }
    Ok(facts)
}

fn changes(before: &Facts, after: &Facts) -> BTreeSet<(Kind, String)> {
    let is_change = |fact: &&(Kind, String)| match fact.0 {
        // They come and go with their app or release.
        Kind::Setting | Kind::Rollout | Kind::Count
            if !has_app_of(fact, before) || !has_app_of(fact, after) =>
        {
            false
        }
        Kind::Rollout | Kind::Volume if !before.contains_key(*fact) => false,
        _ => before.get(*fact) != after.get(*fact),
    };
    before.keys().chain(after.keys()).filter(is_change).cloned().collect()
}

fn has_app_of((_, name): &(Kind, String), facts: &Facts) -> bool {
    facts.contains_key(&(Kind::App, name.split([' ', '/']).next().unwrap().to_owned()))
}

fn running(state: &ClusterState) -> BTreeSet<String> {
    state.instances().filter(|it| it.desired == Desired::Run).map(|it| format!("{:?}", it.id)).collect()
}

fn facts(state: &ClusterState) -> Facts {
    let mut facts = Facts::new();
    let mut add =
        |kind: Kind, name: String, value: String| facts.entry((kind, name)).or_default().push_str(&value);
    for app in state.apps.values().filter(|app| !app.removing) {
        let name = app.key.to_string();
        add(Kind::App, name.clone(), String::new());
        add(Kind::Release, name.clone(), format!("{:?}", app.target));
        if app.stopped {
            add(Kind::Stop, name.clone(), String::new());
        }
        for (process, count) in &app.scale {
            add(Kind::Count, format!("{name}/{process}"), count.to_string());
        }
        if let Some(deployment) = app.deployment.and_then(|id| state.deployments.get(&(app.key.clone(), id)))
        {
            add(Kind::Rollout, name.clone(), deployment.paused_at.is_some().to_string());
        }
        if let Some(release) = app.target.and_then(|number| state.release(&app.key, number)) {
            for setting in differences(None, &release.spec) {
                add(Kind::Setting, format!("{name} {}", setting.key), setting.after.unwrap().value);
            }
        }
    }
    for instance in state.instances().filter(|it| it.desired == Desired::Run) {
        add(Kind::Instances, format!("{}/{}", instance.app, instance.process), format!("{:?}", instance.id));
    }

    for config in state.configs.values() {
        for (name, value) in &config.values {
            add(Kind::Variable, name.to_string(), format!("{value:?}"));
        }
        for (name, secret) in &config.secrets {
            add(Kind::Variable, name.to_string(), format!("{secret:?}"));
        }
    }
    let shared = state.secrets.iter().filter(|(id, _)| !id.name.is_dependency_value());
    for (id, secret) in shared
        .filter(|(id, _)| state.owner_of_secret(id).is_none() && state.database_with_secret(id).is_none())
    {
        add(Kind::Secret, id.to_string(), format!("{:?}", secret.versions.keys().last()));
    }
    for (key, record) in state.volumes.iter() {
        add(Kind::Volume, key.to_string(), format!("{:?} {:?}", record.created_at, record.node));
    }
    for (key, id) in state.trash.keys() {
        add(Kind::Trash, key.to_string(), format!("{id:?}"));
    }

    for node in state.nodes.values() {
        add(Kind::Node, node.name.to_string(), format!("{} {}", node.cordoned, node.draining));
    }
    for id in state.tokens.keys() {
        add(Kind::Token, id.clone(), String::new());
    }
    for login in state.operators.values() {
        add(Kind::Login, login.name.clone(), format!("{:?}", login.memberships));
    }
    for (name, _) in state.settings_under(nodectl_model::tenant::PREFIX) {
        add(Kind::Tenant, name.to_owned(), String::new());
        let quota = state.tenant(&TenantName::new(name).unwrap()).quota;
        if !quota.is_unlimited() {
            add(Kind::Quota, name.to_owned(), quota.to_string());
        }
    }
    for destination in nodectl_controller::alert::destination::list(state) {
        add(Kind::Destination, destination, String::new());
    }
    for (name, _) in state.settings_under(nodectl_model::cluster::services::LOG_SINKS) {
        add(Kind::Sink, name.to_owned(), String::new());
    }
    for (key, request) in state.requests_to_tenant(&TenantName::default_tenant()) {
        add(Kind::Dependency, key.consumer.qualified(), request.status.to_string());
        for name in request.variables {
            add(Kind::Value, name, String::new());
        }
    }
    for stack in state.stacks_of(Some(&TenantName::default_tenant())) {
        add(Kind::Stack, stack.id.to_string(), String::new());
    }
    facts
}

fn encode(method: &str, json: &str) -> Bytes {
    let input =
        crate::schema::method(method).unwrap_or_else(|| panic!("there is no method {method}")).input();
    let message = DynamicMessage::deserialize(input, &mut serde_json::Deserializer::from_str(json));
    message.unwrap_or_else(|error| panic!("{method} {json}: {error}")).encode_to_vec().into()
}

async fn call(world: &World, method: &str, request: Bytes) -> Result<Bytes, Status> {
    let mut replies =
        RawClient::from_channel(world.channel.clone()).call(method, vec![request], false).await?;
    Ok(replies.message().await?.unwrap_or_default())
}
