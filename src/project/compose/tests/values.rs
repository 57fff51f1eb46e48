//! The way of a value from `.env`, a config set or `project set` to the services.

use super::Fixture;
use crate::compose::template::{GivenValues, Record, Request};
use crate::compose::{Deployed, Source, Target};

const ENV: &str = "HOST=a\nURL=http://${HOST}\nAPI=\"$URL/api\"\nRAW='$HOST'";

fn encrypted(files: &[(&str, &str)]) -> Source {
    let mut source = Fixture::new(files).options.load().unwrap();
    source.encrypt_passwords();
    source
}

fn record_of(keys: &str) -> Record {
    let text = format!("services: {{ web: {{ {keys} }} }}");
    let fixture = Fixture::new(&[("compose.yaml", &text), (".env", ENV), ("web.env", "LINK=$URL/link")]);
    let mut source = fixture.options.load().unwrap();
    source.encrypt_passwords();
    Record::of_files(&source, tempfile::tempdir().unwrap().path())
}

/// The variables of `web` that `project set NAME=VALUE` deploys.
fn set(previous: Record, name: &str, value: &str) -> String {
    previous.check_can_set(name).unwrap();
    let mut request = Request { project: "shop".into(), record: previous.clone(), ..Request::default() };
    request.template.compose = match &previous.environment {
        Some(environment) => environment.to_compose(&[("web".to_owned(), "a".to_owned())].into()),
        None => previous.compose.clone(),
    };
    request.record.variables.insert(name.into(), value.into());
    request.given = Some(GivenValues { variables: vec![name.into()], ..GivenValues::default() });
    request.previous = Some(previous);

    let scratch = tempfile::tempdir().unwrap();
    let deployed = Deployed::default();
    let target = Target::Cluster(&deployed);
    let patches = request.patches(target, scratch.path()).unwrap();
    let project = request.instantiate(scratch.path()).unwrap().source.translate(target).unwrap();
    let variables = project.app("web").variables();
    Vec::from_iter(patches["web"].variables.iter().map(|name| format!("{name}={}", variables[name])))
        .join(" ")
}

#[test]
fn changed_value_reaches_the_values_that_are_derived_from_it() {
    for (keys, expected) in [
        ("image: a, environment: [A=$API, B=$RAW, C=c]", "A=http://b/api"),
        ("build: ., environment: [A=$API, B=$RAW]", "A=http://b/api"),
        ("image: a, env_file: .env", "API=http://b/api HOST=b URL=http://b"),
        ("image: a, env_file: web.env", "LINK=http://b/link"),
    ] {
        assert_eq!(set(record_of(keys), "HOST", "b"), expected, "{keys}");
    }
}

#[test]
fn given_value_replaces_a_derived_one_and_a_repeated_one_is_deployed_again() {
    let record = record_of("image: a, environment: [A=$API, B=$RAW]");
    assert_eq!(set(record.clone(), "URL", "mine"), "A=mine/api");
    assert_eq!(set(record, "HOST", "a"), "A=http://a/api");
}

#[test]
fn value_that_reaches_a_build_through_another_is_refused() {
    let error =
        record_of("build: { args: [X=$API] }, environment: [HOST]").check_can_set("HOST").unwrap_err();
    assert!(error.to_string().starts_with("HOST is used in the line URL of an env file"), "{error}");
}

#[test]
fn config_set_completes_dotenv_and_replaces_a_missing_env_file() {
    for (file, expected) in [(".env", "set"), ("missing.env", "set"), ("db.env", "own")] {
        let text = format!("services: {{ web: {{ image: a, env_file: {file} }} }}");
        let mut fixture = Fixture::new(&[("compose.yaml", &text), (".env", "A=own"), ("db.env", "A=own")]);
        fixture.options.shell.insert("A".into(), "set".into());
        fixture.options.has_config_set = true;
        assert_eq!(fixture.service("web")["environment"]["A"], expected, "{file}");
    }
}

#[test]
fn no_password_stays_in_a_manifest() {
    let text = "services:
      web:
        image: a
        command: [serve, '--login=$DB_PASSWORD', literal-one]
        env_file: web.env
        environment: [API_KEY=literal-one, 'DSN=pw=$DB_PASSWORD', 'URL=db://u:zq@db', PASS=qz, USE_TOKEN=true, KEY_FILE=/the/key]";
    let source = encrypted(&[
        ("compose.yaml", text),
        (".env", "DB_PASSWORD=from-dotenv"),
        ("web.env", "SECRET=from-file"),
    ]);
    let project = source.translate(Target::Cluster(&Deployed::default())).unwrap();

    let manifest = project.app("web").text().unwrap();
    for password in ["literal-one", "from-dotenv", "from-file", "zq", "qz"] {
        assert!(!manifest.contains(password), "{password} in {manifest}");
    }
    assert_eq!(Vec::from_iter(project.spec("web").env.keys()), ["KEY_FILE", "USE_TOKEN"]);
}

#[test]
fn variable_that_is_no_password_stays_encrypted_if_its_service_runs_with_that_secret() {
    let text = "services: { web: { image: a, environment: [KEYCLOAK_URL=https://id.test] } }";
    let mut source = encrypted(&[("compose.yaml", text)]);
    let deployed = Deployed::default();
    let secrets =
        |source: &Source| source.translate(Target::Cluster(&deployed)).unwrap().app("web").secrets.len();
    assert_eq!(secrets(&source), 0);

    source.keep_encrypted([crate::compose::secret_name(&source.name, "web/KEYCLOAK_URL")]);
    assert_eq!(secrets(&source), 1);
}
