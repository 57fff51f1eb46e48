//! Templates in both formats, and the limits on files that somebody else wrote.

use super::*;
use crate::compose::template::{Catalog, Ingress, Record, Request, Template};
use std::os::unix::fs::symlink;

const COOLIFY: &str = r#"# slogan: A shop
# port: 3000
services:
  web:
    image: shop:1
    ports: ['2222:22']
    environment:
      - SERVICE_URL_SHOP
      - HOST=${SERVICE_FQDN_SHOP}
      - DATABASE=postgres://$SERVICE_USER_DB:$SERVICE_PASSWORD_DB@db/$DB_NAME
      - KEY=$SERVICE_HEX_64_KEY
    volumes:
      - { type: bind, source: ./start.sh, target: /start.sh, read_only: true, content: 'echo ${UNCLOSED' }
  db:
    image: postgres:17
    ports: ['5432:5432']
    environment:
      POSTGRES_PASSWORD: $SERVICE_PASSWORD_DB
      POSTGRES_DB: ${DB_NAME:-shop}
    volumes: ['/srv/pg:/var/lib/postgresql/data']
"#;

const DOKPLOY_COMPOSE: &str = "services:
  web: { image: 'shop:1', env_file: .env, volumes: ['../files/site.conf:/site.conf:ro'] }
  api: { image: 'api:1', environment: { ORIGIN: 'http://${HOST}', PASSWORD: $PASSWORD } }";

const DOKPLOY: &str = r#"
[variables]
main = "${domain}"
password = "${password:20}"
claims = '{"role": "anon", "iat": 1, "exp": ${timestamps:2030-01-01T00:00:00Z}}'
[config]
env = ["HOST=${main}", "PASSWORD=${password}", "TOKEN=${jwt:key:claims}", '# a comment', 'TITLE="A shop"']
domains = [
  { serviceName = "web", port = 80, host = "${main}" },
  { serviceName = "api", port = 8_000, host = "${main}", path = "/api" },
]
mounts = [{ filePath = "/site.conf", content = "url http://${main}/ ${SHELL_VARIABLE}" }]
"#;

fn request(compose: &str, settings: Option<&str>) -> Request {
    Request {
        project: "shop".into(),
        template: Template {
            compose: compose.into(),
            settings: settings.map(Into::into),
            ..Template::default()
        },
        record: Record { template: "local/shop".into(), ..Record::default() },
        ingress: Ingress {
            domain: "apps.test".into(),
            tls: "auto".into(),
            http_port: 80,
            https_port: Some(443),
        },
        ..Request::default()
    }
}

fn deploy(request: &Request) -> (Project, tempfile::TempDir) {
    let dir = tempfile::tempdir().unwrap();
    let source = request.instantiate(dir.path()).unwrap().source;
    (source.translate(Target::Cluster(&Deployed::default())).unwrap(), dir)
}

/// The value of a variable that is stored as a secret.
fn secret(project: &Project, service: &str, variable: &str) -> String {
    let app = project.app(service);
    let name =
        app.manifest["env"][variable]["secret"].as_str().unwrap_or_else(|| panic!("{variable} is plain"));
    String::from_utf8(app.secrets.iter().find(|secret| secret.name == name).unwrap().value.clone()).unwrap()
}

#[test]
fn a_coolify_template_gets_a_url_and_secrets_and_publishes_nothing_else() {
    let (project, dir) = deploy(&request(COOLIFY, None));
    let (web, db) = (project.app("web"), project.app("db"));

    assert!(project.losses().is_empty(), "{:?}", project.keys);
    assert_eq!([web.ports(), db.ports()], [["3000 (HTTP)"], ["5432"]]);
    assert_eq!(db.volumes(), ["dir-srv-pg:/var/lib/postgresql/data"]);
    assert_eq!(web.manifest["env"]["SERVICE_URL_SHOP"], "https://shop-web.apps.test");
    assert_eq!(web.manifest["env"]["HOST"], "shop-web.apps.test");
    assert_eq!(std::fs::read_to_string(dir.path().join("project/start.sh")).unwrap(), "echo ${UNCLOSED");

    let password = secret(&project, "db", "POSTGRES_PASSWORD");
    assert_eq!((password.len(), secret(&project, "web", "KEY").len()), (32, 64));
    assert!(secret(&project, "web", "DATABASE").ends_with(&format!(":{password}@db/shop")));
    assert!(!web.text().unwrap().contains(&password));
}

