//! Coolify's format: a Compose file with generated `SERVICE_*` variables, and files written inside its mounts.

use super::generate::{DIGITS, Generator, LOWER, SYMBOLS, UPPER};
use super::hosts::Exposure;
use super::{Draft, File, PROJECT_DIR, parse_raw, references_in};
use crate::compose::canonical::to_mapping;
use crate::compose::interpolate::{Interpolator, Reference};
use crate::compose::yaml::{entries, entries_mut, is_true, take};
use crate::dotenv::Variables;
use crate::label::label_from;
use crate::source::normalize;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::path::Path;

/// Defaults may refer to each other to this depth.
const DEFAULT_ROUNDS: usize = 4;

/// A variable such as `SERVICE_URL_SHOP_3000`.
struct Address<'a> {
    is_url: bool,
    key: &'a str,
    port: Option<u16>,
}

/// The value of a line `# NAME: VALUE` at the top of the file.
pub fn header<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    let lines =
        text.lines().map(str::trim).take_while(|line| line.is_empty() || line.starts_with(['#', '-']));
    let mut pairs = lines.filter_map(|line| line.trim_start_matches('#').split_once(':'));
    pairs.find(|(key, _)| key.trim().eq_ignore_ascii_case(name)).map(|(_, value)| value.trim())
}

pub fn read(
    text: &str,
    routes_ports: bool,
    given: &Variables,
    generator: &mut Generator,
) -> Result<Draft, String> {
    let mut document = parse_raw(text)?;
    let mut draft = Draft { routes_ports, ..Draft::default() };
    for (name, service) in document.get_mut("services").into_iter().flat_map(entries_mut) {
        if !service.is_object() {
            return Err(format!("services.{name}: expected a mapping"));
        }
        to_mapping(&mut service["environment"])
            .map_err(|problem| format!("services.{name}.environment: {problem}"))?;
        let scripts = take_files(service, &mut draft.files);
        draft.scripts.insert(name.to_owned(), scripts);
        draft
            .variables
            .insert(format!("SERVICE_NAME_{}", name.to_uppercase().replace(['-', '.'], "_")), name.into());

        // It marks a service that may end. Coolify restarts all others.
        if !is_true(&take(service, "exclude_from_hc")) {
            draft.restarted.push(name.to_owned());
        }
    }

    draft.references = references_in(&document);
    let port = header(text, "port").and_then(|port| port.parse().ok());
    expose(&mut document, port, given, generator, &mut draft);
    for name in draft.references.iter().map(|reference| &reference.name) {
        if let Some(value) = generate(name, given, generator) {
            draft.variables.insert(name.clone(), value);
            draft.generated.insert(name.clone());
        }
    }
    for reference in draft.references.iter().filter(|reference| reference.operator.is_none()) {
        if let Some(volume) = reference.name.strip_prefix("COOLIFY_VOLUME_") {
            draft.variables.insert(reference.name.clone(), format!("volume-{}", volume.to_lowercase()));
        }
    }

    // The text after `?` is a default too, unless it reads as a message.
    for reference in &mut draft.references {
        if reference.operator == Some('?')
            && !reference.operand.is_empty()
            && !reference.operand.contains(' ')
        {
            reference.operator = Some('-');
        }
    }
    draft.variables.extend(given.clone().into_iter().filter(|(name, _)| address(name).is_none()));
    share_defaults(&document, &draft.references, &mut draft.variables);

    // JSON is YAML, and needs no care for quoting.
    draft.compose = format!("{document:#}").replace('\u{a0}', "\\u00a0");
    Ok(draft)
}

/// Moves the `content` of mounts to `files`, since it is not interpolated. Returns all of it.
fn take_files(service: &mut Value, files: &mut Vec<File>) -> String {
    let mut scripts = String::new();
    for mount in service.get_mut("volumes").and_then(Value::as_array_mut).into_iter().flatten() {
        let content = take(mount, "content").as_str().map(str::to_owned);
        let is_directory = is_true(&mount["is_directory"]) || is_true(&mount["isDirectory"]);
        let Some(source) = mount["source"].as_str().filter(|_| content.is_some() || is_directory) else {
            continue;
        };

        let path = normalize(Path::new(&source.replace('$', "")));
        (mount["type"], mount["source"]) = (json!("bind"), json!(format!("./{}", path.display())));
        scripts += content.as_deref().unwrap_or_default();
        files.push(File {
            path: Path::new(PROJECT_DIR).join(path),
            content: content.filter(|_| !is_directory),
        });
    }
    scripts
}

fn address(name: &str) -> Option<Address<'_>> {
    let url = name.strip_prefix("SERVICE_URL_");
    let rest = url.or(name.strip_prefix("SERVICE_FQDN_"))?;
    let with_port = rest.rsplit_once('_').and_then(|(key, port)| Some((key, Some(port.parse().ok()?))));
    let (key, port) = with_port.unwrap_or((rest, None));
    Some(Address { is_url: url.is_some(), key, port })
}

