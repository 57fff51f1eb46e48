//! Settings of the built-in static file server, which it receives as environment variables.

use super::reader::Section;
use crate::app::{AppSpec, RouteSpec};
use crate::routes::path_matches;
use std::collections::BTreeSet;

/// `true`: unknown pages get `index.html`.
pub const SPA_VARIABLE: &str = "STATIC_SITE_SPA";
/// Paths, separated by spaces, under which the site's root appears.
pub const PREFIXES_VARIABLE: &str = "STATIC_SITE_PREFIXES";

/// Applies `spa` of `[build]`.
pub(super) fn read_spa(top: &Section<'_>, spec: &mut AppSpec) {
    let build = top
        .get("build")
        .filter(|field| field.is_table())
        .and_then(|field| field.section("in [build]".into(), ""));
    let Some(build) = build else { return };
    let Some(field) = build.get("spa") else { return };

    if build.get("static").is_none() {
        field.fail("needs static = \"FOLDER\"");
    } else if field.boolean() == Some(true) {
        set_variable(spec, SPA_VARIABLE, "true");
    }
}

/// Serves the site under each outermost path prefix of its routes.
pub(super) fn mount_at_prefixes(spec: &mut AppSpec) {
    let forwarding = || spec.routes.iter().filter(|route| route.options.redirect.is_none());
    // A second path to each file would lead around a route that protects the first.
    if forwarding().any(|route| route.options.restricts_access()) {
        return;
    }

    let is_outermost = |route: &&RouteSpec| {
        !forwarding().any(|other| {
            other.host == route.host && other.path != route.path && path_matches(&other.path, &route.path)
        })
    };
    let mounted =
        forwarding().filter(|route| route.path != "/" && !route.options.changes_path()).filter(is_outermost);
    let prefixes: BTreeSet<&str> = mounted.map(|route| route.path.as_str()).collect();
    let longest_first = Vec::from_iter(prefixes.into_iter().rev()).join(" ");
    if !longest_first.is_empty() {
        set_variable(spec, PREFIXES_VARIABLE, &longest_first);
    }
}

fn set_variable(spec: &mut AppSpec, name: &str, value: &str) {
    for process in spec.processes.values_mut() {
        process.env.insert(name.to_owned(), value.to_owned());
    }
}
