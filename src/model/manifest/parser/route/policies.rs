//! The keys of `[[route]]` for TLS, the connection to the app, limits and access control.

use super::{as_boolean, either, flag, non_empty_strings};
use crate::manifest::parser::reader::{Field, Keys, Section};
use crate::routes::options::{Maintenance, Protocol, RateLimit, RouteOptions, SignIn, TlsMode};
use crate::sign_in::parse_group;
use crate::syntax::quantity::{parse_bytes, parse_duration};
use ipnet::IpNet;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

const DAY: Duration = Duration::from_secs(86_400);
/// One year, the minimum for browsers' preload lists.
const DEFAULT_HSTS_SECONDS: u64 = 365 * DAY.as_secs();
const MAX_RETRIES: u64 = 10;
const MAX_ASK_BYTES: usize = 1024;
const MAX_RATE: u32 = 1_000_000;
/// Every node's routing table holds the page.
const MAX_PAGE_BYTES: usize = 16 * 1024;
/// Cost 14 takes about a second, which each wrong password costs the proxy.
const BCRYPT_COSTS: std::ops::RangeInclusive<u32> = 4..=14;

pub(super) fn read(section: &Section<'_>, options: &mut RouteOptions) {
    let timeout = |key| section.get(key).and_then(|field| timeout_ms(&field));
    options.tls = section.get("tls").and_then(|field| tls(&field)).unwrap_or_default();
    options.ask = ask(section);
    options.https_redirect = section.get("https_redirect").and_then(|field| field.boolean());
    options.hsts = section.get("hsts").and_then(|field| hsts(&field));
    options.protocol = section.get("protocol").and_then(|field| protocol(&field)).unwrap_or_default();
    options.target_port =
        section.get("target_port").and_then(|field| field.integer(1..=65_535, 9001)?.try_into().ok());
    options.timeout_ms = timeout("timeout");
    options.connect_timeout_ms = timeout("connect_timeout");
    options.idle_timeout_ms = timeout("idle_timeout");
    options.retries =
        section.get("retries").and_then(|field| field.integer(0..=MAX_RETRIES, 2)?.try_into().ok());
    options.reuse_connections =
        section.get("reuse_connections").and_then(|field| field.boolean()).filter(|is_on| !is_on);
    options.buffer_requests = flag(section, "buffer_requests");
    options.buffer_responses = flag(section, "buffer_responses");
    options.sticky = flag(section, "sticky");
    options.compress = flag(section, "compress");
    options.cache = section.get("cache").and_then(|field| field.boolean()).filter(|is_on| !is_on);
    options.max_body_bytes =
        section.get("max_body").and_then(|field| field.quantity("a size", "\"10MB\"", parse_bytes));
    options.rate_limit = rate_limit(section);
    options.basic_auth =
        either(section, "basic_auth", "auth").and_then(|field| users(&field)).unwrap_or_default();
    options.allow = section.get("allow").and_then(|field| networks(&field)).unwrap_or_default();
    options.sign_in = section.get("sign_in").and_then(|field| sign_in(&field));
    options.open = flag(section, "open");
    options.maintenance = maintenance(section);
    options.error_html = section.get("error_html").and_then(|field| error_html(&field));
    options.access_log = section.get("access_log").and_then(|field| field.boolean());
    options.trace = flag(section, "trace");

    // `tls = "off"` is otherwise stored like no key at all.
    if section.get("tls").is_some() && !options.chooses_scheme() && !options.basic_auth.is_empty() {
        options.https_redirect = Some(false);
    }
}

fn tls(field: &Field<'_>) -> Option<TlsMode> {
    match field.scalar_text().unwrap_or_default().to_ascii_lowercase().as_str() {
        "auto" | "true" | "on-demand" | "on_demand" => Some(TlsMode::Auto),
        "manual" => Some(TlsMode::Manual),
        "off" | "false" => Some(TlsMode::Off),
        _ => {
            field.fail(
                "must be \"auto\" (ACME), \"on-demand\", \"manual\" (a certificate from `nodectl ingress cert add`) or \"off\"",
            );
            None
        }
    }
}

pub(super) fn is_on_demand(section: &Section<'_>) -> bool {
    let mode = section.get("tls").and_then(|field| Some(field.scalar_text()?.to_ascii_lowercase()));
    matches!(mode.as_deref(), Some("on-demand" | "on_demand"))
}

