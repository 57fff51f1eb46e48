//! Valid manifests and the specs that they produce.

use super::read;
use crate::app::canary::{Canary, Condition};
use crate::app::config::Config;
use crate::app::placement::{
    Affinity, Attribute, Constraint, Extent, Packing, Pattern, Placement, Pools, Preference, Test,
};
use crate::app::secret::{SecretFile, SecretRef};
use crate::app::volume::{Mount, Source};
use crate::app::*;
use crate::ids::{ConfigSetName, ProcessName, SecretName};
use crate::manifest::{ImageFacts, from_image};
use std::time::Duration;

fn name(text: &str) -> ProcessName {
    ProcessName::new(text).expect("a name")
}

/// One process, `web`, all defaults.
fn base() -> AppSpec {
    AppSpec { processes: [(name("web"), ProcessSpec::default())].into(), ..AppSpec::default() }
}

fn web(change: impl FnOnce(&mut ProcessSpec)) -> AppSpec {
    let mut spec = base();
    change(spec.processes.get_mut(&name("web")).expect("web"));
    spec
}

fn with(change: impl FnOnce(&mut AppSpec)) -> AppSpec {
    let mut spec = base();
    change(&mut spec);
    spec
}

fn secret(name: &str) -> SecretRef {
    SecretRef::newest(SecretName::new(name).expect("a name"))
}

fn route(host: Option<&str>, path: &str) -> RouteSpec {
    RouteSpec {
        host: host.map(Into::into),
        path: path.into(),
        process: name("web"),
        options: Default::default(),
    }
}

