//! Bind mounts, volumes, secrets and configs.

use super::{Deployed, Fixture};
use crate::compose::is_secret_of;
use serde_json::json;

fn pair(one: &str, other: &str) -> (String, String) {
    (one.to_owned(), other.to_owned())
}

#[test]
fn a_writable_directory_is_data_unless_it_has_code_or_configuration() {
    // The mount, a file in the project, whether it becomes a volume, and whether that is filled.
    for (mount, file, is_volume, is_filled) in [
        ("./new:/anywhere", "other", true, false),
        ("./kept:/anywhere", "kept/.gitkeep", true, false),
        ("./pg:/anywhere", "pg/18/docker/PG_VERSION", true, true),
        ("./pictures:/srv/pictures", "pictures/a.jpg", true, true),
        ("./state:/data", "state/users.json", true, true),
        ("./app:/config", "app/settings.yml", true, true),
        ("./data:/data:ro", "data/a.csv", false, false),
        ("./users.json:/data/users.json", "users.json", false, false),
        ("./src:/app", "src/lib/main.py", false, false),
        ("./database:/docker-entrypoint-initdb.d", "database/1.sql", false, false),
        (".:/data", "other", false, false),
    ] {
        let text = format!("services: {{a: {{image: a, volumes: ['{mount}']}}}}");
        let project = Fixture::new(&[("compose.yaml", &text), (file, "x")]).deploy();

        let table = project.table("a");
        assert_eq!(table["files"].is_array(), !is_volume, "{mount}");
        assert_eq!(table["volumes"].is_array(), !mount.ends_with(":ro"), "{mount}: writes are kept");
        assert_eq!(!project.app("a").data.is_empty(), is_filled, "{mount}");
    }
}

#[test]
fn data_and_hidden_paths_are_not_uploaded_with_the_project() {
    let text = "services:
      app: {image: a, volumes: ['.:/app', /app/node_modules]}
      db: {image: a, volumes: ['./pg:/var/lib/pg']}
secrets: {pw: {file: pw.txt}}";
    let project =
        Fixture::new(&[("compose.yaml", text), ("pg/PG_VERSION", "17"), ("node_modules/", "")]).deploy();

    assert_eq!(project.table("app")["files"][0]["exclude"], json!(["pg", "node_modules", "pw.txt"]));
    assert_eq!(project.table("app")["volumes"][1]["name"], "anon-app-node-modules");
}

#[test]
fn only_volumes_with_several_users_are_shared() {
    let text = "services:
      a: {image: a, volumes: ['./uploads:/data', 'own:/own']}
      b: {image: a, volumes: ['./uploads/:/in:ro']}
      c: {image: a, scale: 2, volumes: ['many:/many']}
      d: {image: a, volumes_from: ['b']}";
    let project = Fixture::of(text).deploy();

    let uploads = json!({ "name": "dir-uploads", "path": "/in", "read_only": true, "shared": true });
    assert_eq!(project.table("a")["volumes"][1], json!({ "name": "own", "path": "/own" }));
    assert_eq!(project.table("a")["volumes"][0]["name"], "dir-uploads");
    assert!(project.table("b")["volumes"][0] == uploads && project.table("d")["volumes"][0] == uploads);
    assert_eq!(project.table("c")["volumes"][0]["shared"], true);
}

#[test]
fn data_is_found_again_after_a_rename_an_import_or_a_new_user() {
    let deployed = Deployed {
        apps: [pair("db", "shop-db"), pair("cache", "cache"), pair("gone", "shop-gone")].into(),
        volumes: [pair("shop-db", "rows"), pair("cache", "data")].into(),
        shared: ["logs".to_owned()].into(),
        private: [pair("shop-db", "rows"), pair("cache", "data")].into(),
        ..Deployed::default()
    };
    let text = "services:
      database: {image: a, volumes: ['rows:/rows', 'logs:/logs']}
      cache: {image: a, volumes: ['./redis:/data'], depends_on: [chown]}
      chown: {image: a, volumes: ['./redis:/x']}";
    let project = Fixture::of(text).deploy_over(&deployed);

    assert_eq!(project.app("database").name, "shop-db");
    assert_eq!(project.table("database")["volumes"][1]["shared"], true);
    assert_eq!(project.orphans, ["shop-gone"]);
    assert_eq!(project.table("chown")["volumes"][0]["name"], "data");
    assert_eq!(project.app("chown").waits_for, ["cache"], "the holder shares its volume first");
}

