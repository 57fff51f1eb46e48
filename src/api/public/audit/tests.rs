//! The audit log through the API, and the fields that it takes from requests.

use super::{recorder, subject};
use crate::auth::table;
use crate::schema::POOL;
use crate::tests::{World, soon};
use bytes::Bytes;
use nodectl_model::ClusterState;
use nodectl_model::audit::AuditQuery;
use nodectl_proto::v1::{self, audit_client::AuditClient};
use prost::Message;
use prost_reflect::{DynamicMessage, Kind, MessageDescriptor, Value};
use std::sync::atomic::Ordering::Relaxed;
use tonic::Code;

const SECRET: &str = "hunter2";
const MANIFEST: &str = "app = 'shop'\nenv.KEY = 'hunter2'\nprocess.web.port = 80";

fn stop(app: &str) -> v1::AppRequest {
    v1::AppRequest { app: app.into(), ..Default::default() }
}

/// Each entry as one line, oldest first.
fn lines(world: &World) -> Vec<String> {
    let state = world.store.state();
    let entries = state.audit.find(&AuditQuery::default(), usize::MAX);
    let line = |it: &&nodectl_model::audit::AuditEntry| {
        format!("{} {} {} {:?} {}", it.method, it.target, it.detail, it.outcome, it.reason).trim().to_owned()
    };
    entries.iter().rev().map(line).collect()
}

async fn wait_for_lines(world: &World, expected: &[&str]) {
    let mut views = crate::Store::watch(&*world.store);
    soon("the entries", async {
        while lines(world) != expected {
            views.changed().await;
        }
    })
    .await;
}

#[test]
fn every_recorded_method_has_a_subject() {
    let files = prost_types::FileDescriptorSet::decode(nodectl_proto::DESCRIPTORS).unwrap().file;
    let mut missing = Vec::new();
    for service in files.iter().flat_map(|file| &file.service) {
        for method in &service.method {
            let name = format!("{}/{}", service.name(), method.name());
            let Some(rule) = table::rule(service.name(), method.name()) else { continue };
            let subject = subject::of_request(&name, &Bytes::new(), &ClusterState::default());
            if recorder::is_recorded(&name, rule.is_read_only) && subject.is_none() {
                missing.push(name);
            }
        }
    }
    assert!(missing.is_empty(), "add these to custom.rs: {missing:?}");
}

/// Sets every text field of a message and of the messages in it, but only the first field of a `oneof`.
fn filled(descriptor: MessageDescriptor) -> DynamicMessage {
    let mut message = DynamicMessage::new(descriptor.clone());
    for field in descriptor.fields().filter(|field| !field.is_map()) {
        let value = match field.kind() {
            _ if field
                .containing_oneof()
                .is_some_and(|oneof| oneof.fields().any(|it| message.has_field(&it))) =>
            {
                continue;
            }
            Kind::String if field.name() == "text" => Value::String("app = 'shop'".into()),
            Kind::String => Value::String("shop".into()),
            Kind::Message(inner) if inner != descriptor => Value::Message(filled(inner)),
            _ => continue,
        };
        message.set_field(&field, if field.is_list() { Value::List(vec![value]) } else { value });
    }

    message
}

#[test]
fn every_recorded_method_names_its_target() {
    // Their targets are tokens, which must exist or are made by the call.
    let named_later = ["Tenants/Join", "Tokens/Create", "Tokens/Revoke"];

    let mut unnamed = Vec::new();
    for method in POOL.services().flat_map(|service| service.methods().collect::<Vec<_>>()) {
        let service = method.parent_service();
        let name = format!("{}/{}", service.name(), method.name());
        let Some(rule) = table::rule(service.name(), method.name()) else { continue };
        if !recorder::is_recorded(&name, rule.is_read_only) || named_later.contains(&name.as_str()) {
            continue;
        }

        let message = filled(method.input()).encode_to_vec().into();
        let subject = subject::of_request(&name, &message, &ClusterState::default()).unwrap_or_default();
        if subject.target.is_empty() && !subject.is_whole_scope {
            unnamed.push(name);
        }
    }
    assert!(unnamed.is_empty(), "give these a target in their `(audit)` option: {unnamed:?}");
}

#[test]
fn audit_entry_omits_values_arguments_and_tokens() {
    let exec = |command: &[&str]| {
        let command = command.iter().map(|word| (*word).to_owned()).collect();
        let start = v1::ExecStart { target: "shop/web.1".into(), command, ..Default::default() };
        v1::ExecInput { input: Some(v1::exec_input::Input::Start(start)) }.encode_to_vec()
    };

    let config = v1::ChangeConfigRequest {
        set: [("A".to_owned(), SECRET.to_owned())].into(),
        unset: vec![format!("B={SECRET}")],
        ..Default::default()
    };
    let secret = v1::SetSecretRequest { name: "key".into(), value: SECRET.into(), ..Default::default() };

    let login = v1::RegistryLoginRequest {
        host: format!("ann:{SECRET}@example.com"),
        password: SECRET.into(),
        ..Default::default()
    };
    for (method, message, expected) in [
        ("Instances/Exec", exec(&["mysql", "-p", SECRET]), "shop/web.1 mysql (2 arguments)"),
        ("Instances/Exec", exec(&["KEY=hunter2 env"]), "shop/web.1 KEY"),
        ("Config/Change", config.encode_to_vec(), "set A unset B"),
        ("Secrets/Set", secret.encode_to_vec(), "key"),
        ("Registry/Login", login.encode_to_vec(), "example.com"),
        ("Tokens/Revoke", v1::RevokeTokenRequest { id: SECRET.into(), force: false }.encode_to_vec(), ""),
    ] {
        let subject = subject::of_request(method, &message.into(), &ClusterState::default()).unwrap();
        assert_eq!(format!("{} {}", subject.target, subject.detail).trim(), expected, "{method}");
        assert!(!format!("{subject:?}").contains(SECRET), "{subject:?}");
    }
}

