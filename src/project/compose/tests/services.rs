//! The translation of services: ports, names, order and refusals.

use super::{Deployed, Fixture};
use nodectl_model::project::public_process;
use serde_json::json;

#[test]
fn a_typical_file_becomes_valid_manifests() {
    let project = Fixture::of(include_str!("../testdata/compose.yaml")).import();
    for (service, port, is_public) in [
        ("front", Some(8000), true),
        ("adminer", Some(8080), false),
        ("api", None, false),
        ("postgres", Some(5432), false),
        ("cache", Some(6379), false),
        ("mail_queue", None, false),
    ] {
        let spec = project.spec(service);
        assert_eq!(project.process(service).port, port, "{service}");
        assert_eq!(public_process(&spec).is_some(), is_public, "{service}");
        assert!(spec.network.depends_on.is_empty() && spec.tcp.iter().all(|tcp| tcp.public_port.is_none()));
    }

    let (front, postgres) = (project.process("front"), project.process("postgres"));
    assert_eq!(project.app("mail_queue").name, "mail-queue");
    assert_eq!(project.spec("front").env["PYTHON"], "3.10");
    assert_eq!((front.count, front.memory_bytes), (2, 1 << 30));
    assert_eq!(front.command.unwrap(), ["sh", "-c", "serve --port $PORT"]);
    assert_eq!(postgres.health.interval.as_secs(), 90);
    assert_eq!(postgres.secret_files[0].file, "db_password");
    assert!(postgres.volumes().eq(["db-data"]) && project.process("cache").volumes().eq(["data"]));

    assert_eq!(project.app("front").waits_for, ["postgres"]);
    assert_eq!(project.app("mail_queue").waits_for, ["postgres"], "it names the database");
    assert_eq!(project.losses(), ["front.privileged"]);
}

#[test]
fn one_port_is_served_as_http_and_others_are_public_unless_they_are_private() {
    let ports = "['2222:22', '3000:3000', '5432:5432', '127.0.0.1:81:81', '53:53/udp', '7000-7001:9000-9001', '22:23']";
    let project = Fixture::of(&format!("services: {{a: {{image: a, ports: {ports}}}}}")).deploy();

    assert_eq!(project.process("a").port, Some(3000));
    let public: Vec<_> = project.spec("a").tcp.iter().map(|tcp| (tcp.public_port, tcp.target_port)).collect();
    assert_eq!(
        public,
        [(None, None), (Some(2222), Some(22)), (Some(7000), Some(9000)), (Some(7001), Some(9001))]
    );
    assert_eq!(project.losses(), ["a.ports[6]"]);
    assert_eq!(Vec::from_iter(project.process("a").container.public_udp.clone()), [(53, 53)]);
}

#[test]
fn a_service_has_every_name_that_compose_gives_it() {
    let text = "services:
      My_Db: {image: a, container_name: box, hostname: db.local, networks: {default: {aliases: [store, b]}}}
      b: {image: b, links: ['My_Db:linked']}";
    let project = Fixture::of(text).deploy();

    assert_eq!(project.app("My_Db").name, "shop-my-db");
    let names = &project.app("My_Db").manifest["project"]["names"];
    assert_eq!(*names, json!(["my_db", "box", "db.local", "store", "linked"]));
    assert_eq!(project.app("b").waits_for, ["My_Db"]);
    assert!(project.losses().is_empty());
}

#[test]
fn the_file_alone_decides_whether_a_service_is_restarted() {
    for (keys, once, policy) in [
        ("command: migrate", false, "no"),
        ("restart: 'no', expose: [80]", false, "no"),
        ("expose: [80]", false, "always"),
        ("restart: unless-stopped", false, "always"),
        ("restart: 'on-failure:5'", false, "on-failure:5"),
        ("deploy: {restart_policy: {condition: on-failure, max_attempts: 2}}", false, "on-failure:2"),
        ("x-nodectl: {once: true}, restart: on-failure", true, "on-failure"),
        ("x-nodectl: {once: true}, deploy: {replicas: 0}", false, "always"),
    ] {
        let process =
            Fixture::of(&format!("services: {{init: {{image: a, {keys}}}}}")).deploy().process("init");
        assert_eq!((process.once, process.container.restart.to_string()), (once, policy.into()), "{keys}");
    }

    assert!(
        Fixture::of("services: {a: {image: a, restart: often}}")
            .error()
            .contains("services.a.restart: must be")
    );
}

#[test]
fn a_deployed_service_without_a_policy_keeps_its_way_of_running() {
    let fixture = Fixture::of("services: {job: {image: a, command: run it}}");
    let after = |command: &str| {
        let command: Vec<String> = command.split(' ').map(str::to_owned).collect();
        let one_shots = [("shop-job".to_owned(), command)].into();
        fixture.deploy_over(&Deployed { one_shots, ..Deployed::default() }).process("job").once
    };
    assert!(after("run it") && !after("run other"));

    let worker = Deployed { restarted: ["shop-job".to_owned()].into(), ..Deployed::default() };
    assert_eq!(fixture.deploy_over(&worker).table("job")["restart"], "on-failure");
}

