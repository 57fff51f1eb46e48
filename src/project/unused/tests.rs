//! Reports on small repositories.

use super::*;

const FLY: &str = "
deploy.release_command = 'bin/migrate --all'
env.TOKEN = 'hunter2'
processes = { app = 'bin/serve', mail_queue = 'bin/mail' }
http_service = { internal_port = 3000, processes = ['app'] }
mounts = [{ source = 'shop_data', destination = '/data', processes = ['app'] }]
";

fn with_buildpacks() -> Deploy {
    Deploy { caller: Caller { app: "shop".into(), ..Caller::default() }, ..Deploy::default() }
}

fn with_dockerfile(text: &str) -> Deploy {
    Deploy { method: Method::Dockerfile(Dockerfile::parse("Dockerfile", text)), ..with_buildpacks() }
}

fn with_manifest(mut deploy: Deploy, text: &str) -> Deploy {
    let manifest = nodectl_model::manifest::parse("nodectl.toml", &format!("app = 'shop'\n{text}")).unwrap();
    deploy.add_spec(manifest.spec);
    Deploy { has_manifest: true, build: manifest.source_build.unwrap_or_default(), ..deploy }
}

fn report(deploy: &Deploy, files: &[(&str, &str)]) -> String {
    let ways = crate::ways::tests::find_for(&deploy.caller, files).others;
    let found = find(&Listing::of_texts(files), &ways, deploy);
    found.into_iter().flat_map(|it| [vec![it.summary], it.advice].concat()).collect::<Vec<_>>().join("\n")
}

#[track_caller]
fn assert_has(report: &str, parts: &[&str]) {
    for part in parts {
        assert!(report.contains(part), "no {part:?} in:\n{report}");
    }
}

#[test]
fn an_argument_for_the_commit_needs_no_variable() {
    let mut deploy = with_dockerfile("FROM base\nARG NODECTL_REVISION\nARG SOURCE_VERSION=unknown");
    deploy.variables.insert("NODECTL_REVISION".into(), Some("abc".into()));
    assert_eq!(report(&deploy, &[]), "");

    let names = |text| Dockerfile::parse("Dockerfile", text).revision_arguments();
    assert_eq!(names("FROM base\nARG SOURCE_VERSION=unknown"), ["SOURCE_VERSION"]);
    assert_eq!(names("FROM base\nARG SOURCE_VERSION=v1.4.2\nARG OTHER"), [""; 0]);
}

#[test]
fn a_file_is_offered_only_as_a_whole() {
    assert_eq!(
        report(&with_dockerfile(""), &[("Dockerfile", ""), ("fly.toml", FLY)]),
        "fly.toml is not used; it declares a volume at /data, a release command, the process mail-queue\n\
         to deploy it: nodectl deploy -f fly.toml -a shop"
    );
}

#[test]
fn a_manifest_settles_a_file_by_covering_or_listing_it() {
    let after = |text: &str| report(&with_manifest(with_dockerfile(""), text), &[("fly.toml", FLY)]);
    let commands =
        "deploy.release_command = 'migrate'\nprocess.mailer.command = 'bin/mail'\nprocess.web.port = 80";
    assert_has(&after(commands), &["it declares a volume at /data\n"]);
    assert_has(&after("process.web.volumes = ['shop-data:/other']"), &["a volume at /data"]);
    assert_eq!(after(&format!("{commands}\nprocess.web.volumes = ['files:/data']")), "");
    assert_eq!(after("build.unused = ['./fly.toml']"), "");
}

#[test]
fn a_volume_at_the_path_of_another_image_does_not_end_the_warning() {
    let files = [("go.mod", ""), ("docker/Dockerfile", "FROM a\nVOLUME /var/maps/storage")];
    let with = |volume: &str| {
        report(&with_manifest(with_buildpacks(), &format!("process.web.volumes = ['{volume}']")), &files)
    };
    assert_has(&with("a:/var/maps/storage"), &["--dockerfile docker/Dockerfile"]);
    assert_eq!(with("a:/app/storage"), "");
}

#[test]
fn other_ways_are_listed_only_for_a_new_app() {
    let files = [("Dockerfile", ""), ("Dockerfile.alpine", "FROM a"), ("Dockerfile.dev", "FROM a")];
    assert_eq!(
        report(&with_dockerfile(""), &files),
        "Dockerfile.alpine is not built\nto deploy it: nodectl deploy . --dockerfile Dockerfile.alpine -a shop"
    );
    assert_eq!(report(&Deploy { is_existing: true, ..with_dockerfile("") }, &files), "");
}

#[test]
fn a_file_for_development_is_named_once_if_it_has_data() {
    let with = |keys: &str, deploy: &Deploy| {
        let compose = format!("services: {{ web: {{ build: ., {keys} }} }}\nvolumes: {{ data: }}");
        report(deploy, &[("Dockerfile", ""), ("compose.example.yaml", &compose)])
    };
    let volume = "volumes: ['data:/srv/data']";
    assert_eq!(
        with(volume, &with_dockerfile("")),
        "compose.example.yaml is not used; it declares a volume at /srv/data\n\
         to deploy it: nodectl deploy -f compose.example.yaml -p shop --accept second-app"
    );
    assert_eq!(with("init: true", &with_dockerfile("")), "");
    assert_eq!(with(volume, &Deploy { is_existing: true, ..with_dockerfile("") }), "");
}

#[test]
fn a_procfile_counts_as_used_only_with_buildpacks() {
    let files = [("Procfile", "web: serve\nmail: send")];
    assert_eq!(report(&with_buildpacks(), &files), "");
    assert_has(
        &report(&with_dockerfile(""), &files),
        &["Procfile is not used", "`send` as command in [process.mail]"],
    );
}