/// Without `ask`, anyone who points a name at the cluster could make it order a certificate.
fn ask(section: &Section<'_>) -> Option<String> {
    let Some(field) = section.get("ask") else {
        if is_on_demand(section) {
            section.fail(
                "tls = \"on-demand\" needs the path at which the app approves each name, such as ask = \"/domains/check\"".into(),
            );
        }
        return None;
    };
    if !is_on_demand(section) {
        field.fail("needs tls = \"on-demand\" in the same route");
    }

    let path = field.string("a path", "\"/domains/check\"")?;
    let is_path =
        path.starts_with('/') && !path.contains('#') && path.parse::<http::uri::PathAndQuery>().is_ok();
    if !is_path || path.len() > MAX_ASK_BYTES {
        field.fail(format_args!(
            "must be a path of this app, such as \"/domains/check\", of up to {MAX_ASK_BYTES} characters"
        ));
    }
    Some(path.to_owned())
}

fn protocol(field: &Field<'_>) -> Option<Protocol> {
    match field.string("a protocol", "\"h2c\"")?.to_ascii_lowercase().as_str() {
        "auto" | "http" => Some(Protocol::Auto),
        "http1" | "http/1.1" => Some(Protocol::Http1),
        "h2c" | "grpc" | "http2" | "h2" => Some(Protocol::H2c),
        other => {
            field.fail(format_args!("must be \"auto\", \"http1\", \"h2c\" or \"grpc\"; it is {other:?}"));
            None
        }
    }
}

fn hsts(field: &Field<'_>) -> Option<String> {
    if let Some(is_on) = as_boolean(field) {
        return is_on.then(|| format!("max-age={DEFAULT_HSTS_SECONDS}"));
    }

    let seconds = |field: &Field<'_>| match field.is_integer() {
        true => field.integer(0..=u64::from(u32::MAX), DEFAULT_HSTS_SECONDS),
        false => field.quantity("a duration", "\"180d\"", parse_duration).map(|age| age.as_secs()),
    };
    if !field.is_table() {
        return Some(format!("max-age={}", seconds(field)?));
    }

    let table = field.section(field.inside(), "{ max_age = \"365d\" }")?;
    table.check_keys(&Keys {
        known: &["max_age", "include_subdomains", "preload"],
        later: &[],
        elsewhere: &[],
    });

    let max_age = table.get("max_age").map_or(Some(DEFAULT_HSTS_SECONDS), |field| seconds(&field))?;
    let subdomains = if flag(&table, "include_subdomains") { "; includeSubDomains" } else { "" };
    let preload = if flag(&table, "preload") { "; preload" } else { "" };
    Some(format!("max-age={max_age}{subdomains}{preload}"))
}

fn timeout_ms(field: &Field<'_>) -> Option<u64> {
    let timeout = field.quantity("a duration", "\"30s\"", parse_duration)?;
    if timeout.is_zero() || timeout > DAY {
        field.fail("must be from 1ms to 24h");
    }
    timeout.as_millis().try_into().ok()
}

fn rate_limit(section: &Section<'_>) -> Option<RateLimit> {
    let burst = section.get("rate_burst");
    let Some(field) = section.get("rate_limit") else {
        burst?.fail("needs rate_limit in the same route");
        return None;
    };

    let text = field.string("a rate", "\"100/s\"")?;
    let Some((requests, period)) = parse_rate(text) else {
        field.fail(format_args!(
            "must be 1 to {MAX_RATE} requests per period of at most a day, such as \"100/s\" or \"5/10m\"; it is {text:?}"
        ));
        return None;
    };

    let burst = burst.and_then(|field| field.integer(1..=MAX_RATE.into(), 20)?.try_into().ok());
    Some(RateLimit { requests, period_ms: period.as_millis() as u64, burst: burst.unwrap_or(requests) })
}

fn parse_rate(text: &str) -> Option<(u32, Duration)> {
    let (requests, period) = text.split_once('/')?;
    // nginx spells it `10r/s`.
    let requests = requests.trim().trim_end_matches('r').parse().ok()?;

    let period = parse_duration(match period.trim() {
        "s" | "sec" | "second" => "1s",
        "m" | "min" | "minute" => "1m",
        "h" | "hour" => "1h",
        "d" | "day" => "1d",
        other => other,
    })
    .ok()?;
    ((1..=MAX_RATE).contains(&requests) && !period.is_zero() && period <= DAY).then_some((requests, period))
}

