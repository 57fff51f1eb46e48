//! The routes of an outside service: a document with only the `[[route]]` tables of a manifest.

use super::reader::{Keys, ManifestError, Reader, Section};
use super::route;
use crate::outside::Route;
use toml::de::DeTable;

/// The record holds the text and the parsed routes, and has at most 64 KiB.
const TEXT_BYTES_MAX: usize = 24 * 1024;
const KEYS: Keys = Keys { known: &["route"], later: &[], elsewhere: &[(&["host", "path"], "[[route]]")] };

pub(crate) fn parse(file_name: &str, text: &str) -> Result<Vec<Route>, Vec<ManifestError>> {
    let reader = Reader::new(file_name, text);
    if text.len() > TEXT_BYTES_MAX {
        reader.error(1, "", || format!("is {} bytes long; the limit is {TEXT_BYTES_MAX}", text.len()));
        return Err(reader.into_errors());
    }

    let Some(document) = reader.parse_toml() else { return Err(reader.into_errors()) };
    let routes = read(&reader, &document);
    if reader.has_errors() { Err(reader.into_errors()) } else { Ok(routes) }
}

fn read<'a>(reader: &'a Reader<'a>, document: &'a DeTable<'a>) -> Vec<Route> {
    let top = Section::top(reader, document);
    top.check_keys(&KEYS);
    let sections = top.get("route").and_then(|field| field.sections("in [[route]]", "[[route]]"));

    let mut routes: Vec<route::Route> = Vec::new();
    for section in sections.iter().flatten() {
        for field in ["process", "target_port"].into_iter().filter_map(|key| section.get(key)) {
            field.fail("does not apply to an outside service: remove it");
        }
        for route in route::read(section).into_iter().flatten() {
            if route.host.is_none() || route.options.ask.is_some() {
                section.fail("a route of an outside service needs a host, and cannot be on-demand".into());
            } else if let Some(earlier) = routes.iter().find(|earlier| route.duplicates(earlier)) {
                section.fail(format!(
                    "the route {} is already defined on line {}",
                    route.name(),
                    earlier.line
                ));
            }
            routes.push(route);
        }
    }

    let stored = |it: route::Route| Some(Route { host: it.host?, path: it.path, options: it.options });
    routes.into_iter().filter_map(stored).collect()
}