#[test]
fn an_absolute_path_becomes_a_volume_only_if_the_node_is_known_to_lack_it() {
    let fixture = Fixture::of("services: {a: {image: a, volumes: ['/no/such/dir:/data', '/usr:/host']}}");
    let source = |deployed: Deployed| {
        let project = fixture.deploy_over(&deployed);
        assert_eq!(project.table("a")["volumes"][1]["host"], "/usr");
        project.process("a").volumes().next().map(str::to_owned)
    };
    let (local, volume) = (|| Deployed { is_local: true, ..Deployed::default() }, "dir-no-such-dir");

    assert_eq!(source(Deployed::default()), None);
    assert_eq!(source(local()).as_deref(), Some(volume));
    assert_eq!(source(Deployed { host_paths: ["/no/such/dir".to_owned()].into(), ..local() }), None);
    let stored = Deployed { volumes: [pair("shop-a", volume)].into(), ..Deployed::default() };
    assert_eq!(source(stored).as_deref(), Some(volume));
}

#[test]
fn replicas_share_a_named_volume_and_each_has_its_own_anonymous_one() {
    let project = Fixture::of("services: {a: {image: a, scale: 2, volumes: ['v:/srv', '/own']}}").deploy();
    let volumes = &project.table("a")["volumes"];
    assert_eq!([&volumes[0]["shared"], &volumes[1]["shared"]], [&json!(true), &json!(false)]);
}

#[test]
fn volumes_of_the_image_are_kept_unless_a_mount_covers_them() {
    let mut project = Fixture::of("services: {a: {image: a, volumes: ['v:/srv']}}").deploy();
    project.apps[0].keep_image_volumes(["/srv/data", "/var/lib/db/", "/run"].into_iter());
    assert!(project.process("a").volumes().eq(["v", "anon-var-lib-db"]));
}

#[test]
fn a_volume_of_the_image_below_uploaded_files_gets_a_volume() {
    let text = "services: {a: {image: a, volumes: ['./src:/app:ro']}}";
    let mut project = Fixture::new(&[("compose.yaml", text), ("src/main.py", "")]).deploy();
    project.apps[0].keep_image_volumes(["/app", "/app/state"].into_iter());
    assert!(project.process("a").volumes().eq(["anon-app-state"]));
}

#[test]
fn a_paired_volume_has_its_old_name_in_every_service_that_mounts_it() {
    let text = "services: {a: {image: a, volumes: ['new:/data']}, b: {image: a, volumes: ['new:/in']}}";
    let deployed = Deployed {
        volumes: [pair("shop-a", "old")].into(),
        volume_names: [pair("shop-a/new", "old")].into(),
        ..Deployed::default()
    };
    let project = Fixture::of(&format!("{text}\nvolumes: {{new: }}")).deploy_over(&deployed);
    assert_eq!([project.app("a").volumes(), project.app("b").volumes()], [["old:/data"], ["old:/in"]]);
}

#[test]
fn an_optional_file_that_is_not_given_mounts_nothing() {
    let project = Fixture::of("services: {a: {image: a, volumes: ['${CA:-/dev/null}:/ca.pem:ro']}}").deploy();
    assert_eq!(project.losses(), [""; 0]);
    assert!(project.process("a").mounts.is_empty());
}