/// A service is public if its environment has an address variable, or if it uses one that is named after it.
fn expose(
    document: &mut Value,
    port: Option<u16>,
    given: &Variables,
    generator: &mut Generator,
    draft: &mut Draft,
) {
    let mut declared = Vec::new();
    for (service, definition) in document.get_mut("services").into_iter().flat_map(entries_mut) {
        for (name, value) in
            entries_mut(&mut definition["environment"]).filter(|(name, _)| address(name).is_some())
        {
            let path = value.take().as_str().filter(|path| path.starts_with('/')).map(str::to_owned);
            declared.push((service.to_owned(), name.to_owned(), path));
        }
    }
    for Reference { name, .. } in &draft.references {
        let Some(used) = address(name) else { continue };
        let is_declared =
            declared.iter().any(|(_, name, _)| address(name).is_some_and(|it| it.key == used.key));
        let owner =
            entries(&document["services"]).find(|(service, _)| label_from(service) == label_from(used.key));
        declared.extend(
            owner.filter(|_| !is_declared).map(|(service, _)| (service.to_owned(), name.clone(), None)),
        );
    }

    // One with a port decides the service's main port.
    declared.sort_by_key(|(_, name, _)| address(name).is_none_or(|it| it.port.is_none()));
    // The header's port does not say which service it means.
    let port = port.filter(|_| declared.iter().all(|(service, ..)| *service == declared[0].0));
    let mut hosts = BTreeMap::<&str, (String, &str)>::new();
    let mut hosts_of_ports = BTreeMap::new();
    for (service, name, path) in &declared {
        let Some(Address { key, port: own_port, .. }) = address(name) else { continue };
        let earlier = draft.exposures.iter().find(|exposure| exposure.service == *service);
        let chosen = given.iter().find(|(name, _)| address(name).is_some_and(|it| it.key == key));
        let host = match (hosts.get(key), earlier, chosen) {
            (Some((host, _)), ..) => host.clone(),
            (.., Some((_, value))) => super::hosts::host_of(value).to_owned(),
            (_, Some(exposure), _) => exposure.host.clone(),
            _ => generator.host(key),
        };

        let path = path.as_deref().unwrap_or("/");
        let on_host =
            draft.exposures.iter().find(|it| draft.routes_ports && it.service == *service && it.host == host);
        let port = own_port.or(on_host.or(earlier).and_then(|it| it.port)).or(port);
        let mut exposure = Exposure { service: service.clone(), port, host, path: path.to_owned() };
        if let Some(rival) = exposure.rival(&draft.exposures).filter(|_| draft.routes_ports) {
            // A worker lists the variable only to learn the URL of another service.
            if own_port.is_none() || own_port == rival.port {
                continue;
            }
            exposure.take_own_host(generator);
            hosts_of_ports.insert((key, own_port), (exposure.host.clone(), path));
        }

        let known = hosts.entry(key).or_insert((exposure.host.clone(), path));
        known.1 = known.1.min(path);
        draft.exposures.push(exposure);
    }

    let used = draft.references.iter().map(|reference| &reference.name);
    for name in declared.iter().map(|(_, name, _)| name).chain(used) {
        let Some(Address { is_url, key, port }) = address(name) else { continue };
        let (host, path) = hosts_of_ports
            .get(&(key, port))
            .or(hosts.get(key))
            .cloned()
            .unwrap_or_else(|| (generator.host(key), "/"));
        let scheme = if is_url { "https://" } else { "" };
        draft.variables.insert(name.clone(), format!("{scheme}{host}{}", path.trim_end_matches('/')));
        draft.generated.insert(name.clone());
    }
}

/// The value of `SERVICE_KIND[_SIZE]_NAME`. The plain `BASE64` kinds are letters and digits, as in Coolify.
fn generate(name: &str, given: &Variables, generator: &mut Generator) -> Option<String> {
    let (kind, rest) = name.strip_prefix("SERVICE_")?.split_once('_')?;
    let size = rest.split_once('_').and_then(|(size, _)| size.parse().ok());
    let size = size.filter(|size| [32, 64, 128].contains(size)).unwrap_or(32);

    let value = match kind {
        "USER" => return Some(generator.text(name, 16, &[LOWER, UPPER, DIGITS])),
        "LOWERCASEUSER" => return Some(generator.text(name, 16, &[LOWER, DIGITS])),
        "PASSWORD" | "BASE64" => generator.text(name, size, &[LOWER, UPPER, DIGITS]),
        "PASSWORDWITHSYMBOLS" => generator.text(name, size, &[LOWER, UPPER, DIGITS, SYMBOLS]),
        "REALBASE64" => generator.base64(name, size),
        "HEX" => generator.hex(name, size),
        "SUPABASEANON" | "SUPABASESERVICE" => {
            const KEY: &str = "SERVICE_PASSWORD_JWT";
            let key = given.get(KEY).cloned().or_else(|| generate(KEY, given, generator))?;
            let role = if kind == "SUPABASEANON" { "anon" } else { "service_role" };
            let token = generator.token(&key, json!({ "iss": "supabase", "role": role }));
            return Some(generator.secret(token));
        }
        _ => return None,
    };
    Some(generator.lasting_secret(name, value))
}

/// Coolify stores a variable's first default for the whole project, and also each variable that is set to a
/// generated value. Templates rely on both, as in a health check that names `${POSTGRES_USER}`.
fn share_defaults(document: &Value, references: &[Reference], variables: &mut Variables) {
    let mut defaults = BTreeMap::<&str, &str>::new();
    for reference in references.iter().filter(|reference| reference.operator == Some('-')) {
        defaults.entry(&reference.name).or_insert(&reference.operand);
    }
    for (name, value) in
        entries(&document["services"]).flat_map(|(_, service)| entries(&service["environment"]))
    {
        if let Some(value) = value.as_str().filter(|value| value.replace('{', "").starts_with("$SERVICE_")) {
            defaults.entry(name).or_insert(value);
        }
    }
    defaults.retain(|name, _| !variables.contains_key(*name));

    let mut interpolator = Interpolator::default();
    for _ in 0..DEFAULT_ROUNDS {
        for (name, default) in &defaults {
            let lookup = |other: &str| variables.get(other).filter(|_| other != *name).cloned();
            if let Ok(value) = interpolator.expand(default, &lookup) {
                variables.insert((*name).to_owned(), value);
            }
        }
    }
}