#[test]
fn each_key_maps_to_its_spec_field() {
    let strings = |items: &[&str]| items.iter().map(|s| (*s).to_owned()).collect::<Vec<_>>();
    let env = |pairs: &[(&str, &str)]| -> std::collections::BTreeMap<String, String> {
        pairs.iter().map(|(k, v)| ((*k).into(), (*v).into())).collect()
    };
    let cases: Vec<(&str, AppSpec)> = vec![
        ("", base()),
        ("process = {}", base()),
        (
            "[env]\nDB = { secret = \"db\" }\nA = \"1\"",
            with(|s| {
                s.env = env(&[("A", "1")]);
                s.secrets = [("DB".to_owned(), secret("db"))].into();
            }),
        ),
        (
            "[process.web]\nenv = { DB = { secret = \"db\" } }\nsecrets = [\"tls\", { name = \"db\", path = \"/run/secrets/a.key\" }]",
            web(|p| {
                p.secrets = [("DB".to_owned(), secret("db"))].into();
                p.secret_files = vec![
                    SecretFile::new("tls".into(), secret("tls")),
                    SecretFile::new("a.key".into(), secret("db")),
                ];
            }),
        ),
        ("config = []", base()),
        (
            "config = [\"common\", \"db-eu\"]\n[env]\nA = \"1\"",
            with(|s| {
                s.env = env(&[("A", "1")]);
                let sets = ["common", "db-eu"].map(|set| ConfigSetName::new(set).expect("a name")).into();
                s.config = Some(Config { sets, manifest: env(&[("A", "1")]), ..Config::default() });
            }),
        ),
        ("image = \"shop:1.4\"", base()),
        ("[build]\nstatic = \"public\"", base()),
        ("[process.web]", base()),
        (
            "[process.web]\ncommand = [\"/app/server\", \"-v\"]",
            web(|p| p.command = Some(strings(&["/app/server", "-v"]))),
        ),
        ("[process.web]\ncount = 0", web(|p| p.count = 0)),
        ("[process.web]\ncount = 10_000", web(|p| p.count = 10_000)),
        ("[process.web]\ncount = 0x10", web(|p| p.count = 16)),
        ("[process.web]\ncpu = \"250m\"", web(|p| p.cpu_milli = 250)),
        ("[process.web]\ncpu = 2", web(|p| p.cpu_milli = 2000)),
        ("[process.web]\ncpu = 0.5", web(|p| p.cpu_milli = 500)),
        ("[process.web]\ncpu_max = \"1\"", web(|p| p.cpu_max_milli = Some(1000))),
        (
            "[process.web]\ncpu = \"1\"\ncpu_max = \"1\"",
            web(|p| {
                p.cpu_milli = 1000;
                p.cpu_max_milli = Some(1000);
            }),
        ),
        ("[process.web]\nmemory = \"1GiB\"", web(|p| p.memory_bytes = 1 << 30)),
        ("[process.web]\npids = 64", web(|p| p.pids_max = 64)),
        ("[process.web]\nport = 3000", web(|p| p.port = Some(3000))),
        ("process.web.port = 3000", web(|p| p.port = Some(3000))),
        ("[process.web]\nport = 65535", web(|p| p.port = Some(65535))),
        ("[process.web]\nread_only = true", web(|p| p.read_only_root = true)),
        ("[process.web]\nuserns = \"host\"", web(|p| p.user_namespace = UserNamespace::Host)),
        ("[process.web]\nuserns = \"private\"", base()),
        (
            "[process.web]\nhealth = { http = \"/healthz?deep=1\" }",
            web(|p| p.health.check = Check::Http { path: "/healthz?deep=1".into() }),
        ),
        (
            "[process.web]\nhealth = { grpc = true }",
            web(|p| p.health.check = Check::Grpc { service: String::new() }),
        ),
        (
            "[process.web]\nhealth = { grpc = \"shop.Orders\" }",
            web(|p| p.health.check = Check::Grpc { service: "shop.Orders".into() }),
        ),
        ("[process.web]\nhealth = { tcp = true }", web(|p| p.health.only_connects = true)),
        (
            "[process.web]\nhealth = { command = [\"/check\"] }",
            web(|p| p.health.check = Check::Command { command: strings(&["/check"]) }),
        ),
        (
            "[process.web.health]\ninterval = \"5s\"\ntimeout = \"500ms\"\nunhealthy = 5\ngrace = \"2m\"",
            web(|p| {
                p.health.interval = Duration::from_secs(5);
                p.health.timeout = Duration::from_millis(500);
                p.health.unhealthy = 5;
                p.health.grace = Duration::from_secs(120);
            }),
        ),
        (
            "[process.web]\nhealth = { healthy = 2 }\nliveness = { http = \"/alive\", unhealthy = 5 }",
            web(|p| {
                p.health.healthy = 2;
                let check = Check::Http { path: "/alive".into() };
                let interval = Duration::from_secs(10);
                p.liveness = Some(Health { check, interval, unhealthy: 5, ..Health::default() });
            }),
        ),
        (
            "[process.web]\nstop = { signal = \"QUIT\", grace = \"1m\" }",
            web(|p| {
                p.stop = StopPolicy { signal: Some(3), grace: Duration::from_secs(60), pre_stop: None };
            }),
        ),
        ("[process.web]\nstop.signal = \"SIGRTMIN+3\"", web(|p| p.stop.signal = Some(37))),
        (
            "[process.web]\nenv = { A = \"1\", \"B.c-d\" = \"=\" }",
            web(|p| p.env = env(&[("A", "1"), ("B.c-d", "=")])),
        ),
        (
            "[env]\nLOG_LEVEL = \"info\"\nEMPTY = \"\"",
            with(|s| s.env = env(&[("LOG_LEVEL", "info"), ("EMPTY", "")])),
        ),
        (
            "[process.worker]\ncount = 2\n[process.web]",
            with(|s| {
                s.processes.insert(name("worker"), ProcessSpec { count: 2, ..ProcessSpec::default() });
            }),
        ),
        (
            "[[route]]\nhost = \"Shop.Example.COM.\"",
            with(|s| s.routes = vec![route(Some("shop.example.com"), "/")]),
        ),
        ("[[route]]\npath = \"/api/\"", with(|s| s.routes = vec![route(None, "/api")])),
        (
            "[[route]]\nhost = \"b.example\"\n[[route]]\nhost = \"a.example\"\npath = \"/x/y\"\nprocess = \"web\"",
            with(|s| {
                s.routes = vec![route(Some("b.example"), "/"), route(Some("a.example"), "/x/y")];
            }),
        ),
        ("route = [{ host = \"localhost\" }]", with(|s| s.routes = vec![route(Some("localhost"), "/")])),
        ("[deploy]\nstrategy = \"recreate\"", with(|s| s.deploy.strategy = Strategy::Recreate)),
        (
            "[deploy]\nmax_surge = 2\nmax_unavailable = \"50%\"",
            with(|s| {
                s.deploy.max_surge = Share::Count(2);
                s.deploy.max_unavailable = Share::Percent(50);
            }),
        ),
        (
            "[deploy]\nmax_surge = 0\nmax_unavailable = 1",
            with(|s| {
                s.deploy.max_surge = Share::Count(0);
                s.deploy.max_unavailable = Share::Count(1);
            }),
        ),
        (
            "[deploy]\ndeadline = \"90s\"\nauto_revert = false",
            with(|s| {
                s.deploy.deadline = Duration::from_secs(90);
                s.deploy.auto_revert = false;
            }),
        ),
        ("[deploy]\nstrategy = \"bluegreen\"", with(|s| s.deploy.strategy = Strategy::BlueGreen)),
        (
            "[deploy]\nstrategy = \"canary\"",
            with(|s| {
                s.deploy.strategy = Strategy::Canary;
                s.deploy.canary = Some(Canary::default());
            }),
        ),
        (
            "[deploy]\nstrategy = \"canary\"\nauto_promote = false\n\
             canary = { weight = 10, judge = \"errors < 0.5% and p99 < 2s\", for = \"1m\", min_requests = 500, sticky = false }",
            with(|s| {
                s.deploy.strategy = Strategy::Canary;
                s.deploy.auto_promote = false;
                s.deploy.canary = Some(Canary {
                    weight: 10,
                    judge: vec![
                        Condition::Errors { below_ppm: 5000 },
                        Condition::Latency { percentile: 99, below: Duration::from_secs(2) },
                    ],
                    window: Duration::from_secs(60),
                    min_requests: 500,
                    sticky: false,
                });
            }),
        ),
    ];

    for (text, spec) in cases {
        assert_eq!(read(&format!("app = \"shop\"\n{text}")).spec, spec, "{text}");
    }
}

