//! The keys `forward_auth` and `forward_auth_headers` of `[[route]]`.

use super::actions::is_managed_header;
use crate::ids::TenantName;
use crate::manifest::parser::reader::{Field, Section};
use crate::routes::forward_auth::{Endpoint, ForwardAuth};
use crate::routes::options::RouteOptions;
use http::HeaderName;

const MAX_URL_BYTES: usize = 1024;
/// The proxy compares each header of a request with each of these.
const MAX_HEADERS: usize = 32;

/// `options` has the route's other keys.
pub(super) fn read(section: &Section<'_>, options: &RouteOptions) -> Option<ForwardAuth> {
    let headers = section.get("forward_auth_headers");
    let Some(field) = section.get("forward_auth") else {
        headers?.fail("needs forward_auth in the same route");
        return None;
    };
    if options.sign_in.is_some() || options.redirect.is_some() {
        field.fail("cannot be combined with sign_in or redirect");
    }

    let url = field.string("a URL", "\"http://authelia.internal/api/authz/forward-auth\"")?.trim();
    if url.len() > MAX_URL_BYTES {
        field.fail(format_args!("is longer than {MAX_URL_BYTES} bytes"));
    } else if let Err(problem) = Endpoint::parse(url, &TenantName::default_tenant()) {
        field.fail(problem);
    }

    let headers = headers.map_or(Some(Vec::new()), |field| header_names(&field))?;
    Some(ForwardAuth { url: url.to_owned(), headers, route_hosts: Vec::new() })
}

fn header_names(field: &Field<'_>) -> Option<Vec<String>> {
    let typed = field.strings("a list of header names", "[\"X-User-Id\"]")?;
    // Traefik's labels separate the names with commas.
    let names: Vec<String> =
        typed.iter().flat_map(|text| text.split(',')).map(|name| name.trim().to_ascii_lowercase()).collect();
    if names.len() > MAX_HEADERS {
        field.fail(format_args!("has more than {MAX_HEADERS} names"));
    }

    for name in &names {
        if name.contains('*') || name.parse::<HeaderName>().is_err() {
            field.fail(format_args!("has {name:?}, which is not a header name"));
        } else if is_managed_header(name) || matches!(name.as_str(), "host" | "cookie") {
            field.fail(format_args!("has {name:?}, which an authenticator cannot replace"));
        }
    }
    Some(names)
}
