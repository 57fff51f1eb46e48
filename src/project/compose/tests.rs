//! Compose files, checked by reading the result with the real manifest parser.

use super::*;
use nodectl_model::app::AppSpec;
use nodectl_model::manifest;
use nodectl_model::project::public_process;

fn import(text: &str) -> Result<Import, String> {
    translate(text, Path::new(""), &Variables::new())
}

fn spec(import: &Import, app: &str) -> AppSpec {
    let text = &import.manifests.iter().find(|manifest| manifest.app == app).unwrap().text;
    manifest::parse(app, text).unwrap_or_else(|errors| panic!("{text}{errors:?}")).spec
}

#[test]
fn a_typical_file_becomes_valid_manifests() {
    let import = import(include_str!("testdata/compose.yaml")).unwrap();
    for (app, port, is_public) in [
        ("front", Some(8000), true),
        ("adminer", Some(8080), false),
        ("api", Some(9000), false),
        ("postgres", Some(5432), false),
        ("cache", Some(6379), false),
        ("mail-queue", None, false),
    ] {
        let spec = spec(&import, app);
        assert_eq!(spec.tcp.first().and_then(|tcp| tcp.port), port, "{app}");
        assert_eq!(public_process(&spec).is_some(), is_public, "{app}");
    }
    let process = |app| spec(&import, app).processes.into_values().next().unwrap();
    assert_eq!(spec(&import, "front").env["PYTHON"], "3.10");
    assert_eq!(process("front").command.unwrap(), ["sh", "-c", "serve --port $PORT"]);
    assert_eq!((process("front").count, process("front").memory_bytes), (2, 1 << 30));
    assert_eq!(process("postgres").health.interval.as_secs(), 90);
    assert_eq!(process("postgres").secret_files[0].file, "db_password");
    assert!(process("postgres").volumes().eq(["db-data"]) && process("cache").volumes().eq(["data"]));

    let position = |app| import.manifests.iter().position(|manifest| manifest.app == app);
    assert!(position("postgres") < position("front"));
    assert_eq!(spec(&import, "front").network.depends_on[0].to_string(), "postgres");
    let unsupported = import.keys.iter().filter(|report| matches!(report.outcome, Outcome::Unsupported(_)));
    let mut unsupported: Vec<&str> =
        unsupported.map(|report| report.key.trim_start_matches("services.")).collect();
    unsupported.sort_unstable();
    assert_eq!(unsupported, ["front.ports[0]", "front.privileged", "front.volumes[0]"]);
}

#[test]
fn variables_expand_as_in_compose() {
    let variables = Variables::from([("A".into(), "1".into()), ("EMPTY".into(), String::new())]);
    let mut interpolator = super::interpolate::Interpolator::new(&variables);
    let expanded = interpolator.expand("$A|$$A|${EMPTY-x}|${EMPTY:-${B:-y}}|${A:+z}|$C|$5");
    assert_eq!(expanded.unwrap(), "1|$A||y|z||$5");
    assert!(interpolator.unset.iter().eq(["C"]));
}

#[test]
fn invalid_files_name_the_cause() {
    let doubling: Vec<String> = (0..40).map(|n| format!("k{n}: &a{} [*a{n}, *a{n}]", n + 1)).collect();
    for (text, cause) in [
        ("", "no services"),
        ("services:\u{a0}", "line 1: no-break space"),
        ("services:\n  a: [}", "line 2"),
        ("services: {a: 1}", "neither image nor build"),
        ("services: {a: {image: '${TAG:?}'}}", "TAG is required"),
        ("services: {a: {image: a, scale: many}}", "services.a.scale"),
        ("services: {a: {image: a, depends_on: [a]}}", "cycle"),
        ("services: {a_b: {image: a}, a-b: {image: a}}", "two services"),
        (&"[".repeat(100), "line 1"),
        (&format!("k: &a0 x\n{}", doubling.join("\n")), "1 MiB"),
    ] {
        let message = import(text).unwrap_err();
        assert!(message.contains(cause), "{cause}: {message}");
    }
}