#[test]
fn a_one_shot_of_version_0_3_keeps_its_manifest_and_so_does_not_run_again() {
    let one_shots = [("shop-seed".to_owned(), Vec::new())].into();
    let fixture = Fixture::of("services: {seed: {image: a}}");
    let project = fixture.deploy_over(&Deployed { one_shots, ..Deployed::default() });

    assert_eq!(*project.table("seed"), json!({ "once": true, "memory": "512MiB" }));
    assert_eq!(project.app("seed").manifest["deploy"], json!({ "deadline": "10m" }));
}

#[test]
fn a_converted_service_gets_the_memory_limit_of_a_deployed_one() {
    let fixture = Fixture::of("services: {a: {image: a}}");
    assert_eq!(fixture.import().process("a").memory_bytes, 2 << 30);
}

#[test]
fn a_service_without_resources_reserves_little() {
    for (keys, has_memory_quota, reserved_mib, limit_mib) in [
        ("", false, 64, 2048),
        ("", true, 64, 512),
        ("mem_limit: 1g", false, 1024, 1024),
        ("mem_limit: 1g, mem_reservation: 256m", false, 256, 1024),
    ] {
        let fixture = Fixture::of(&format!("services: {{a: {{image: a, {keys}}}}}"));
        let process = fixture.deploy_over(&Deployed { has_memory_quota, ..Deployed::default() }).process("a");
        assert_eq!(
            (process.need().memory_bytes >> 20, process.memory_bytes >> 20),
            (reserved_mib, limit_mib),
            "{keys}"
        );
    }
}

#[test]
fn checks_start_when_docker_would_start_them() {
    // `None` is the default of a project's members: five seconds, or a shorter interval.
    for (keys, check, seconds) in [
        ("", "interval: 10s", Some(10)),
        ("", "interval: 10s, start_period: 1m", None),
        ("", "start_period: 1m, start_interval: 2s", Some(2)),
        ("ports: ['80:80'],", "interval: 1m", None),
    ] {
        let text = format!("services: {{a: {{image: a, {keys} healthcheck: {{test: x, {check}}}}}}}");
        let health = Fixture::of(&text).deploy().process("a").health;
        assert_eq!(health.start_interval.map(|interval| interval.as_secs()), seconds, "{check}");
    }
}

#[test]
fn a_plain_dependency_need_only_have_started_unless_it_is_a_database() {
    let text = "services:
      app: {image: a, depends_on: {api: {condition: service_started}, db: {condition: service_started}, sick: {condition: service_healthy}}}
      api: {image: a, profiles: ['', other]}
      db: {image: postgres}
      sick: {image: a}";
    let project = Fixture::of(text).deploy();

    assert_eq!(project.app("app").waits_for, ["api", "db", "sick"]);
    assert_eq!(project.app("app").waits_for_start, ["api"]);
}

#[test]
fn a_dockerfile_starts_from_the_image_that_another_service_builds() {
    let dockerfile =
        "ARG TAG=1\r\nFROM core:${TAG} AS tools\r\nfrom --platform=x core:2\r\nCOPY --from=tools / /\r\n";
    let text = "services: {web: {build: ., image: 'core:2'}}";
    let fixture = Fixture::new(&[("compose.yaml", text), ("Dockerfile", dockerfile)]);
    let mut app = fixture.deploy().apps.remove(0);
    assert_eq!(Vec::from_iter(app.base_images()), ["core:1"]);

    app.use_images(
        &["core:1", "core:2", "tools"].map(|name| (name.to_owned(), "sha256:1".to_owned())).into(),
    );
    assert_eq!(app.dockerfile.unwrap(), dockerfile.replace("core:${TAG}", "sha256:1"));
}

#[test]
fn access_to_the_node_is_refused_with_the_reason() {
    for (keys, reason) in [
        ("volumes: ['/var/run/docker.sock:/var/run/docker.sock:ro']", "Docker socket"),
        ("privileged: true", "privileged"),
        ("cap_add: [SYS_ADMIN]", "privileged"),
        ("network_mode: host", "host network"),
        ("network_mode: 'container:vpn'", "[[process.NAME.sidecar]]"),
        ("pid: host", "namespace"),
        ("devices: [/dev/dri]", "devices"),
        ("volumes: ['/proc:/host/proc']", "system"),
        ("volumes: ['./nginx.conf:/etc/nginx.conf']", "does not exist"),
        ("enviroment: {A: 1}", "not a key"),
    ] {
        let project = Fixture::of(&format!("services: {{a: {{image: a, {keys}}}}}")).deploy();
        let refused = project.keys.iter().find(|report| report.is_refused).expect(keys);
        let shown = serde_json::to_value(refused).unwrap();
        assert!(
            shown["outcome"] == "unsupported" && shown["detail"].as_str().unwrap().contains(reason),
            "{shown}"
        );
    }
}