#[test]
fn product_page_example_parses_without_defaults() {
    let manifest = read(
        r#"
        app = "shop"
        image = "shop:1.4"
        [env]
        LOG_LEVEL = "info"
        [process.web]
        command = ["/app/server"]
        count = 3
        cpu = "250m"
        memory = "256MB"
        port = 8080
        health = { http = "/healthz", interval = "2s", timeout = "1s", unhealthy = 3, grace = "30s" }
        stop = { signal = "TERM", grace = "10s" }
        [[route]]
        host = "shop.example.com"
        path = "/"
        process = "web"
        [deploy]
        strategy = "rolling"
        max_surge = "25%"
        max_unavailable = 0
        deadline = "5m"
        auto_revert = true
        "#,
    );
    assert_eq!(manifest.app.as_str(), "shop");
    assert_eq!(manifest.image.as_deref(), Some("shop:1.4"));
    assert_eq!(manifest.notes, Vec::<String>::new(), "nothing was left to a default");

    let web = &manifest.spec.processes[&name("web")];
    assert_eq!((web.count, web.cpu_milli, web.port), (3, 250, Some(8080)));
    assert_eq!(web.stop.signal, Some(15));
}

#[test]
fn tcp_service_resolves_its_target_process() {
    let spec = |text: &str| read(&format!("app = \"db\"\n{text}")).spec;
    let tcp = |process: &str, port| crate::app::TcpSpec {
        process: name(process),
        port,
        public_port: None,
        target_port: None,
    };
    let one = spec("[process.pg]\nport = 5432\n[process.job]\n[[tcp]]");
    assert_eq!(one.tcp, [tcp("pg", None)], "the only one that has a port");
    let web = spec("[process.web]\n[[tcp]]\nport = 9000");
    assert_eq!(web.tcp, [tcp("web", Some(9000))], "a web process has one by its image");
    let two =
        "[process.pg]\nport = 1\n[process.bouncer]\nport = 2\n[[tcp]]\nprocess = \"bouncer\"\nport = 5432";
    assert_eq!(spec(two).tcp, [tcp("bouncer", Some(5432))]);
}

#[test]
fn applied_defaults_are_reported() {
    let notes = |text: &str, ports: &[u16]| {
        let image = ImageFacts { tcp_ports: ports.to_vec(), has_command: true, ..ImageFacts::default() };
        read(text).resolve(&image).expect("resolves").notes
    };
    assert_eq!(
        notes("app = \"shop\"", &[80]),
        [
            "one process, web, that runs the image's own command (no [process.NAME])",
            "web: count 1, cpu 100m, memory 256 MB, health tcp (defaults)",
            "deploy: strategy rolling, deadline 5m (defaults)",
            "web: port 80 (the image exposes it)",
        ]
    );

    let written = "app = \"shop\"\n[process.web]\ncount = 1\ncpu = 1\nmemory = \"1GB\"\n[deploy]\ndeadline = \"1m\"\n[[route]]\nhost = \"a.example\"";
    assert_eq!(
        notes(written, &[]),
        [
            "web: health tcp (default)",
            "route a.example/ targets web (default)",
            "deploy: strategy rolling (default)",
            "web: port 8080 (default: the image exposes none)",
        ]
    );
    assert_eq!(
        notes("app = \"shop\"\n[process.worker]\n[deploy]\nstrategy = \"rolling\"\ndeadline = \"1m\"", &[80]),
        [
            "worker: count 1, cpu 100m, memory 256 MB (defaults)",
            "no process has a port, so the app has no URL: name one web, or add port = 8080",
        ]
    );
}

