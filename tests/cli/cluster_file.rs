//! The errors of the cluster file, and the JSON Schemas.

use crate::golden::{Run, nodectl};
use crate::skipped::skipped;
use std::process::Command;

fn validate(text: &str) -> Run {
    let home = tempfile::tempdir().unwrap();
    std::fs::write(home.path().join("nodectl-cluster.toml"), text).unwrap();
    Run::of(nodectl(home.path(), &["app", "validate", home.path().to_str().unwrap()]))
}

#[test]
fn a_mistake_names_its_line_and_repeats_no_secret() {
    for (text, expected) in [
        ("\n[databases.main]", ":2: unknown key `databases`"),
        ("\n\n[database.main]\nmembers = 1", ":3: missing key `engine`"),
        ("[database.main]\nengine = 'postgres'\nmembers = 2", ":3: database.main.members: "),
        ("\u{feff}[tenant.a]\r\n\r\nmemory = 512\r\n", ":3: the value must be a size with its unit"),
        ("[tenant.a]\n[tenant.B_]", ":2: tenant.B_: the name "),
        ("[config.common]\nPYTHON = 3.10", ":2: the value must be text in quotes"),
        ("[config.common]\nKEY = 'hunter2", ":2: "),
        ("[ingress]\ndomain = 'https://a.test'", ":2: ingress.domain: "),
        ("[backups]\nstore = '/a'\nschedule = 'often'", ":3: backups.schedule: "),
        ("[receiver.a]\nkind = 'slack'\nurl = 'https://a.test/hunter2'", ":3: unknown key `url`"),
        ("[receiver.a]\nkind = 'slack'\nurl_env = 'https://a.test/hunter2'", ":3: receiver.a.url_env: "),
        ("[tenant.a]\nbuilds = 1\n[environment.b.tenant.a]\nbuild = 2", ":4: unknown key `build`"),
        ("ingress.domain = 'a.test'\nenvironment.b.ingress.domain = 'https://b'", ":2: ingress.domain: "),
        ("[environment.b]\nproduction = 'b'", ":2: production: cannot be overridden"),
        ("\n[environment.B_]", ":2: environment.B_: the name "),
        ("\n[project.a]\nfiles = ['absent.yaml']", ":2: project.a: "),
    ] {
        let run = validate(text);
        assert_eq!(run.code, Some(1), "{text}");
        assert!(run.stderr.contains(&format!("nodectl-cluster.toml{expected}")), "{text}: {}", run.stderr);
        assert!(!run.stderr.contains("hunter2"), "{}", run.stderr);
    }
}

#[test]
fn a_manifest_with_the_name_of_the_cluster_file_stays_a_manifest() {
    assert_eq!(validate("app = 'shop'\nimage = 'shop:1'").code, Some(0));
}

#[test]
fn the_schemas_match_the_parsers() {
    const PYTHON: &str = "/usr/bin/python3";
    let probe = Command::new(PYTHON).args(["-c", "import jsonschema, tomllib"]).output();
    if !probe.is_ok_and(|output| output.status.success()) {
        return skipped("needs python3-jsonschema");
    }

    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cli/schemas.py");
    let output = Command::new(PYTHON).args([script, env!("CARGO_BIN_EXE_nodectl")]).output().unwrap();
    assert!(output.status.success(), "update docs/schemas:\n{}", String::from_utf8_lossy(&output.stderr));
}