#[test]
fn services_that_mount_the_same_code_share_one_synced_volume() {
    let text = "services:
      php: {image: a, volumes: ['./site:/www', /www/cache]}
      nginx: {image: a, volumes: ['./site:/srv:ro']}";
    let fixture = Fixture::new(&[("compose.yaml", text), ("site/index.php", ""), ("site/cache/a", "")]);
    let project = fixture.deploy();

    let (php, nginx) = (project.table("php"), project.table("nginx"));
    assert_eq!(php["files"], json!([{ "source": "site", "path": "/www", "read_only": false, "sync": true }]));
    assert_eq!(php["volumes"][0]["name"], nginx["volumes"][0]["name"]);
    assert!(nginx["volumes"][0]["shared"] == true && nginx["volumes"][0]["read_only"] == true);

    // The directory now looks like data, but its writes are in the synced volume.
    std::fs::write(fixture.options.dir.join("site/users.db"), "").unwrap();
    let volumes = [pair("shop-php", php["volumes"][0]["name"].as_str().unwrap())].into();
    assert_eq!(fixture.deploy_over(&Deployed { volumes, ..Deployed::default() }).table("php"), php);
}

#[test]
fn volumes_with_similar_names_stay_apart_and_keep_their_data() {
    let names = |mounts: &str, deployed: &Deployed| {
        let project =
            Fixture::of(&format!("services: {{a: {{image: a, volumes: [{mounts}]}}}}")).deploy_over(deployed);
        project.process("a").volumes().map(str::to_owned).collect::<Vec<_>>()
    };
    let both = "'a-b:/one', 'a_b:/two'";

    let fresh = names(both, &Deployed::default());
    assert!(fresh[0] == "a-b" && fresh[1].starts_with("a-b-"), "{fresh:?}");
    let volumes = fresh.iter().map(|name| pair("shop-a", name)).collect();
    assert_eq!(names("'a_b:/two'", &Deployed { volumes, ..Deployed::default() }), fresh[1..]);

    let had_underscore = Deployed {
        volumes: [pair("shop-a", "a-b")].into(),
        mounts: [("shop-a".into(), "a-b".into(), "/two".into())].into(),
        ..Deployed::default()
    };
    assert_eq!(names(both, &had_underscore)[1], "a-b");
}

#[test]
fn empty_driver_options_leave_an_ordinary_volume() {
    let text = "services: {a: {image: a, volumes: ['v:/v']}}
volumes: {v: {driver_opts: {type: '${TYPE:-}', o: '', device: null}}}";
    assert!(Fixture::of(text).deploy().process("a").volumes().eq(["v"]));
}

#[test]
fn secrets_stay_out_of_the_manifest_and_configs_become_files() {
    let text =
        "services: {a: {image: a, secrets: [pw, token], configs: [{source: c, target: /etc/c, mode: 0440}]}}
secrets: {pw: {file: pw.txt}, token: {environment: TOKEN}}
configs: {c: {content: 'name=$COMPOSE_PROJECT_NAME'}}";
    let project =
        Fixture::new(&[("compose.yaml", text), ("pw.txt", "hunter2"), (".env", "TOKEN=hunter3")]).deploy();
    let app = project.app("a");

    assert!(!app.text().unwrap().contains("hunter"));
    assert!(app.secrets[0].value == b"hunter2" && app.secrets[1].value == b"hunter3");
    assert!(is_secret_of("shop", &app.secrets[0].name) && !is_secret_of("wiki", &app.secrets[0].name));
    let file = json!({ "content": "name=shop", "path": "/etc/c", "mode": "0440", "read_only": true });
    assert_eq!(project.table("a")["files"][0], file);
}

fn django(proxy_mounts: &str) -> Fixture {
    let text = format!(
        "services: {{web: {{image: a, volumes: ['.:/app']}}, proxy: {{image: a, volumes: [{proxy_mounts}]}}}}"
    );
    Fixture::new(&[("compose.yaml", &text), ("manage.py", ""), ("static/logo.png", "x")])
}