#[test]
fn ordinary_values_are_accepted() {
    let keys =
        "stop_grace_period: 0, user: ':', cpus: '0.05', mem_limit: 1.5G, pids_limit: -1, privileged: false,
        cap_add: [CHOWN], entrypoint: '', command: 'a #b \"c d\" && e', healthcheck: {test: x, retries: 0},
        x-nodectl: {route: [{host: a.example, compress: true}], process: {port: 80}}";
    let project = Fixture::of(&format!("services: {{a: {{image: a, {keys}}}}}")).deploy();

    assert!(project.losses().is_empty(), "{:?}", project.keys);
    assert_eq!(project.process("a").command.unwrap(), ["a", "#b", "c d"]);
    assert_eq!(project.process("a").memory_bytes, 3 << 29);
    assert_eq!(project.spec("a").routes.len(), 1);
}

#[test]
fn a_build_outside_the_project_moves_the_manifest_and_is_shared_by_image_name() {
    let text = "services: {a: {build: .., image: mine}, b: {image: 'mine:latest'}}";
    let fixture = Fixture::new(&[("deploy/compose.yaml", text), ("Dockerfile", "")]);
    let project = fixture.import();

    for app in &project.apps {
        assert_eq!((&app.dir, app.image()), (&fixture.options.dir, None));
        assert_eq!(app.manifest["build"], json!({ "context": ".", "dockerfile": "Dockerfile" }));
    }
}

#[test]
fn one_plain_pre_stop_hook_is_kept_and_others_are_reported() {
    for (hooks, expected) in [
        ("{command: 'nginx -s quit'}", Some("nginx -s quit")),
        ("{command: [flush], user: root}", None),
        ("{command: a}, {command: b}", None),
    ] {
        let project = Fixture::of(&format!("services: {{a: {{image: a, pre_stop: [{hooks}]}}}}")).deploy();

        let command = project.process("a").stop.pre_stop.map(|hook| hook.command.join(" "));
        assert_eq!(
            (command.as_deref(), project.losses().is_empty()),
            (expected, expected.is_some()),
            "{hooks}"
        );
    }
}

#[test]
fn http_3_and_unusable_udp_ports_stay_closed_without_failing_the_deploy() {
    let ports = "['80:80', '443:443/udp', '53:53/udp', '68:68/udp', '53:54/udp']";
    let project = Fixture::of(&format!("services: {{a: {{image: a, ports: {ports}}}}}")).deploy();

    assert_eq!(project.losses(), ["a.ports[3]", "a.ports[4]"]);
    assert_eq!(Vec::from_iter(project.process("a").container.public_udp.clone()), [(53, 53)]);
}

#[test]
fn services_share_a_build_only_if_all_of_its_inputs_are_equal() {
    let compose = "
services:
  web: { build: ., command: serve }
  worker: { build: { context: ., dockerfile: Dockerfile }, image: worker, environment: [A=1] }
  args: { build: { context: ., args: [A=1] } }
  target: { build: { context: ., target: test } }
  context: { build: other }
  file: { build: { context: ., dockerfile: other/Dockerfile } }
  fresh: { build: { context: ., no_cache: true } }
  secret: { build: { context: ., secrets: [token] } }
  inline-a: { build: { context: ., dockerfile_inline: FROM a } }
  inline-b: { build: { context: ., dockerfile_inline: FROM a } }
  inline-c: { build: { context: ., dockerfile_inline: FROM c } }
  pulled-a: { image: redis }
  pulled-b: { image: redis }
secrets: { token: { file: token } }
";
    let files =
        [("compose.yaml", compose), ("Dockerfile", "FROM a"), ("other/Dockerfile", "FROM a"), ("token", "x")];
    let fixture = Fixture::new(&files);
    let apps = fixture.deploy().apps;

    let mut pairs = Vec::new();
    for one in &apps {
        let others = apps.iter().filter(|other| one.service < other.service && one.has_same_build(other));
        pairs.extend(others.map(|other| format!("{} {}", one.service, other.service)));
    }
    pairs.sort();
    assert_eq!(pairs, ["inline-a inline-b", "web worker"]);
}

#[test]
fn only_a_private_port_that_may_serve_http_is_offered_a_url() {
    for (image, port, expected) in [
        ("shop", "127.0.0.1:8000:8000", true),
        ("flame", "5005:5005", true),
        ("shop", "8000:8000", false),
        ("postgres", "127.0.0.1:5432:5432", false),
        ("mail", "127.0.0.1:25:25", false),
    ] {
        let project =
            Fixture::of(&format!("services: {{ a: {{ image: {image}, ports: ['{port}'] }} }}")).deploy();
        assert_eq!(project.apps[0].has_private_http_port, expected, "{image} {port}");
    }
}

#[test]
fn a_service_without_a_port_may_lack_one_unless_it_has_another_job() {
    for (service, expected) in [
        ("image: reader", true),
        ("image: reader, ports: ['80:80']", false),
        ("image: reader, command: work", false),
        ("image: postgres", false),
    ] {
        let project = Fixture::of(&format!("services: {{ a: {{ {service} }} }}")).deploy();
        assert_eq!(project.apps[0].may_lack_port, expected, "{service}");
    }
}
