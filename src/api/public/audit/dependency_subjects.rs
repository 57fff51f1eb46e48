//! The audited fields of dependency requests: the two apps, the environment and the names of values.

use super::subject::{Subject, in_app};
use bytes::Bytes;
use prost::Message;

/// The fields of `DependencyChangeRequest` and `DependencyValuesRequest`, without the reason and the values.
#[derive(Clone, PartialEq, Message)]
struct Names {
    #[prost(string, tag = "1")]
    tenant: String,
    #[prost(string, tag = "2")]
    app: String,
    #[prost(string, tag = "3")]
    peer: String,
    #[prost(string, tag = "4")]
    environment: String,
    #[prost(message, repeated, tag = "6")]
    values: Vec<MapKey>,
    #[prost(string, repeated, tag = "7")]
    unset: Vec<String>,
}

#[derive(Clone, PartialEq, Message)]
struct MapKey {
    #[prost(string, tag = "1")]
    name: String,
}

pub(super) fn of_request(method: &str, message: &Bytes) -> Option<Subject> {
    let Names { tenant, app, peer, environment, values, unset } = Names::decode(message.clone()).ok()?;
    let is_by_consumer = matches!(method, "Dependencies/Request" | "Dependencies/Withdraw");

    let mut detail = format!("{} {peer}", if is_by_consumer { "on" } else { "from" });
    if !environment.is_empty() {
        detail += &format!(" in environment {environment}");
    }
    for (verb, names) in
        [("set", values.into_iter().map(|key| key.name).collect::<Vec<_>>()), ("unset", unset)]
    {
        // A value may have been typed with its name.
        let names: Vec<&str> = names.iter().filter_map(|name| name.split(['=', ' ']).next()).collect();
        if !names.is_empty() {
            detail += &format!(" {verb} {}", names.join(" "));
        }
    }

    Some(Subject { detail, ..in_app(tenant, app) })
}