/// The cluster after a deploy of the fixture.
fn deployed(fixture: &Fixture) -> Deployed {
    let project = fixture.deploy();
    let mut deployed = Deployed::default();
    for app in &project.apps {
        for mount in project.process(&app.service).mounts {
            let name = mount.volume_name().unwrap();
            deployed.volumes.insert(pair(&app.name, name));
            deployed.mounts.insert((app.name.clone(), name.to_owned(), mount.path.clone()));
            deployed.shared.extend(mount.is_shared().then(|| name.to_owned()));
        }
    }
    deployed
}

#[test]
fn a_subdirectory_is_shared_with_the_mount_of_its_parent_in_every_later_deploy() {
    for mount in ["./static:/static", "./static:/static:ro"] {
        let fixture = django(mount);
        let project = fixture.deploy();
        let web = project.table("web");
        let proxy = project.table("proxy");

        let expected = json!({ "name": proxy["volumes"][0]["name"], "path": "/app/static", "shared": true });
        assert_eq!(web["volumes"][1], expected);
        assert_eq!(proxy["files"][0]["sync"] == true, mount.ends_with(":ro"), "it follows the checkout");
        assert!(project.losses().is_empty());

        let running = deployed(&fixture);
        let removed = Deployed { volumes: running.volumes.clone(), ..Deployed::default() };
        assert_eq!(fixture.deploy_over(&running).table("web"), web);
        assert_eq!(fixture.deploy_over(&removed).table("web"), web);
        assert_eq!(django("").deploy_over(&running).table("web"), web);
    }
}

#[test]
fn a_subdirectory_of_an_existing_volume_is_not_hidden() {
    let project = django("./static:/static").deploy_over(&deployed(&django("")));
    assert_eq!(project.process("web").mounts.len(), 1);
    assert_eq!(project.losses(), ["web.volumes"]);
}

#[test]
fn a_subdirectory_that_only_new_mounts_share_hides_no_files_in_the_next_deploy() {
    let fixture = django("'./media:/media', './media/films:/films'");
    let mut running = deployed(&django(""));

    for _ in 0..2 {
        let project = fixture.deploy_over(&running);
        assert_eq!(project.process("web").mounts.len(), 1);
        for mount in project.process("proxy").mounts {
            running.volumes.insert(pair("shop-proxy", mount.volume_name().unwrap()));
        }
    }
}

#[test]
fn nested_data_directories_are_one_tree_unless_another_mount_hides_them() {
    let text = "services:
      all: {image: a, volumes: ['./data:/data', /data/cache]}
      media: {image: a, volumes: ['./data/media:/media:ro']}
      films: {image: a, volumes: ['./data/media/films:/films', './data/cache:/cache']}";
    let project = Fixture::of(text).deploy();

    let paths: Vec<String> = project.process("all").mounts.into_iter().map(|mount| mount.path).collect();
    assert_eq!(paths, ["/data", "/data/cache", "/data/media", "/data/media/films"]);
    assert_eq!(
        project.table("media")["volumes"][1],
        json!({ "name": "sub-dir-data-media-films", "path": "/media/films", "read_only": true, "shared": true })
    );
}

#[test]
fn name_of_a_volume_is_reported() {
    let report = |volumes: &str| {
        let text = format!("services: {{ db: {{ image: a, volumes: ['rows:/a'] }} }}\nvolumes: {volumes}");
        serde_json::to_string(&Fixture::of(&text).deploy().keys).unwrap()
    };
    assert!(report("{ rows: { name: old_rows } }").contains("the name old_rows has no effect"));
    assert!(report("{ rows: { name: x }, same: { name: x } }").contains("rows and same have one name"));
    assert!(!report("{ rows: {}, other: {} }").contains("have one name"));
}

#[test]
fn a_directory_with_the_name_of_a_database_file_is_not_refused() {
    let text = "services: { db: { image: a, volumes: ['./init.db:/docker-entrypoint-initdb.d'] } }";
    let is_refused = |file: &str| {
        Fixture::new(&[("compose.yaml", text), (file, "a")]).deploy().keys.iter().any(|key| key.is_refused)
    };
    assert!(!is_refused("init.db/schema.sql"));
    assert!(is_refused("init.db"));
}