/// Reads htpasswd lines, or a table of user names and hashes. Errors never repeat a value: it may be a password.
fn users(field: &Field<'_>) -> Option<BTreeMap<String, String>> {
    const EXAMPLE: &str = "[\"ann:$2y$05$...\"]";

    let lines = if field.is_table() {
        let line =
            |entry: &Field<'_>| Some(format!("{}:{}", entry.key, entry.string("a hash", "\"$2y$05$...\"")?));
        field.section(field.inside(), EXAMPLE)?.fields().iter().map(line).collect::<Option<_>>()?
    } else {
        field.strings("a list of htpasswd lines", EXAMPLE)?
    };

    let mut users = BTreeMap::new();
    for line in lines.iter().flat_map(|text| text.lines()).map(str::trim).filter(|line| !line.is_empty()) {
        let (user, hash) = line.split_once(':').unwrap_or_default();
        let cost = hash
            .is_ascii()
            .then(|| hash.parse::<bcrypt::HashParts>().ok())
            .flatten()
            .map(|parts| parts.get_cost());
        if user.is_empty() || !cost.is_some_and(|cost| BCRYPT_COSTS.contains(&cost)) {
            field.fail(
                "needs USER:HASH with a bcrypt hash of cost 4 to 14: create one with `htpasswd -nB USER`",
            );
            return None;
        }

        if users.insert(user.to_owned(), hash.to_owned()).is_some() {
            field.fail(format_args!("lists user {user:?} twice"));
        }
    }

    if users.is_empty() {
        field.fail("must not be empty");
    }
    Some(users)
}

fn networks(field: &Field<'_>) -> Option<Vec<String>> {
    let parse = |text: &String| {
        let network =
            text.trim().parse::<IpNet>().or_else(|_| text.trim().parse::<IpAddr>().map(IpNet::from));
        let fail = |_| {
            field.fail(format_args!(
                "has {text:?}, which is not an IP address or a network such as \"10.0.0.0/8\""
            ))
        };
        network.map(|network| network.trunc().to_string()).map_err(fail).ok()
    };

    non_empty_strings(field, "a list of networks", "[\"10.0.0.0/8\"]")?.iter().map(parse).collect()
}

fn sign_in(field: &Field<'_>) -> Option<SignIn> {
    if let Some(is_on) = as_boolean(field) {
        return is_on.then(SignIn::default);
    }

    let typed = non_empty_strings(field, "true, false or a list of groups", "[\"staff\"]")?;
    if field.is_string() && matches!(typed[0].as_str(), "true" | "false") {
        field.fail("names a group: write true or false without quotes");
    }

    let parse = |group: &String| {
        parse_group(group).map_err(|problem| field.fail(format_args!("is invalid: {problem}"))).ok()
    };
    Some(SignIn { groups: typed.iter().map(parse).collect::<Option<_>>()? })
}

fn maintenance(section: &Section<'_>) -> Option<Maintenance> {
    let text = |field: &Field<'_>, kind, example| {
        let text = field.string(kind, example)?;
        if text.len() > MAX_PAGE_BYTES {
            field.fail(format_args!("is longer than {MAX_PAGE_BYTES} bytes"));
        }
        Some(text.to_owned())
    };

    let html =
        section.get("maintenance_html").and_then(|field| text(&field, "HTML", "\"<h1>Back soon</h1>\""));
    let field = section.get("maintenance")?;
    let message = match as_boolean(&field) {
        Some(false) => return None,
        Some(true) => "This site is down for maintenance.".to_owned(),
        None => text(&field, "true, false or a message", "\"Back at 14:00 UTC\"")?,
    };
    Some(html.map_or(Maintenance::Message(message), Maintenance::Html))
}

fn error_html(field: &Field<'_>) -> Option<String> {
    let page = field.string("HTML", "\"<h1>Sorry</h1>\"")?;
    if page.len() > MAX_PAGE_BYTES {
        field.fail(format_args!("is longer than {MAX_PAGE_BYTES} bytes"));
    } else if !page.contains('<') {
        field.fail("must be the page's HTML, such as \"<h1>Sorry</h1>\", and not the name of a file");
    }
    Some(page.to_owned())
}