#[test]
fn passwords_depend_only_on_the_seed_and_their_name() {
    let password = |request: &Request| secret(&deploy(request).0, "db", "POSTGRES_PASSWORD");
    let first = password(&request(COOLIFY, None));

    let mut changed = request(&COOLIFY.replace("- KEY=", "- A=$SERVICE_PASSWORD_A\n      - KEY="), None);
    assert_eq!(password(&changed), first);
    changed.record.seed[0] = 1;
    assert_ne!(password(&changed), first);
    changed.record.variables.insert("SERVICE_PASSWORD_DB".into(), "my own".into());
    assert_eq!(password(&changed), "my own");
}

#[test]
fn a_dokploy_template_shares_a_host_between_services_and_renders_its_files() {
    let mut request = request(DOKPLOY_COMPOSE, Some(DOKPLOY));
    request.record.host = "shop.example.com".into();
    let (project, dir) = deploy(&request);

    assert!(project.losses().is_empty(), "{:?}", project.keys);
    let routes = ["web", "api"].map(|service| project.spec(service).routes.remove(0));
    assert_eq!(
        routes.map(|route| route.host.unwrap() + &route.path),
        ["shop.example.com/", "shop.example.com/api"]
    );
    assert_eq!(project.app("api").manifest["env"]["ORIGIN"], "https://shop.example.com");
    assert_eq!(project.app("web").manifest["env"]["TITLE"], "A shop");
    let file = std::fs::read_to_string(dir.path().join("files/site.conf")).unwrap();
    assert_eq!(file, "url https://shop.example.com/ ${SHELL_VARIABLE}");

    assert_eq!(secret(&project, "api", "PASSWORD").len(), 20);
    assert_eq!(secret(&project, "api", "PASSWORD"), secret(&project, "web", "PASSWORD"));
    // From Python's hmac module.
    assert!(secret(&project, "web", "TOKEN").ends_with(".p9dDcpGqPl1Y6akpb-2APegGP_8xlPjg6Zv_VzTt-jA"));
}

#[test]
fn a_template_gets_no_host_secret_or_path_of_its_own_choice() {
    let settings = "[[config.domains]]\nserviceName = 'web'\nport = 80\nhost = 'bank.example.com'";
    let compose = "
services:
  web:
    image: a
    environment: { HOST: bank.example.com, TOKEN: '${TOKEN:?}' }
    x-nodectl: { env: { KEY: { secret: stripe } } }
    volumes: ['/srv/private:/in:ro']
secrets: { stripe: { external: true } }";
    let (project, _dir) = deploy(&request(compose, Some(settings)));

    assert_eq!(project.losses(), ["$TOKEN", "secrets.stripe", "web.volumes", "web.x-nodectl"]);
    assert!(project.spec("web").routes.is_empty());
    assert_eq!(project.app("web").manifest["env"]["HOST"], "shop-web.apps.test");
}

#[test]
fn the_looser_syntax_of_each_platform_is_accepted() {
    let compose = "
x-common: &common [A=1]
services:
  web:
    image: a
    environment: { <<: *common, B: 2 }
    volumes:
      - /dev/urandom:/dev/random:ro
      - { type: bind, source: ./notes.db, target: /notes.db, content: '' }";
    let (project, _dir) = deploy(&request(compose, None));
    assert!(project.losses().is_empty(), "{:?}", project.keys);
    assert_eq!(project.app("web").manifest["env"], serde_json::json!({ "A": "1", "B": "2" }));
    assert_eq!(project.table("web")["files"][0]["sync"], true);

    let settings = r#"
        [config]
        mounts = []
        [[config.mounts]]
        filePath = "run.sh"
        content = """echo \$A\t\{b}""""#;
    let (_, dir) = deploy(&request("services: { web: { image: a } }", Some(settings)));
    assert_eq!(std::fs::read_to_string(dir.path().join("files/run.sh")).unwrap(), "echo \\$A\t\\{b}");
}

/// A project that is confined to its directory, with the file `outside/private` beside that and `link` to there.
fn confined(text: &str) -> Fixture {
    let mut fixture = Fixture::new(&[("compose.yaml", ""), ("../outside/private", "A=private\n")]);
    let dir = fixture.options.dir.canonicalize().unwrap();
    let outside = dir.with_file_name("outside");
    std::fs::write(dir.join("compose.yaml"), text.replace("OUTSIDE", outside.to_str().unwrap())).unwrap();
    symlink(outside, dir.join("link")).unwrap();
    fixture.options = Options { root: Some(dir.clone()), dir, ..Options::default() };
    fixture
}

