//! Reading and merging files. The expected values are those of `docker compose config`.

use super::Fixture;
use serde_json::json;

#[test]
fn variables_expand_as_in_compose() {
    let text =
        "services: {a: {image: '$A|$$A|${EMPTY-x}|${EMPTY:-${B:-y}}|${A:+z}|$C|$5|$COMPOSE_PROJECT_NAME'}}";
    let mut fixture = Fixture::new(&[("compose.yaml", text), (".env", "A=file\nEMPTY=\n")]);
    fixture.options.shell.insert("A".into(), "1".into());

    assert_eq!(fixture.service("a")["image"], "1|$A||y|z||$5|shop");
    assert_eq!(fixture.import().keys[0].key, "$C");
}

#[test]
fn env_files_have_composes_dialect_and_yield_to_environment() {
    let text =
        "services: {a: {image: a, env_file: [one, {path: two, format: raw}, {path: none, required: false}],
                environment: {OWN: own, FLAG: True, NAMED: null, VERSION: 3.10}}}";
    let one = "OWN=file\nexport URL=sql://$OWN/${DOT} # note\nQ='$x\\n'\nD=\"a\\n\\$b\"\nY: colon\nDOT\nR=1";
    let files = [("compose.yaml", text), (".env", "DOT=dot\nNAMED=named"), ("one", one), ("two", "R='$raw'")];
    let fixture = Fixture::new(&files);

    let expected = json!({
        "OWN": "own", "FLAG": "true", "NAMED": "named", "VERSION": "3.10", "URL": "sql://own/dot",
        "Q": "$x\\n", "D": "a\n$b", "Y": "colon", "DOT": "dot", "R": "'$raw'",
    });
    assert_eq!(fixture.service("a")["environment"], expected);
    assert_eq!(fixture.import().keys[0].key, "VERSION");
}

#[test]
fn a_compose_file_does_not_end_at_a_nul() {
    let error = Fixture::of("services:\n  a: {image: a}\n \0 \0b\0:\0").error();
    assert!(error.contains("compose.yaml: line 3 has bytes that are not UTF-8 text"), "{error}");
}

#[test]
fn an_override_file_applies_unless_files_are_named() {
    let base = "services:
      a: {image: a, command: [x, y], environment: [A=1, B=2], ports: ['80:80'], dns: [1.1.1.1], user: app,
          volumes: ['one:/data', 'logs:/logs']}
      b: {image: b}";
    let over = "services:
      a: {command: [z], environment: {B: 3}, ports: ['80:80', '81:81'], dns: !override [8.8.8.8],
          user: !reset null, volumes: [{type: volume, source: two, target: /data/}]}
      b: !reset null";
    let mut fixture = Fixture::new(&[("compose.yaml", base), ("compose.override.yaml", over)]);
    assert_eq!(fixture.service("a")["user"], "app");
    assert!(fixture.import().keys[0].key.ends_with("compose.override.yaml"));

    fixture.options.files.clear();
    let a = fixture.service("a");
    assert_eq!((&a["command"], &a["dns"]), (&json!(["z"]), &json!(["8.8.8.8"])));
    assert_eq!(a["environment"], json!({ "A": "1", "B": "3" }));
    assert_eq!(a["ports"].as_array().unwrap().len(), 2);
    assert!(a["volumes"][0]["source"] == "two" && a["volumes"][1]["source"] == "logs");
    assert!(a["user"].is_null() && fixture.service("b").is_null());
}

#[test]
fn extends_and_include_resolve_paths_and_variables_in_their_own_directory() {
    let fixture = Fixture::new(&[
        (
            "compose.yaml",
            "include: [db/db.yaml]\nservices: {a: {extends: b, user: x}, b: {extends: {file: lib/b.yaml, service: c}}}",
        ),
        ("lib/b.yaml", "services: {c: {build: ./src, user: y, environment: [A=1]}}"),
        ("db/db.yaml", "services: {db: {image: 'db:$TAG', volumes: ['./init:/init']}}"),
        ("db/.env", "TAG=17"),
    ]);
    let (a, db) = (fixture.service("a"), fixture.service("db"));

    assert!(a["user"] == "x" && a["environment"]["A"] == "1" && db["image"] == "db:17");
    assert!(a["build"]["context"].as_str().unwrap().ends_with("/shop/lib/src"));
    assert!(db["volumes"][0]["source"].as_str().unwrap().ends_with("/shop/db/init"));
}

