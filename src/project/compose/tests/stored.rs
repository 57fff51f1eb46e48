//! The values that a checkout lacks.

use super::Fixture;
use crate::compose::template::Record;
use crate::compose::{Draft, Error, Gaps, Source, Stored};

fn read(keys: &str, files: &[(&str, &str)], stored: &Stored) -> Result<(Source, Stored), Error> {
    let text = format!("services: {{ web: {{ build: ., {keys} }} }}");
    let fixture = Fixture::new(&[&[("compose.yaml", text.as_str())], files].concat());
    let source = Draft::read(fixture.options.clone()).complete(stored)?;
    let record = Record::of_files(&source, tempfile::tempdir().unwrap().path());
    Ok((source, Stored { record: Some(record), ..Stored::default() }))
}

fn deployed(keys: &str, files: &[(&str, &str)]) -> Stored {
    read(keys, files, &Stored::default()).unwrap().1
}

#[test]
fn absent_value_keeps_the_stored_one_unless_its_default_is_meant() {
    for (reference, env_file, expected) in [
        ("${A}", None, "old"),
        ("${A:?}${PASSWORD:?}", None, "oldsecret"),
        ("${A:-default}", None, "old"),
        ("${A}", Some("B=1"), "old"),
        ("${A:-}", Some("B=1"), "old"),
        ("${A:+set}", Some("B=1"), "set"),
        ("${PASSWORD:-default}", Some("B=1"), "secret"),
        ("${A:-default}", Some("B=1"), "default"),
        ("x${A}", Some("A="), "x"),
        ("${A}", Some("B=$A\nA=new"), "new"),
    ] {
        let keys = format!("command: ['{reference}']");
        let mut stored = deployed(&keys, &[(".env", "A=old\nPASSWORD=secret")]);
        let files = Vec::from_iter(env_file.map(|text| (".env", text)));

        // The second deploy has only the record of the first.
        for _ in 0..2 {
            let (source, next) = read(&keys, &files, &stored).unwrap();
            assert_eq!(source.service("web")["command"][0], expected, "{reference} {env_file:?}");
            stored = next;
        }
    }
}

#[test]
fn value_from_the_shell_returns_to_its_default() {
    let text = "services: { web: { image: a, command: ['${A:-default}'] } }";
    let mut fixture = Fixture::of(text);
    fixture.options.shell.insert("A".into(), "once".into());
    let record = Record::of_files(&fixture.options.load().unwrap(), tempfile::tempdir().unwrap().path());

    let stored = Stored { record: Some(record), ..Stored::default() };
    fixture.options.shell.clear();
    let source = Draft::read(fixture.options.clone()).complete(&stored);
    assert_eq!(source.unwrap().service("web")["command"][0], "default");
}

#[test]
fn config_set_wins_over_the_record_but_replaces_no_required_file() {
    let keys = "command: ['$A']";
    let mut stored = deployed(keys, &[(".env", "A=old")]);
    stored.config_set.insert("A".into(), "set".into());

    assert_eq!(read(keys, &[], &stored).unwrap().0.service("web")["command"][0], "set");
    assert_eq!(read(keys, &[(".env", "A=own")], &stored).unwrap().0.service("web")["command"][0], "own");
    let error = read("env_file: .env", &[], &stored).err().unwrap().to_string();
    assert!(error.contains("services.web.env_file"), "{error}");
}

#[test]
fn value_that_the_last_deploy_may_have_had_is_a_gap() {
    let keys = "command: ['$A'], env_file: [{ path: db.env, required: false }]";
    let gaps = |stored: &Stored| read(keys, &[], stored).unwrap().0.gaps().clone();
    assert_eq!(gaps(&deployed(keys, &[])), Gaps::default());

    let mut stored = deployed(keys, &[(".env", "A=1"), ("db.env", "B=1")]);
    assert_eq!(gaps(&stored), Gaps { env_files: vec!["db.env".into()], ..Gaps::default() });

    // As version 0.6 wrote it.
    stored.record.as_mut().unwrap().inputs = None;
    let found = gaps(&stored);
    assert_eq!(found.variables, ["A"]);
    assert_eq!(Vec::from_iter(&found.keys["web"]), ["command"]);
    assert_eq!(found.env_files, ["db.env"]);
}

#[test]
fn commit_gets_only_the_values_of_an_env_file() {
    let keys = "command: ['$A$B']";
    let mut first = Stored::default();
    first.config_set.insert("B".into(), "set".into());
    let stored = Stored { is_for_commit: true, ..read(keys, &[(".env", "A=file")], &first).unwrap().1 };

    assert_eq!(read(keys, &[], &stored).unwrap().0.service("web")["command"][0], "file");
}
