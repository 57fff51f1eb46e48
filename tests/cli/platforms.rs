//! `project convert` with the files of Heroku, Fly, Render and Compose.

use crate::golden::{Run, nodectl};
use std::path::Path;

const BLUEPRINT: &str = "services:
- type: web
  name: shop
  runtime: docker
  envVars:
  - { key: SALT, generateValue: true }
  - { key: STRIPE_KEY, sync: false }
  - { key: DATABASE_URL, fromDatabase: { name: main, property: connectionString } }
- { type: worker, name: mail, runtime: go, buildCommand: go build -o mail, startCommand: ./mail }
databases: [{ name: main, plan: basic-1gb }]
";

fn run(directory: &Path, args: &[&str]) -> Run {
    let mut command = nodectl(directory, args);
    command.current_dir(directory);
    Run::of(command)
}

#[test]
fn a_converted_directory_is_valid_and_never_overwritten() {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path();
    std::fs::write(root.join("render.yaml"), BLUEPRINT).unwrap();
    std::fs::write(root.join("fly.staging.toml"), "app = 'shop'\n[http_service]").unwrap();
    std::fs::write(root.join("nodectl-cluster.toml"), "# mine").unwrap();

    let refused = run(root, &["project", "convert", "render.yaml"]);
    assert!(refused.stderr.contains("nodectl-cluster.toml exists"), "{}", refused.stderr);
    assert_eq!(std::fs::read_to_string(root.join("nodectl-cluster.toml")).unwrap(), "# mine");
    assert!(!root.join("shop.nodectl.toml").exists());

    std::fs::remove_file(root.join("nodectl-cluster.toml")).unwrap();
    let converted = run(root, &["project", "convert", "render.yaml"]);
    for part in ["wrote mail.Dockerfile", "secret set shop-salt", "secret set STRIPE_KEY -a shop", "apply ."]
    {
        assert!(converted.stdout.contains(part), "{part}: {}{}", converted.stdout, converted.stderr);
    }
    let checked = run(root, &["app", "validate"]);
    assert_eq!(checked.stdout.matches(" is valid").count(), 3, "{}", checked.stderr);
}

#[test]
fn a_refused_key_names_its_line_and_nothing_is_written() {
    let directory = tempfile::tempdir().unwrap();
    std::fs::write(directory.path().join("fly.toml"), "app = 'shop'\n[[vm]]\ngpus = 1").unwrap();
    for command in
        [["project", "convert", "fly.toml"], ["app", "validate", "fly.toml"], ["deploy", "-f", "fly.toml"]]
    {
        let refused = run(directory.path(), &command);
        assert_eq!(refused.code, Some(1));
        assert!(
            refused.stderr.contains("fly.toml:3: vm[0].gpus: containers get no GPU"),
            "{}",
            refused.stderr
        );
    }
    assert!(!directory.path().join("nodectl.toml").exists());
}

#[test]
fn every_password_in_a_converted_build_is_named() {
    let directory = tempfile::tempdir().unwrap();
    let compose = "services:
      shop:
        build:
          dockerfile_inline: \"FROM scratch\\nENV T=${API_TOKEN}\"
          args: { MAPS_KEY: abc123456, MODE: fast, NPMRC: 'auth=${API_TOKEN}' }";
    std::fs::write(directory.path().join("compose.yaml"), compose).unwrap();
    std::fs::write(directory.path().join(".env"), "API_TOKEN=hunter2hunter2").unwrap();

    let converted = run(directory.path(), &["project", "convert"]);
    for report in ["args: MAPS_KEY, NPMRC may hold a password", "inline: the Dockerfile may hold a password"]
    {
        assert!(converted.stdout.contains(report), "{}{}", converted.stdout, converted.stderr);
    }
}

#[test]
fn a_password_that_is_a_word_of_the_compose_file_hides_only_its_variables() {
    let directory = tempfile::tempdir().unwrap();
    let compose = "services:
      db:
        image: postgres:18
        command: [postgres, -c, fsync=on]
        environment: { POSTGRES_USER: postgres, POSTGRES_PASSWORD: '${DB_PASSWORD}' }";
    std::fs::write(directory.path().join("compose.yaml"), compose).unwrap();
    std::fs::write(directory.path().join(".env"), "DB_PASSWORD=postgres").unwrap();

    let mut command = nodectl(directory.path(), &["project", "convert", "-o", "json"]);
    command.env("TMPDIR", directory.path());
    let converted: serde_json::Value = serde_json::from_str(&Run::of(command).stdout).unwrap();
    let [secret] = &converted["secrets"].as_array().unwrap()[..] else { panic!("{converted}") };
    assert_eq!(std::fs::read_to_string(secret["path"].as_str().unwrap()).unwrap(), "postgres");

    let manifest = std::fs::read_to_string(directory.path().join("db.nodectl.toml")).unwrap();
    for line in [r#"POSTGRES_USER = "postgres""#, r#"command = ["postgres", "-c", "fsync=on"]"#] {
        assert!(manifest.contains(line), "{manifest}");
    }
}

#[test]
fn no_value_of_an_env_file_enters_a_converted_manifest() {
    let directory = tempfile::tempdir().unwrap();
    let compose = "services:
      cache:
        image: redis:7
        command: [redis-server, --requirepass, '${DB_PW}']
        env_file: cache.env
        environment: { MODE: fast, CONNECTION: 'Host=db;Password=${DB_PW}' }";
    std::fs::write(directory.path().join("compose.yaml"), compose).unwrap();
    std::fs::write(directory.path().join(".env"), "DB_PW=not-real-1").unwrap();
    std::fs::write(directory.path().join("cache.env"), "CHAT_HOOK=https://chat.test/not-real-2").unwrap();

    let mut command = nodectl(directory.path(), &["project", "convert", "-o", "json"]);
    command.env("TMPDIR", directory.path());
    let converted: serde_json::Value = serde_json::from_str(&Run::of(command).stdout).unwrap();

    let manifest = std::fs::read_to_string(directory.path().join("cache.nodectl.toml")).unwrap();
    assert!(manifest.contains(r#"MODE = "fast""#) && !manifest.contains("not-real"), "{manifest}");
    assert_eq!(converted["secrets"].as_array().unwrap().len(), 3, "{converted}");
}

#[test]
fn a_value_in_another_encoding_is_reported_at_its_line() {
    let files: [(&str, &[u8]); 4] = [
        ("fly.toml", b"app = 'shop'\n[env]\nNAME = 'caf\xe9'"),
        ("app.json", b"{\n\"env\":\n{\"NAME\": \"caf\xe9\"}}"),
        ("nodectl.toml", b"app = 'shop'\n[env]\nNAME = 'caf\xe9'"),
        ("nodectl-cluster.toml", b"# caf\xe9\n[ingress]\ndomain = 'caf\xe9'"),
    ];
    for (name, content) in files {
        let directory = tempfile::tempdir().unwrap();
        std::fs::write(directory.path().join(name), content).unwrap();
        let refused = run(directory.path(), &["app", "validate", name]);
        assert_eq!(refused.code, Some(1));
        assert!(refused.stderr.contains(&format!("{name}:3: ")), "{}", refused.stderr);
    }
}
