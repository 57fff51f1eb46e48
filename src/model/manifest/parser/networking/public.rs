//! `public = false`: an app, or a process, that only other apps can call.

use crate::app::AppSpec;
use crate::ids::ProcessName;
use crate::manifest::parser::reader::{Field, Section};
use crate::project::host_process;

const KEY: &str = "public";

/// Call after the processes, routes and TCP services have been read into `spec`.
pub(in crate::manifest::parser) fn read(top: &Section<'_>, spec: &mut AppSpec, notes: &mut Vec<String>) {
    let of_app = top.get(KEY).filter(|field| field.boolean() == Some(false));
    if let Some(field) = &of_app {
        check_unexposed(field, spec, |_| true);
    }
    let mut is_private = of_app.is_some();

    // `web` may get its port from the image, which is not known yet.
    let owner = spec.processes.keys().find(|name| name.as_str() == "web").or_else(|| host_process(spec));
    for (name, field) in of_processes(top) {
        match field.boolean() {
            Some(false) => {
                check_unexposed(&field, spec, |process| process.as_str() == name);
                is_private |= owner.is_some_and(|owner| owner.as_str() == name);
            }
            Some(true) if of_app.is_some() => field.fail("contradicts public = false at the top level"),
            Some(true) | None => {}
        }
    }

    spec.network.is_private = is_private;
    warn_if_misplaced(spec, notes);
}

fn of_processes<'a>(top: &Section<'a>) -> Vec<(&'a str, Field<'a>)> {
    let processes = table(top.get("process"), "in [process]".into());
    let read = |process: Field<'a>| {
        let name = process.key;
        Some((name, table(Some(process), format!("in [process.{name}]"))?.get(KEY)?))
    };
    processes.iter().flat_map(Section::fields).filter_map(read).collect()
}

/// Another reader reports a value that is not a table.
fn table(field: Option<Field<'_>>, place: String) -> Option<Section<'_>> {
    field.filter(Field::is_table)?.section(place, "")
}

fn check_unexposed(field: &Field<'_>, spec: &AppSpec, is_meant: impl Fn(&ProcessName) -> bool) {
    if let Some(route) = spec.routes.iter().find(|route| is_meant(&route.process)) {
        field.fail(format_args!(
            "is false, but the route {}{} makes process {} public: remove one of the two",
            route.host.as_deref().unwrap_or("*"),
            route.path,
            route.process
        ));
    }
    if let Some((name, _)) =
        spec.processes.iter().find(|(name, it)| !it.container.public_udp.is_empty() && is_meant(name))
    {
        field.fail(format_args!(
            "is false, but public_udp makes process {name} public: remove one of the two"
        ));
    }
    if let Some(service) = spec.tcp.iter().find(|it| it.public_port.is_some() && is_meant(&it.process)) {
        field.fail(format_args!(
            "is false, but the public_port of a [[tcp]] makes process {} public: remove one of the two",
            service.process
        ));
    }
}

/// Below `[env]` the key is a variable. Earlier versions accepted that, so it is not an error.
fn warn_if_misplaced(spec: &AppSpec, notes: &mut Vec<String>) {
    if !spec.network.is_private && spec.env.get(KEY).is_some_and(|value| value == "false") {
        notes.push(
            "warning: public = false in [env] is only a variable; move it above the first [table] to make the app private"
                .into(),
        );
    }
}
