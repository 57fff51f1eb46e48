//! Finds the ways of small repositories, and decides among them.

use super::*;
use crate::compose::Options;
use crate::listing::Listing;

const NODE: (&str, &str) = ("package.json", r#"{"scripts": {"start": "node server.js"}}"#);
const DOCKERFILE: (&str, &str) = ("Dockerfile", "FROM base");
const FLY: (&str, &str) =
    ("fly.toml", "app = 'other'\n[http_service]\n[mounts]\nsource = 'a'\ndestination = '/data'");
const RENDER: (&str, &str) =
    ("render.yaml", "services: [{ type: web, name: a, runtime: node, startCommand: b }]");

pub(crate) fn find_for(caller: &Caller, files: &[(&str, &str)]) -> Ways {
    with_survey(caller, files, Ways::find)
}

fn with_survey<T>(caller: &Caller, files: &[(&str, &str)], read: impl FnOnce(&Survey<'_>) -> T) -> T {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path().canonicalize().unwrap().join("shop");
    std::fs::create_dir(&root).unwrap();
    for (path, text) in files {
        std::fs::create_dir_all(root.join(path).parent().unwrap()).unwrap();
        match text.strip_prefix("-> ") {
            Some(target) => std::os::unix::fs::symlink(target, root.join(path)).unwrap(),
            None => std::fs::write(root.join(path), text).unwrap(),
        }
    }

    let source = Listing::of_directory_without(&root, is_skipped);
    let compose = Options { root: Some(root.clone()), ..Options::default() };
    read(&Survey { root: &root, source: &source, caller, compose })
}

fn shop() -> Caller {
    Caller { app: "shop".into(), ..Caller::default() }
}

/// The decisions for a script and for a person.
fn decide(files: &[(&str, &str)]) -> [String; 2] {
    let ways = find_for(&shop(), files);
    [false, true].map(|can_ask| match ways.own_file() {
        Some(way) => way.file.clone(),
        None => format!("{:?}", ways.decide(can_ask)),
    })
}

fn choices(caller: &Caller, files: &[(&str, &str)]) -> Vec<String> {
    let ways = find_for(caller, files);
    ways.offered().map(|way| format!("{}: {}", way.description(), caller.instruction(way))).collect()
}

fn compose(keys: &str) -> String {
    format!(
        "services:\n  web: {{ ports: ['80:80'], {keys} }}\n  db: {{ image: postgres, volumes: ['pg:/pg'] }}\nvolumes: {{ pg: }}"
    )
}

#[test]
fn the_only_deployment_file_is_applied() {
    let published = compose("image: acme/shop");
    for file in [FLY, RENDER, ("app.json", r#"{"env": {}}"#), ("deploy/compose.yaml", published.as_str())] {
        assert_eq!(decide(&[NODE, file, ("Dockerfile.dev", "")]), [file.0, file.0]);
    }
    assert_eq!(decide(&[NODE, FLY, ("fly.staging.toml", FLY.1)]), ["fly.toml", "fly.toml"]);
}

#[test]
fn a_dockerfile_and_the_one_file_that_builds_it_are_one_way() {
    let built = compose("build: ., volumes: ['./files:/srv/files']");
    let staged = compose("build: { context: ., target: live }");
    let nested = compose("build: { context: ., dockerfile: docker/Dockerfile }");
    let published = compose("image: acme/shop");
    let overlay = "services: { web: { restart: always } }";
    for (files, expected) in [
        (vec![DOCKERFILE, FLY], "fly.toml"),
        (
            vec![DOCKERFILE, FLY, ("compose.yaml", published.as_str()), ("app.json", r#"{"env": {}}"#)],
            "fly.toml",
        ),
        (vec![DOCKERFILE, ("compose.yaml", built.as_str()), ("Dockerfile.alpine", "FROM a")], "compose.yaml"),
        (vec![DOCKERFILE, ("compose.yaml", staged.as_str())], "compose.yaml"),
        (
            vec![DOCKERFILE, ("compose.yaml", built.as_str()), ("compose.prod.yaml", overlay)],
            "compose.prod.yaml",
        ),
        (
            vec![NODE, ("docker/Dockerfile", "FROM a\nCOPY . ."), ("compose.yaml", nested.as_str())],
            "compose.yaml",
        ),
    ] {
        assert_eq!(decide(&files), [expected, expected], "{files:?}");
    }
}

#[test]
fn a_script_is_refused_only_for_a_mount_of_the_service_that_the_plain_build_replaces() {
    let with_proxy = |keys: &str| {
        format!(
            "services:\n  web: {{ {keys} }}\n  proxy: {{ image: nginx, ports: ['80:80'], volumes: ['./c:/certs'] }}"
        )
    };
    let without_data = with_proxy("build: .");
    let with_data = with_proxy("build: ., volumes: ['./files:/srv/files']");
    let published = with_proxy("image: acme/shop, volumes: ['./files:/srv/files']");
    let host_data = compose("build: ., volumes: ['/srv/files:/srv/files']");
    let host_settings = compose("build: ., volumes: ['/etc/shop:/etc/shop']");
    let built = compose("build: .");
    for (files, expected) in [
        (vec![NODE, FLY, RENDER], "Refuse"),
        (vec![DOCKERFILE, FLY, ("compose.yaml", built.as_str())], "Refuse"),
        (vec![("Dockerfile", "FROM base\nVOLUME /data"), FLY, ("compose.yaml", built.as_str())], "Plain"),
        (vec![("Dockerfile", "FROM base\nVOLUME /other"), FLY, ("compose.yaml", built.as_str())], "Refuse"),
        (vec![DOCKERFILE, ("compose.yaml", with_data.as_str())], "Refuse"),
        (vec![DOCKERFILE, ("compose.yaml", without_data.as_str())], "Plain"),
        (vec![DOCKERFILE, ("compose.yaml", published.as_str())], "Plain"),
        (vec![DOCKERFILE, ("compose.yaml", host_data.as_str())], "Refuse"),
        (vec![DOCKERFILE, ("compose.yaml", host_settings.as_str())], "Plain"),
        (vec![DOCKERFILE, ("Dockerfile.prod", "FROM base\nVOLUME /notes")], "Refuse"),
        (vec![NODE, ("scripts/Dockerfile", "FROM base\nVOLUME /notes")], "Plain"),
        (vec![DOCKERFILE, ("config/deploy.yml", "volumes: ['a:/rails/storage']")], "Refuse"),
    ] {
        assert_eq!(decide(&files), [expected, "Ask"], "{files:?}");
    }
}

#[test]
fn a_side_container_is_never_offered_as_the_app() {
    let browser =
        "services: { web: { build: . }, pdf: { build: { context: ., dockerfile: Dockerfile.pdf } } }";
    let files = [
        DOCKERFILE,
        ("Dockerfile.pdf", "FROM chrome\nCOPY . .\nVOLUME /profile"),
        ("docker/nginx/Dockerfile", "FROM a\nVOLUME /etc/nginx/certs"),
        ("compose.dev.yaml", browser),
    ];
    assert_eq!(decide(&files), ["Plain", "Plain"]);
    assert_eq!(choices(&shop(), &files).len(), 1);
}

#[test]
fn a_file_of_tools_does_not_stand_for_the_source() {
    let runs_source = |path: &str, text: &str| {
        let recipe = Recipe { is_compose: true, files: vec![path.to_owned()], ..Recipe::default() };
        with_survey(&shop(), &[DOCKERFILE, (path, text)], |survey| {
            survey.read_recipe(&recipe).unwrap().runs_source
        })
    };
    assert!(runs_source("compose.yaml", &compose("image: acme/shop")));
    assert!(runs_source("ops/compose.yaml", &compose("build: ..")));
    assert!(!runs_source("compose.yaml", "services: { pdf: { image: gotenberg } }"));
    assert!(!runs_source("monitoring/compose.yaml", &compose("image: acme/charts")));
}

#[test]
fn the_record_of_0_8_names_only_a_file() {
    let files = [("api/go.mod", ""), ("api/Dockerfile.prod", "FROM a\nCOPY . .")];
    let record =
        with_survey(&shop(), &files, |survey| survey.read_record("shop:api/Dockerfile.prod")).unwrap();
    assert_eq!(record.recipe.to_string(), "api/Dockerfile.prod with the context api/");
}

#[test]
fn files_for_development_and_for_other_apps_leave_the_plain_build_alone() {
    let with_data = compose("build: ., volumes: ['./files:/files']");
    let working_copy = compose("build: ., volumes: ['.:/app', './files:/files']");
    let reloading = compose("build: ., command: npm run dev, volumes: ['./files:/files']");
    for files in [
        vec![DOCKERFILE, ("compose.dev.yaml", with_data.as_str())],
        vec![DOCKERFILE, ("compose.yaml", working_copy.as_str())],
        vec![DOCKERFILE, ("compose.yaml", reloading.as_str())],
        vec![NODE, ("compose.yaml", "services: { db: { image: postgres, volumes: ['./pg:/pg'] } }")],
        vec![NODE, ("compose.yaml", "services: { search: { image: acme/finder, volumes: ['./a:/a'] } }")],
        vec![NODE, ("docker/db/Dockerfile", "FROM postgres\nVOLUME /pg")],
        vec![NODE, ("api/go.mod", ""), ("api/fly.toml", FLY.1)],
        vec![NODE, ("fly.toml", "app =")],
        vec![("Dockerfile", "-> docker/Dockerfile.debian"), ("docker/Dockerfile.debian", "FROM base")],
    ] {
        assert_eq!(decide(&files), ["Plain", "Plain"], "{files:?}");
    }
}

#[test]
fn each_choice_has_the_paths_of_its_own_image() {
    let maps = compose("image: acme/maps, volumes: ['./db:/var/maps/db', './a.conf:/a.conf']");
    let files = [
        ("go.mod", "module shop"),
        ("main.go", "package main"),
        ("docker/Dockerfile", "FROM base\nCOPY . .\nVOLUME /var/maps/files"),
        ("docker/compose.yaml", maps.as_str()),
        ("docker/db/empty.db", "seed"),
        ("docker/a.conf", "a"),
    ];
    assert_eq!(
        choices(&shop(), &files),
        [
            "docker/compose.yaml keeps /var/maps/db, /pg, and has the service db: \
             nodectl deploy -f docker/compose.yaml -p shop",
            "docker/Dockerfile keeps /var/maps/files: nodectl deploy . --dockerfile docker/Dockerfile -a shop",
            "a buildpack declares no volume: nodectl deploy . -a shop --buildpack heroku/go",
        ]
    );

    let pushed = choices(&Caller { is_server: true, ..shop() }, &files);
    assert!(
        pushed[0].ends_with(": --dir docker/compose.yaml")
            && pushed[1].ends_with(": --dir docker/Dockerfile")
    );
}

#[test]
fn a_fresh_clone_shows_the_data_of_a_file_that_needs_values() {
    let text = compose("build: ., env_file: .env, volumes: ['${FILES:?}:/files']");
    let files = [DOCKERFILE, ("compose.yaml", text.as_str())];
    assert_eq!(decide(&files)[0], "Refuse");
    assert!(choices(&shop(), &files)[0].contains("it needs values first"));
}

#[test]
fn an_incomplete_compose_file_overrides_the_default_one() {
    let base = compose("build: .");
    let files = [
        DOCKERFILE,
        ("compose.yaml", base.as_str()),
        ("compose.prod.yaml", "services: { web: { restart: always } }"),
    ];
    assert!(choices(&shop(), &files)[1].ends_with("nodectl deploy -f compose.yaml -f compose.prod.yaml"));
}

#[test]
fn a_dockerfile_is_offered_with_the_context_that_has_its_files() {
    for (path, text, expected) in [
        ("api/Dockerfile", "COPY . .", "deploy api --dockerfile api/Dockerfile -a shop-api"),
        ("api/Dockerfile", "copy \\\r\n ./api/go.* ./", "deploy . --dockerfile api/Dockerfile -a shop"),
        (
            "api/my ops/prod.Dockerfile",
            "",
            "deploy api --dockerfile 'api/my ops/prod.Dockerfile' -a shop-api",
        ),
    ] {
        let found = choices(&shop(), &[("go.mod", ""), ("api/go.mod", ""), (path, text)]);
        assert!(found[0].ends_with(expected), "{found:?}");
    }
}

#[test]
fn a_buildpack_replaces_a_dockerfile_whose_binary_is_missing() {
    let found = choices(&shop(), &[NODE, ("Dockerfile", "FROM base\nCOPY shop /")]);
    assert_eq!(found, ["a buildpack declares no volume: nodectl deploy . -a shop --buildpack heroku/nodejs"]);
}

#[test]
fn a_path_names_a_file_unless_it_has_always_named_a_directory() {
    for path in ["fly.toml", "api/render.yaml", "app.json", "Dockerfile.prod", "scripts/Dockerfile"] {
        assert!(is_named_from_top(path), "{path}");
    }
    for path in
        ["", "Dockerfile", "apps/api/Dockerfile", "compose.yaml", "nodectl.toml", "docker", "dockerfile"]
    {
        assert!(!is_named_from_top(path), "{path}");
    }
}