#[test]
fn a_deploy_is_recorded_under_the_app_of_its_environment() {
    let text = "app = 'shop'\nimage = 'a:1'\n[environment.test]\napp = 'shop-test'\nimage = 'b:2'".to_owned();
    let source =
        Some(v1::deploy_request::Source::Manifest(v1::ManifestSource { text, ..Default::default() }));
    let message =
        v1::DeployRequest { source, environment: "test".into(), ..Default::default() }.encode_to_vec();
    let subject = subject::of_request("Apps/Deploy", &message.into(), &ClusterState::default()).unwrap();
    assert_eq!((subject.app.as_str(), subject.detail.as_str()), ("shop-test", "b:2"));
}

#[tokio::test]
async fn audit_entry_is_written_before_the_reply_and_amended_on_failure() {
    let world = World::new().await;
    world.deploy(MANIFEST).await.unwrap();
    assert_eq!(lines(&world), ["Apps/Deploy shop shop set KEY Ok"]);
    world.apps().list(v1::ListAppsRequest::default()).await.unwrap();
    world.apps().stop(stop("nope")).await.unwrap_err();
    world.deploy(&format!("app = 'shop'\n{SECRET} = 1")).await.unwrap_err();
    wait_for_lines(
        &world,
        &[
            "Apps/Deploy shop shop set KEY Ok",
            "Apps/Stop nope  Failed not found",
            "Apps/Deploy shop shop Failed invalid request",
        ],
    )
    .await;

    let (view, mut snapshot) = (crate::Store::view(&*world.store), Vec::new());
    nodectl_raft::write_view(&mut snapshot, &view).unwrap();
    assert_eq!(nodectl_raft::read_view(&snapshot[..]).unwrap().state.audit, view.state.audit);

    let mut audit = AuditClient::new(world.channel.clone());
    let request = v1::ListAuditRequest { app: "shop".into(), limit: 1, ..Default::default() };
    let newest = audit.list(request.clone()).await.unwrap().into_inner();
    assert_eq!(newest.entries[0].outcome(), v1::AuditOutcome::Failed);
    let next = v1::ListAuditRequest { page_token: newest.next_page_token, ..request.clone() };
    let oldest = audit.list(next).await.unwrap().into_inner();
    assert_eq!((oldest.entries[0].credential.as_str(), oldest.next_page_token.as_str()), ("local", ""));
    assert_eq!(oldest.entries[0].outcome(), v1::AuditOutcome::Ok);
    let damaged = v1::ListAuditRequest { page_token: "x".into(), ..request };
    assert_eq!(audit.list(damaged).await.unwrap_err().code(), Code::InvalidArgument);
}

#[tokio::test]
async fn change_and_its_audit_entry_commit_as_one_command() {
    let world = World::new().await;
    world.deploy(MANIFEST).await.unwrap();
    let before = world.store.state().index;
    world.apps().stop(stop("shop")).await.unwrap();
    assert_eq!(world.store.state().index, before + 1);
    assert_eq!(lines(&world), ["Apps/Deploy shop shop set KEY Ok", "Apps/Stop shop  Ok"]);
}

#[tokio::test]
async fn audit_entries_wait_for_a_leader() {
    let world = World::new().await;
    world.deploy(MANIFEST).await.unwrap();

    world.store.is_leaderless.store(true, Relaxed);
    assert_eq!(world.apps().stop(stop("shop")).await.unwrap_err().code(), Code::Unavailable);
    assert_eq!(lines(&world), ["Apps/Deploy shop shop set KEY Ok"]);

    world.store.is_leaderless.store(false, Relaxed);
    let expected =
        ["Apps/Deploy shop shop set KEY Ok", "Apps/Stop shop  Unknown the cluster was unavailable"];
    wait_for_lines(&world, &expected).await;
}

#[tokio::test]
async fn deploy_names_the_variables_that_its_manifest_changes() {
    let world = World::new().await;
    world.deployed("app = 'shop'\nenv = { KEPT = '1', MODE = 'a', OLD = '1' }\nprocess.web.port = 80").await;

    let manifest =
        "app = 'shop'\nenv = { KEPT = '1', MODE = 'b' }\nprocess.web = { port = 80, env.NEW = '1' }";
    world.deploy(manifest).await.unwrap();
    assert_eq!(lines(&world)[1], "Apps/Deploy shop shop set MODE NEW unset OLD Ok");
}