#[test]
fn the_env_file_can_choose_the_files_the_name_and_the_profiles() {
    let mut fixture = Fixture::new(&[
        ("a.yaml", "name: Written.Name\nservices: {a: {image: a}, b: {image: b, profiles: [x]}}"),
        ("b.yaml", "services: {c: {image: c, profiles: [y]}}"),
        ("other.env", "COMPOSE_FILE=a.yaml:b.yaml\nCOMPOSE_PROFILES=y\nCOMPOSE_PROJECT_NAME=my_app"),
    ]);
    let apps = |fixture: &Fixture| fixture.deploy().apps.into_iter().map(|app| app.name).collect::<Vec<_>>();
    assert_eq!(apps(&fixture), ["writtenname-a"]);

    fixture.options.files.clear();
    fixture.options.env_files = vec![fixture.options.dir.join("other.env")];
    assert_eq!(apps(&fixture), ["my-app-a", "my-app-c"]);

    (fixture.options.name, fixture.options.profiles) = (Some("p".into()), vec!["x".into()]);
    assert_eq!(apps(&fixture), ["p-a", "p-b"]);

    fixture.options.name = Some("магазин".into());
    assert!(apps(&fixture)[0].starts_with("project-"));
}

#[test]
fn brackets_and_quotes_may_be_indented_too_little() {
    let text = "services:\n  a:\n    command: [\n    x,\n  'y'\n    ]\n    image: 'it''s\n  \"one\"'\n    user: me\n";
    let a = Fixture::of(text).service("a");
    assert_eq!(a, json!({ "command": ["x", "y"], "image": "it's \"one\"", "user": "me" }));
}

#[test]
fn invalid_files_name_the_cause() {
    for (text, cause) in [
        ("", "no services"),
        ("[1]", "not a Compose file"),
        ("services:\u{a0}", "line 1: no-break space"),
        ("services:\n  a: [}", "line 2"),
        ("services: {a: 1}", "services.a: expected a mapping"),
        ("services: {a: {}}", "neither image nor build"),
        ("services: {a: {image: '${TAG:?}'}}", "TAG is required"),
        ("services: {a: {image: a, scale: many}}", "services.a.scale"),
        ("services: {a: {image: a, ports: ['80:99999']}}", "services.a.ports"),
        ("services: {a: {image: a, volumes: ['$UNSET:/data']}}", "is a variable unset"),
        ("services: {a: {image: a, env_file: gone}}", "gone"),
        ("services: {a: {image: a, depends_on: [a]}}", "cycle"),
        ("services: {a: {image: a, depends_on: [b]}}", "not a service"),
        ("services: {a: {image: a, depends_on: [b]}, b: {image: b, profiles: [p]}}", "--profile"),
        ("services: {a: {extends: a}}", "cycle"),
        ("include: [compose.yaml]", "cycle"),
        ("services: {a_b: {image: a}, a-b: {image: a}}", "two services"),
        (&"[".repeat(100), "line 1"),
    ] {
        let message = Fixture::of(text).error();
        assert!(message.contains(cause), "{cause}: {message}");
    }
}

#[test]
fn expansion_is_bounded() {
    let doubling: String = (0..30).map(|n| format!("k{n}: &a{} [*a{n}, *a{n}]\n", n + 1)).collect();
    assert!(Fixture::of(&format!("k: &a0 x\n{doubling}")).error().contains("64 MiB"));

    let text = format!("services: {{a: {{image: a, command: '{}'}}}}", "$A".repeat(5000));
    let variables = "A=xxxxxxxx\n".to_owned() + &"A=${A}${A}\n".repeat(15);
    assert!(Fixture::new(&[("compose.yaml", &text), (".env", &variables)]).error().contains("4 MiB"));

    let file = |n: usize| (format!("{n}.yaml"), format!("include: [{0}.yaml, {0}.yaml]", n + 1));
    let files: Vec<(String, String)> = (0..20).map(file).chain([("20.yaml".into(), String::new())]).collect();
    let files: Vec<(&str, &str)> = files.iter().map(|(name, text)| (name.as_str(), text.as_str())).collect();
    assert!(Fixture::new(&files).error().contains("1000 files"));
}

#[test]
fn only_the_comments_of_env_files_may_have_other_bytes_than_utf8() {
    let text = "services: {a: {image: $IMAGE, env_file: [one, {path: raw, format: raw}]}}";
    let fixture = Fixture::of(text);
    let write = |name: &str, bytes: &[u8]| std::fs::write(fixture.options.dir.join(name), bytes).unwrap();
    write(".env", b"# caf\xe9\nIMAGE=a\n");
    write("one", b"A=1 # caf\xe9\n");
    write("raw", b"# caf\xe9\nB=2\n");
    assert_eq!(fixture.service("a")["image"], "a");
    assert_eq!(fixture.service("a")["environment"], json!({"A": "1", "B": "2"}));

    for (name, bytes) in
        [("raw", &b"\nB=2 # caf\xe9"[..]), ("one", b"# caf\xe9\nA=caf\xe9"), (".env", b"IMAGE=a\nB\0=\0")]
    {
        write(name, bytes);
        let error = fixture.error();
        assert!(error.contains(&format!("{name}: line 2 has bytes that are not UTF-8 text")), "{error}");
    }
}
