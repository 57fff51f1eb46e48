//! The audited fields of edits and tunnels: keys, hosts, ports and paths, but no values.

use super::subject::{Subject, in_app};
use crate::public::edits::domains::read_host;
use bytes::Bytes;
use nodectl_proto::v1;
use prost::Message;

/// The start of `SetAppSecretRequest`, so that decoding makes no copy of the value.
#[derive(Clone, PartialEq, Message)]
struct SecretVariable {
    #[prost(string, tag = "1")]
    tenant: String,
    #[prost(string, tag = "2")]
    app: String,
    #[prost(string, tag = "3")]
    variable: String,
    #[prost(message, repeated, tag = "6")]
    variables: Vec<MapKey>,
}

/// An entry of a map, without its value.
#[derive(Clone, PartialEq, Message)]
struct MapKey {
    #[prost(string, tag = "1")]
    key: String,
}

pub(super) fn of_request(method: &str, message: &Bytes) -> Option<Subject> {
    let message = message.clone();
    let (tenant, target, words) = match method {
        "Edits/Export" => {
            let it = v1::AppRequest::decode(message).ok()?;
            (it.tenant, it.app, Vec::new())
        }
        "Edits/Set" => {
            let it = v1::EditRequest::decode(message).ok()?;
            let redeploy = Vec::from_iter(it.redeploy.then(|| "redeploy".to_owned()));
            (
                it.tenant,
                it.app,
                [keys("set", &it.set), keys("unset", &it.unset), redeploy, options(it.options)].concat(),
            )
        }
        "Edits/AddDomain" | "Edits/RemoveDomain" => {
            let it = v1::DomainRequest::decode(message).ok()?;
            let hosts =
                it.hosts.iter().flat_map(|list| list.split(',')).filter_map(|host| read_host(host).ok());
            let words = hosts.chain(options(it.options)).collect();
            (it.tenant, it.app, words)
        }
        "Edits/Rename" => {
            let it = v1::RenameAppRequest::decode(message).ok()?;
            (it.tenant, it.app, keys("to", &[it.name]))
        }
        "Edits/SetSecret" => {
            let it = SecretVariable::decode(message).ok()?;
            let names = it.variables.into_iter().map(|entry| entry.key).chain([it.variable]);
            let names: Vec<String> = names.filter(|name| !name.is_empty()).collect();
            (it.tenant, it.app, keys("set", &names))
        }
        "Tunnels/Forward" => {
            let it = v1::ForwardInput::decode(message).ok()?.start.unwrap_or_default();
            let check = if it.check_only { " (check)" } else { "" };
            (it.tenant, it.target, vec![format!("port {}{check}", it.port)])
        }
        "Tunnels/Copy" => {
            let it = v1::CopyInput::decode(message).ok()?.start.unwrap_or_default();
            let direction = if it.upload { "to" } else { "from" };
            (it.tenant, it.target, vec![format!("{direction} {}", it.path.escape_debug())])
        }
        _ => return None,
    };
    Some(Subject { detail: words.join(" "), ..in_app(tenant, target) })
}

/// `verb` and the keys of `KEY=VALUE` pairs; nothing if there are none.
fn keys(verb: &str, pairs: &[String]) -> Vec<String> {
    let keys = pairs
        .iter()
        .filter_map(|pair| pair.trim_start().split(|c: char| c == '=' || c.is_whitespace()).next());
    (!pairs.is_empty()).then_some(verb).into_iter().chain(keys).map(str::to_owned).collect()
}

fn options(options: Option<v1::EditOptions>) -> Vec<String> {
    let options = options.unwrap_or_default();
    let flags = [("dry run", options.dry_run), ("forced", options.force)];
    flags.into_iter().filter(|(_, is_set)| *is_set).map(|(flag, _)| flag.to_owned()).collect()
}