#[test]
fn an_invalid_file_is_named_with_its_line() {
    let compose = ("compose.yaml", "services:\n  web:\u{a0}\n    build: .");
    for file in [("fly.toml", "a = 1\nb ="), ("render.yaml", "a: 1\na: 2"), ("app.json", "{\n,"), compose] {
        assert_has(
            &report(&with_buildpacks(), &[("go.mod", ""), file]),
            &[file.0, "could not be read", "line 2"],
        );
    }
}

#[test]
fn the_steps_of_a_file_without_a_reader_are_named() {
    let railway =
        r#"{"deploy": {"preDeployCommand": ["npm run migrate"], "requiredMountPath": "/app/files"}}"#;
    assert_eq!(
        report(&with_buildpacks(), &[("railway.json", railway)]),
        "railway.json is not used; it declares a volume at /app/files, a release command\n\
         set `npm run migrate` as release_command in [deploy] of nodectl.toml\n\
         to keep the data: nodectl deploy . -a shop -v app-files:/app/files"
    );
    assert_eq!(report(&with_buildpacks(), &[("railway.json", "{}"), ("netlify.toml", "")]), "");
}

#[test]
fn a_new_app_is_offered_a_volume_for_the_database_that_its_dockerfile_names() {
    for (steps, is_offered) in [
        ("ENV KIND=sqlite3 FILE=/data/shop.db", true),
        ("CMD [\"-db\", \"sqlite:////data/shop.sqlite3\"]", true),
        ("ENV FILE=/data/shop.db\nVOLUME /data", false),
        ("ENV FILE=/data/cities.db\nCOPY cities.db /data/cities.db", false),
        ("ENV FILE=/data/shop.db\nWORKDIR /data\nCOPY . .", false),
    ] {
        let report = report(&with_dockerfile(&format!("FROM base\n{steps}")), &[]);
        assert_eq!(report.ends_with("deploy with -v data:/data"), is_offered, "{steps}: {report}");
    }
}

#[test]
fn a_new_app_is_offered_a_volume_for_the_database_that_its_code_names() {
    let driver = ("go.mod", "module shop\nrequire gorm.io/driver/sqlite v1.6.0");
    for (file, code, advice) in [
        ("config/config.go", r#"Connection: "data/shop.db","#, Some("deploy with -v data:/srv/data")),
        ("main.go", r#"open("/var/lib/shop/shop.db")"#, Some("deploy with -v data:/var/lib/shop")),
        ("db/open.go", r#"open("./db/shop.db")"#, Some("-v data:/data, and make the app use /data/shop.db")),
        ("app.py", "URI = 'sqlite:///shop.db'", Some("-v data:/data, and make the app use /data/shop.db")),
        ("app.py", "patch('shop.db')", None),
        ("main.go", r#"// open("data/shop.db")"#, None),
        ("main.go", r#"open("/tmp/shop.db")"#, None),
        ("main.go", r#"open("data/cities.db")"#, None),
        ("config/config_test.go", r#"open("data/shop.db")"#, None),
    ] {
        let content = if code.contains("cities") { "data/cities.db" } else { "README" };
        let files = [driver, (file, code), (content, "")];
        let found = report(&with_dockerfile("FROM base\nWORKDIR /srv"), &files);
        assert!(advice.map_or(found.is_empty(), |it| found.ends_with(it)), "{code}: {found}");
        assert_eq!(report(&with_dockerfile("FROM base\nVOLUME /state"), &files), "");
    }
}

#[test]
fn a_new_app_is_offered_the_volume_of_its_framework() {
    let files = [("config/database.yml", "production:\n  database: storage/production.sqlite3")];
    assert_has(&report(&with_buildpacks(), &files), &["Rails keeps its SQLite", "-v storage:/app/storage"]);
    assert_has(&report(&with_dockerfile("FROM a\nWORKDIR /rails"), &files), &["-v storage:/rails/storage"]);

    for settled in [
        Deploy { is_existing: true, ..with_buildpacks() },
        with_dockerfile("FROM a\nWORKDIR /rails\nVOLUME /rails/storage"),
        with_manifest(with_buildpacks(), "process.web.volumes = ['files:/app/storage']"),
        with_manifest(with_buildpacks(), "databases = ['shop-db']"),
    ] {
        assert_eq!(report(&settled, &files), "");
    }
}

#[test]
fn the_settings_of_a_dockerfile_generator_are_no_dockerfile() {
    assert_eq!(report(&with_dockerfile(""), &[("config/dockerfile.yml", "options: {}")]), "");
}

#[test]
fn a_server_is_named_unless_a_command_starts_it() {
    let with = |start: &str| {
        let package = serde_json::json!({ "scripts": { "start": start } }).to_string();
        let files = [("package.json", package.as_str()), ("api/requirements.txt", ""), ("docs/Gemfile", "")];
        report(&with_buildpacks(), &files)
    };
    assert_has(&with("next start"), &["api/ may hold a server", "nodectl deploy api -a shop-api"]);
    assert_eq!(with("uvicorn api.main:app"), "");
}

#[test]
fn an_argument_that_the_app_has_as_a_variable_gets_a_hint() {
    let dockerfile = with_dockerfile("ARG API MODE=\"live\"\nARG KEY\nARG GIVEN\nARG OTHER");
    let manifest =
        "env = { API = '/v2', MODE = 'live', GIVEN = 'a', KEY = { secret = 'key' } }\nbuild.args.GIVEN = ''";
    let report = report(&with_manifest(dockerfile, manifest), &[]);
    assert_has(&report, &["ARG API, KEY in Dockerfile", "--build-arg API=", "KEY is a secret"]);
}