#[test]
fn a_confined_project_cannot_name_files_outside_its_directory() {
    for path in ["../outside/private", "./link/private", "./link/absent", "OUTSIDE/private"] {
        for text in [
            "services: { a: { image: a, env_file: PATH } }",
            "services: { a: { image: a, env_file: [{ path: PATH, required: false }] } }",
            "services: { a: { extends: { file: PATH, service: b } } }",
            "services: { a: { build: PATH } }",
            "include: [PATH]",
            "{ services: { a: { image: a } }, secrets: { s: { file: PATH } } }",
            "{ services: { a: { image: a } }, configs: { c: { file: PATH } } }",
            "services: { a: { image: a, volumes: ['PATH:/in'] } }",
            "{ services: { a: { image: a, volumes: ['v:/in'] } }, volumes: { v: { driver_opts: { o: bind, device: PATH } } } }",
        ] {
            // An absolute mount is a path of the node, which only an administrator can grant.
            if !(path.starts_with("OUTSIDE") && text.contains(":/in")) {
                let error = confined(&text.replace("PATH", path)).error();
                assert!(error.contains("leads outside the project's files"), "{text} with {path}: {error}");
            }
        }
    }
}

#[test]
fn a_confined_project_gets_no_copy_of_an_absolute_path() {
    for mounts in [
        "{ type: bind, source: OUTSIDE, target: /in, x-nodectl: volume }",
        "{ type: volume, source: OUTSIDE, target: /first }, 'OUTSIDE:/in'",
        "'/etc/localtime:/in:ro'",
    ] {
        let project = confined(&format!("services: {{ a: {{ image: a, volumes: [{mounts}] }} }}")).deploy();
        assert!(project.app("a").data.is_empty() && project.table("a")["files"].is_null(), "{mounts}");
    }
}

#[test]
fn a_catalogue_has_both_formats_but_no_withdrawn_or_linked_template() {
    let fixture = Fixture::new(&[
        ("My_Shop.yaml", COOLIFY),
        ("old.yaml", "# ignore: true\nservices: {}"),
        ("blog/template.toml", DOKPLOY),
        ("blog/docker-compose.yml", DOKPLOY_COMPOSE),
        ("../private.yaml", COOLIFY),
    ]);
    symlink("../private.yaml", fixture.options.dir.join("linked.yaml")).unwrap();

    let catalog = Catalog::read(&fixture.options.dir).unwrap();
    assert_eq!(Vec::from_iter(catalog.templates.keys()), ["blog", "my-shop"]);
    assert_eq!(catalog.templates["my-shop"].description, "A shop");
    assert_eq!(catalog.skipped.len(), 1, "{:?}", catalog.skipped);
}

#[test]
fn passwords_in_arguments_and_files_become_secrets_and_keep_their_value() {
    let compose =
        "services: { web: { image: a, command: [serve, $PW], volumes: ['../files/a.conf:/a.conf:ro'] } }";
    let settings = "variables.pw = '${password:32}'\nconfig.env = ['PW=${pw}']\nconfig.mounts = [{ filePath = 'a.conf', content = 'is ${pw}' }]";
    let mut request = request(compose, Some(settings));
    request.record.uses_level_5 = true;
    request.record.generated.insert("variables.pw#1".into(), "hunter2".into());
    let (project, _dir) = deploy(&request);

    let web = project.app("web");
    assert!(project.losses().is_empty(), "{:?}", project.keys);
    assert!(!web.text().unwrap().contains("hunter2"));
    assert_eq!(secret(&project, "web", "ARGUMENT_1_OF_COMMAND"), "hunter2");
    assert!(web.secrets.iter().any(|secret| secret.value == b"is hunter2"));
    assert_eq!(web.placeholders.len(), 1);
}

#[test]
fn a_second_http_port_gets_a_host_and_a_chosen_port_is_published() {
    let compose = "services: { web: { image: a, ports: ['2222:22'], environment: [SERVICE_URL_API_80, SERVICE_URL_UI_9001] } }";
    let mut request = request(compose, None);
    request.record.uses_level_5 = true;
    request.record.published.insert("web:22".into(), "2200".into());
    let (project, _dir) = deploy(&request);

    assert_eq!(project.app("web").manifest["env"]["SERVICE_URL_UI_9001"], "https://shop-1.apps.test");
    assert_eq!(project.spec("web").routes[0].options.target_port, Some(9001));
    assert_eq!(project.app("web").ports(), ["80 (HTTP)", "22 (public as 2200)"]);
}