#[test]
fn release_command_runs_once_with_the_main_process_settings() {
    let text = "app = \"shop\"\n[process.web]\ncount = 3\nmemory = \"1GB\"\nmax_per = { node = 1 }\n\
        where = { disk = \"ssd\" }\nhealth = { http = \"/\" }\nsecrets = [\"key\"]\n\
        env = { A = \"1\", DB = { secret = \"db\" } }\n\
        volumes = [{ name = \"data\", path = \"/data\" }, { tmpfs = \"1MB\", path = \"/tmp\" }]\n\
        [process.worker]\ncommand = [\"/w\"]\n[deploy]\nrelease_command = [\"/migrate\", \"up\"]\n";
    let resolved = read(text)
        .resolve(&ImageFacts { tcp_ports: vec![80], has_command: true, ..ImageFacts::default() })
        .expect("resolves");

    let (web, release) = (&resolved.spec.processes[&name("web")], &resolved.spec.processes[&name("release")]);
    let expected = ProcessSpec {
        command: Some(vec!["/migrate".into(), "up".into()]),
        count: 0,
        once: true,
        port: None,
        health: Health::default(),
        mounts: web.mounts[1..].to_vec(),
        placement: Placement { constraints: web.placement.constraints.clone(), ..Placement::default() },
        ..web.clone()
    };
    assert_eq!(*release, expected);
    assert_eq!(
        (release.memory_bytes, release.secret_files.len(), release.secrets.len()),
        (1_000_000_000, 1, 1)
    );
    assert!(release.placement.constraints.len() == 1 && release.volumes().next().is_none());

    let said: Vec<_> = resolved.notes.iter().filter(|note| note.starts_with("release_command")).collect();
    assert_eq!(said, ["release_command: environment, secrets and limits of web (default)"]);
}

#[test]
fn only_web_takes_its_port_from_the_image() {
    for (ports, port) in [
        (vec![], 8080),
        (vec![80], 80),
        (vec![80, 443], 80),
        (vec![22, 3001], 3001),
        (vec![3306, 33060], 3306),
    ] {
        let image = ImageFacts { tcp_ports: ports, has_command: true, ..ImageFacts::default() };
        let resolved =
            read("app = \"shop\"\n[process.web]\n[process.worker]").resolve(&image).expect("resolves");
        assert_eq!(resolved.spec.processes[&name("web")].port, Some(port));
        assert_eq!(resolved.spec.processes[&name("worker")].port, None);
        let written = read("app = \"shop\"\n[process.web]\nport = 9000").resolve(&image).expect("resolves");
        assert_eq!(written.spec.processes[&name("web")].port, Some(9000));
    }
}

#[test]
fn a_process_without_a_command_needs_an_image_with_one() {
    let manifest = read("app = \"shop\"\n[process.web]\ncommand = [\"/a\"]\n[process.worker]");
    let errors = manifest.resolve(&ImageFacts::default()).expect_err("worker has none");
    assert_eq!(
        errors.iter().map(ToString::to_string).collect::<Vec<_>>(),
        [
            "nodectl.toml:4: process worker has no command, and its image names none: add command = [\"/path/to/program\"] to [process.worker]"
        ]
    );
}

#[test]
fn image_without_a_manifest_gets_one_web_process() {
    let image = |ports: &[u16], has_command| ImageFacts {
        tcp_ports: ports.to_vec(),
        has_command,
        ..ImageFacts::default()
    };
    for (ports, given, port, note) in [
        (&[][..], None, 8080, "web: port 8080 (default: the image exposes none)"),
        (&[80][..], None, 80, "web: port 80 (the image exposes it)"),
        (&[80, 443][..], None, 80, "web: port 80 (the image exposes 80, 443; set port to choose another)"),
        (&[80][..], Some(3000), 3000, "web: port 3000 (--port)"),
    ] {
        let resolved = from_image(&image(ports, true), given).expect("resolves");
        assert_eq!(resolved.spec, web(|p| p.port = Some(port)));
        assert_eq!(resolved.notes[1], note);
    }
    assert!(from_image(&image(&[80], false), None).expect_err("nothing to run").contains("names no command"));
}

