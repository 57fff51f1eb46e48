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
    assert_eq!(project.losses(), ["a.ports[4]", "a.ports[6]"]);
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
fn services_that_run_to_completion_are_recognised() {
    let text = "services:
      app: {image: a, depends_on: {prepare: {condition: service_completed_successfully}}}
      prepare: {image: a, ports: ['80:80'], healthcheck: {test: 'true'}}
      db-migrate: {image: a}
      setup-ui: {image: a, ports: ['81:80']}
      task: {image: a, command: x, restart: 'no'}
      init: {image: a, x-nodectl: {once: false}}
      buckets: {image: a, entrypoint: \"sh -c 'sleep 5; /bin/mc mb x;'\"}
      loop: {image: a, command: \"sh -c 'while true; do echo x; done'\"}
      marked: {image: a, x-nodectl: {once: true}}";
    let project = Fixture::of(text).deploy();

    let once = project.apps.iter().filter(|app| project.process(&app.service).once);
    assert_eq!(
        once.map(|app| app.service.as_str()).collect::<Vec<_>>(),
        ["buckets", "db-migrate", "marked", "prepare", "task"]
    );
}

#[test]
fn a_service_that_was_seen_to_exit_stays_a_one_shot_while_its_command_is_the_same() {
    let fixture = Fixture::of("services: {job: {image: a, command: run it}}");
    let after = |command: &str| {
        let command: Vec<String> = command.split(' ').map(str::to_owned).collect();
        let one_shots = [("shop-job".to_owned(), command)].into();
        fixture.deploy_over(&Deployed { one_shots, ..Deployed::default() }).app("job").clone()
    };

    assert_eq!(after("run it").manifest, fixture.deploy().app("job").as_one_shot().unwrap().manifest);
    assert!(!after("run other").is_one_shot);
}

#[test]
fn access_to_the_node_is_refused_with_the_reason() {
    for (keys, reason) in [
        ("volumes: ['/var/run/docker.sock:/var/run/docker.sock:ro']", "Docker socket"),
        ("privileged: true", "privileged"),
        ("cap_add: [SYS_ADMIN]", "privileged"),
        ("network_mode: host", "host network"),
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