#[test]
fn a_udp_port_is_published_only_by_choice() {
    let compose = "services: { web: { image: a, ports: ['53:53/udp', '443:443/udp'], environment: [SERVICE_URL_UI_80] } }";
    let mut request = request(compose, None);
    request.record.uses_level_5 = true;
    assert_eq!(deploy(&request).0.app("web").ports(), ["80 (HTTP)"]);

    request.record.published.insert("web:443/udp".into(), "443".into());
    assert_eq!(deploy(&request).0.app("web").ports(), ["80 (HTTP)", "443/udp (public as 443)"]);
}

#[test]
fn a_password_in_pre_stop_becomes_a_secret_or_is_reported() {
    for command in ["[save, $PASSWORD]", "[sh, -c, 'save $PASSWORD']"] {
        let compose = format!("services: {{ web: {{ image: a, pre_stop: [{{ command: {command} }}] }} }}");
        let mut request = request(&compose, None);
        request.record.variables.insert("PASSWORD".into(), "hunter2".into());
        let (older, _dir) = deploy(&request);
        assert!(format!("{:?}", older.keys).contains("viewers can read"), "{command}");

        request.record.uses_level_5 = true;
        let (project, _dir) = deploy(&request);
        assert!(!project.app("web").text().unwrap().contains("hunter2"), "{command}");
    }
}

/// A new project whose one service, `web`, has these keys.
fn request_with_keys(keys: &str, settings: Option<&str>) -> Request {
    let mut request = request(&format!("services: {{ web: {{ image: a, {keys} }} }}"), settings);
    request.record.uses_level_5 = true;
    request
}

#[test]
fn the_audit_names_each_place_that_keeps_a_password() {
    let settings = "variables.pw = '${password:32}'\nconfig.env = ['PW=${pw}']\nconfig.mounts = [{ filePath = 'in/a.conf', content = 'is ${pw}' }]";
    for (keys, place) in [
        ("command: [serve, $PW], environment: [A=$PW], healthcheck: { test: [CMD, ping, $PW] }", None),
        ("volumes: ['../files/in:/etc/in:ro']", None),
        ("working_dir: /$PW", Some("process.worker.working_dir")),
        ("build: { context: ., args: [A=$PW] }", Some("build.args.A")),
        ("build: ../files/in", Some("files/in/a.conf")),
        ("volumes: ['../files/in:/data']", Some("files/in/a.conf")),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let instance = request_with_keys(keys, Some(settings)).instantiate(dir.path()).unwrap();
        let project = instance.source.translate(Target::Cluster(&Deployed::default())).unwrap();

        let expected = place.map(|place| format!("web stores a password unencrypted in {place}"));
        assert_eq!(instance.clear_passwords(&project), Vec::from_iter(expected), "{keys}");
    }
}

#[test]
fn mounts_that_work_under_docker_are_converted() {
    for (mount, volume) in [
        ("./site.yml:/site.yml", Some("dir-site-yml:/site.yml")),
        ("${COOLIFY_VOLUME_PAGES}:/pages", Some("volume-pages:/pages")),
        ("/etc/resolv.conf:/etc/resolv.conf:ro", None),
    ] {
        let (project, _dir) = deploy(&request_with_keys(&format!("volumes: ['{mount}']"), None));
        assert!(project.losses().is_empty(), "{:?}", project.keys);
        assert_eq!(project.app("web").volumes(), Vec::from_iter(volume), "{mount}");
    }
}

#[test]
fn limits_and_a_hostname_with_a_final_dot_are_applied() {
    let keys = "hostname: mail., ulimits: { nproc: 20000, core: { soft: 0, hard: 0 } }";
    let (project, _dir) = deploy(&request_with_keys(keys, None));

    assert!(project.losses().is_empty(), "{:?}", project.keys);
    assert_eq!(project.process("web").pids_max, 20_000);
    assert_eq!(project.table("web")["hostname"], "mail");
}

#[test]
fn similar_settings_without_an_equivalent_are_still_reported() {
    for (keys, loss) in [
        ("ulimits: { nproc: 20000, memlock: -1 }", "web.ulimits"),
        ("ulimits: { nproc: 10 }", "web.ulimits"),
        ("ulimits: { core: -1 }", "web.ulimits"),
        ("volumes: ['./notes.db:/notes.db']", "web.volumes[0]"),
        ("volumes: ['./out:/out', './out/a.yml:/a.yml']", "web.volumes[1]"),
        ("volumes: ['/etc/resolv.conf:/host.conf:ro']", "web.volumes"),
    ] {
        let (project, _dir) = deploy(&request_with_keys(keys, None));
        assert_eq!(project.losses(), [loss], "{keys}");
    }
}