#[test]
fn all_placement_syntax_forms_are_parsed() {
    let text = r#"
app = "shop"
[process.web]
per_zone = 2
where = { disk = "ssd", zone = ["a", "b"], rack = { like = "r[0-9]+" }, cores = 8, spot = { exists = false }, node = { not = "node-1" } }
cluster = { room = "r1" }
max_per = { zone = 3 }
unique = ["node", "rack"]
prefer = { gpu = true, disk = { in = ["nvme"], weight = 80 } }
near = ["db", { app = "cache/main", per = "zone", required = true }]
away = "batch"
pack = true
pool = "fast"
all_zones = true
reschedule = "30s"
[process.agent]
everywhere = true
pool = "*"
[process.cron]
exclusive = true
[process.db]
group_by = "rack"
volumes = [{ name = "data", path = "/data/", size = "1GB" }, { tmpfs = "64MB", path = "/tmp", read_only = true }]
"#;

    let spec = read(text).spec;
    let constraint = |attribute: &str, test| Constraint {
        attribute: Attribute::parse(attribute).expect("an attribute"),
        test,
    };
    let equals = |attribute, value: &str| constraint(attribute, Test::Equals(value.into()));

    let app = |name| crate::ids::AppName::new(name).expect("a name");
    let affinity = |name, away| Affinity {
        app: app(name),
        process: None,
        away,
        per: Attribute::Node,
        required: false,
        weight: 50,
    };

    let web = &spec.processes[&name("web")].placement;
    let expected = Placement {
        pool: Pools::Named("fast".into()),
        constraints: vec![
            equals("cores", "8"),
            equals("disk", "ssd"),
            constraint("node", Test::Not("node-1".into())),
            constraint("rack", Test::Like(Pattern::new("r[0-9]+").expect("a pattern"))),
            constraint("spot", Test::Exists(false)),
            constraint("zone", Test::In(vec!["a".into(), "b".into()])),
            equals("room", "r1"),
        ],
        max_per: [(Attribute::Zone, 3), (Attribute::Node, 1), (Attribute::Label("rack".into()), 1)].into(),
        group_by: None,
        prefer: vec![
            Preference { constraint: constraint("disk", Test::In(vec!["nvme".into()])), weight: 80 },
            Preference { constraint: equals("gpu", "true"), weight: 50 },
        ],
        affinities: vec![
            affinity("db", false),
            Affinity {
                process: Some(name("main")),
                per: Attribute::Zone,
                required: true,
                ..affinity("cache", false)
            },
            affinity("batch", true),
        ],
        packing: Packing::Binpack,
        extent: Extent::PerZone(2),
        all_zones: true,
        exclusive: false,
        reschedule: Duration::from_secs(30),
        pins_default_reschedule: false,
        standby: None,
    };

    let mut read = web.clone();
    read.constraints[..6].sort_by(|a, b| a.attribute.as_str().cmp(b.attribute.as_str()));
    read.prefer.sort_by(|a, b| a.constraint.attribute.as_str().cmp(b.constraint.attribute.as_str()));
    assert_eq!(read, expected);

    let agent = &spec.processes[&name("agent")].placement;
    assert_eq!((agent.extent, &agent.pool), (Extent::Everywhere, &Pools::Any));
    assert!(spec.processes[&name("cron")].placement.exclusive && spec.processes[&name("cron")].stops_first());

    let db = &spec.processes[&name("db")];
    assert_eq!(db.placement.group_by, Some(Attribute::Label("rack".into())));
    let volume = Source::Volume { name: "data".into(), size_bytes: Some(1_000_000_000), is_separate: false };
    let tmpfs = Source::Tmpfs { size_bytes: 64_000_000 };
    assert_eq!(
        db.mounts,
        [
            Mount { path: "/data".into(), read_only: false, source: volume },
            Mount { path: "/tmp".into(), read_only: true, source: tmpfs },
        ]
    );
    assert_eq!(db.need().disk_bytes, 1_000_000_000);
}

#[test]
fn check_of_the_port_allows_a_minute_unless_grace_differs() {
    for (health, seconds) in [
        ("{}", 60),
        ("{ interval = '5s', unhealthy = 9 }", 60),
        ("{ tcp = true }", 60),
        ("{ grace = '20s' }", 20),
        ("'/up'", 30),
    ] {
        let text = format!("app = 'shop'\n[process.web]\nhealth = {health}");
        let spec = crate::manifest::parse("f", &text).unwrap().spec;
        let limit = spec.processes.values().next().unwrap().health.start_time_limit();
        assert_eq!(limit.as_secs(), seconds, "{health}");
    }
}
