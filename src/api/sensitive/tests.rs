//! Guards against fields that reach viewers unreviewed, and the rewriting of messages.
//! `tests/roles/sensitive.rs` checks the replies of a server.

use super::layout::{Mark, marked_fields, option};
use super::*;
use crate::PUBLIC_SERVICES;
use crate::auth::{Requirement, table};
use crate::schema::POOL;
use nodectl_model::routes::options::RouteOptions;
use prost_reflect::{Kind, MessageDescriptor};
use std::collections::BTreeSet;

fn replies_to_viewers() -> Vec<MessageDescriptor> {
    let services = PUBLIC_SERVICES.iter().filter_map(|name| POOL.get_service_by_name(name));
    let methods = services.flat_map(|service| service.methods().collect::<Vec<_>>());
    let for_viewers = methods.filter(|method| {
        matches!(
            table::rule(method.parent_service().full_name(), method.name()).unwrap().requires,
            Requirement::Authenticated | Requirement::App(Role::Viewer) | Requirement::Tenant(Role::Viewer)
        )
    });
    for_viewers.map(|method| method.output()).collect()
}

/// The fields of text or bytes that a viewer can receive and that have no option, as `Message.field`.
fn unmarked_text_fields() -> BTreeSet<String> {
    let marked: Vec<_> = marked_fields(&POOL).into_iter().map(|(field, _)| field).collect();
    let (mut pending, mut seen, mut visible) = (replies_to_viewers(), BTreeSet::new(), BTreeSet::new());
    while let Some(message) = pending.pop() {
        if !seen.insert(message.full_name().to_owned()) {
            continue;
        }

        for field in message.fields().filter(|field| !marked.contains(field)) {
            let kind = match field.kind() {
                Kind::Message(entry) if field.is_map() => entry.map_entry_value_field().kind(),
                kind => kind,
            };
            match kind {
                Kind::Message(inner) => pending.push(inner),
                Kind::String | Kind::Bytes if option(&field, "sensitive").is_none() => {
                    _ = visible.insert(field.full_name().replace("nodectl.v1.", ""))
                }
                _ => {}
            }
        }
    }

    visible
}

#[test]
fn every_text_field_for_viewers_says_whether_it_is_sensitive() {
    let unmarked = unmarked_text_fields();
    assert!(
        unmarked.is_empty(),
        "give these `[(sensitive) = true]`, or `false` if they cannot hold a credential: {unmarked:?}"
    );
}

/// Route options travel as JSON in one field, so the marks cannot reach them.
#[test]
fn every_route_option_is_hidden_or_listed_as_visible() {
    let hidden = "ask basic_auth forward_auth headers query request_headers";
    let visible = "access_log allow buffer_requests buffer_responses cache compress connect_timeout_ms error_html hides_password hsts https_redirect \
                   idle_timeout_ms maintenance max_body_bytes methods open path_regex path_suffix percent protects_page protocol rate_limit redirect \
                   redirect_status response_headers retries reuse_connections rewrite sign_in sticky strip_prefix target_port timeout_ms tls trace";

    let options = serde_json::to_value(RouteOptions::default()).unwrap();
    for name in options.as_object().unwrap().keys() {
        let is_listed = hidden.split(' ').chain(visible.split(' ')).any(|known| known == name.as_str());
        assert!(is_listed, "list {name} here, and hide it in `without_credentials` if it may hold one");
    }
}

#[test]
fn every_partly_sensitive_field_has_a_rule_and_a_message_of_its_own() {
    let mut messages = BTreeSet::new();
    for (field, mark) in marked_fields(&POOL) {
        let is_partial = mark == Mark::PartlySensitive;
        assert_eq!(partial::rule(field.full_name()).is_some(), is_partial, "{}", field.full_name());
        assert!(!is_partial || messages.insert(field.parent_message().full_name().to_owned()));
    }
}

fn hide<M: Message + Default>(name: &str, message: &M) -> M {
    M::decode(&LAYOUTS.hide(&format!("nodectl.v1.{name}"), &message.encode_to_vec()).unwrap()[..]).unwrap()
}

#[test]
fn hiding_keeps_names_and_other_fields_and_treats_empty_values_like_any() {
    let process = |value: &str, other: &str| v1::ProcessSpec {
        count: 3,
        env: [("A".to_owned(), value.to_owned()), ("B".to_owned(), other.to_owned())].into(),
        liveness: Some(v1::Health {
            check: Some(v1::health::Check::Http(v1::HttpCheck { path: format!("/up?{value}") })),
            headers: [("authorization".to_owned(), value.to_owned())].into(),
            interval_ms: 5,
            ..Default::default()
        }),
        ..Default::default()
    };
    assert_eq!(hide("ProcessSpec", &process("hunter2", "")), process(HIDDEN, HIDDEN));

    let change = |value: &str| v1::ConfigChanged { before: None, after: Some(value.to_owned()) };
    assert_eq!(hide("ConfigChanged", &change("")), change(HIDDEN));
}

#[test]
fn the_access_log_shows_no_query_values() {
    let reply = |json: &str| v1::AccessLogReply {
        entries: vec![v1::AccessLogEntry { json: json.to_owned(), ..Default::default() }],
        ..Default::default()
    };
    let logged = reply(r#"{"path":"/reset?token=hush","referer":"https://shop/?hush","status":200}"#);
    let shown = reply(r#"{"path":"/reset?token=*","referer":"https://shop/?*","status":200}"#);
    assert_eq!(hide("AccessLogReply", &logged), shown);
    assert_eq!(hide("AccessLogReply", &reply("/reset?token=hush")), reply("{}"));
}

#[test]
fn a_task_shows_only_its_program() {
    for (command, shown) in [
        (vec![], ""),
        (vec!["migrate"], "migrate"),
        (vec!["mysql", "-phunter2"], "mysql (hidden)"),
        (vec!["KEY=hunter2 env"], "KEY (hidden)"),
    ] {
        let task =
            v1::Task { command: command.into_iter().map(str::to_owned).collect(), ..Default::default() };
        assert_eq!(hide("Task", &task).command.join(" "), shown);
    }
}

#[test]
fn a_frame_that_cannot_be_read_becomes_an_error() {
    for data in [&b"\0\0\0\0\x09short"[..], b"\x01\0\0\0\0", b"\0\0\0\0\x01\xff"] {
        let frame = hide_in_frame("nodectl.v1.StatusReply", Frame::data(Bytes::from_static(data)));
        let status = frame.trailers_ref().and_then(Status::from_header_map).unwrap();
        assert_eq!(status.code(), tonic::Code::Internal);
    }
}
