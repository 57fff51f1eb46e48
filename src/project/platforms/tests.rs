//! Converts small deployment files.

use super::*;
use crate::compose::Outcome;
use serde_json::json;

/// Converts the first file.
fn convert(files: &[(&str, &str)]) -> Deployment {
    let source = Listing::of_texts(files);
    let (path, text) = files[0];
    let input = Input { path, text, source: &source, name: None, directory_name: "shop" };
    conversion::convert(Format::of(path, &source).unwrap(), &input).unwrap()
}

/// Converts it, and expects no refusal.
fn accept(files: &[(&str, &str)]) -> Deployment {
    let deployment = convert(files);
    assert_eq!(places(&deployment, |outcome| matches!(outcome, Outcome::Refused(_))), [""; 0]);
    deployment
}

fn places(deployment: &Deployment, is_wanted: fn(&Outcome) -> bool) -> Vec<String> {
    let keys = deployment.keys.iter().filter(|key| is_wanted(&key.report.outcome));
    keys.map(|key| format!("{}:{}", key.line, key.report.key)).collect()
}

fn losses(deployment: &Deployment) -> Vec<String> {
    places(deployment, |outcome| matches!(outcome, Outcome::Unsupported(_)))
}

#[test]
fn a_blueprint_does_not_end_at_a_nul() {
    let error = document::Document::yaml("render.yaml", "services: []\n\0databases: []\n").err();
    assert_eq!(
        error.expect("an error").to_string(),
        "line 2 has bytes that are not UTF-8 text: save the file as UTF-8"
    );
}

#[test]
fn statics_are_lost_unless_the_framework_serves_them() {
    let rails = "config/environments/production.rb";
    let by_variable = "config.public_file_server.enabled = ENV['RAILS_SERVE_STATIC_FILES'].present?";
    let whitenoise = "STATIC_URL = 'static/'\nMIDDLEWARE = ['whitenoise.middleware.WhiteNoiseMiddleware']";
    for (directory, prefix, file, settings, is_served) in [
        ("/rails/public", "/", rails, by_variable, true),
        ("/rails/public/assets", "/assets/", rails, "# config.public_file_server.enabled = false", true),
        ("/rails/public", "/", rails, "config.public_file_server.enabled = false", false),
        ("/rails/public", "/files", rails, "", false),
        ("/code/static", "/static/", "shop/settings.py", whitenoise, true),
        ("/code/media", "/media/", "shop/settings.py", whitenoise, false),
        ("/code/static", "/static/", "shop/settings.py", "STATIC_URL = '/static/'", false),
    ] {
        let text = format!("[[statics]]\nguest_path = '{directory}'\nurl_prefix = '{prefix}'");
        let deployment = accept(&[("fly.toml", &text), ("manage.py", ""), (file, settings)]);
        assert_eq!(losses(&deployment).is_empty(), is_served, "{prefix} {settings}");
        assert_eq!(deployment.apps[0].text().contains("RAILS_SERVE_STATIC_FILES"), settings == by_variable);
    }
}

#[test]
fn a_fly_toml_becomes_one_app_with_a_process_for_each_group() {
    let text = "app = 'shop'
kill_timeout = '1m30s'
[deploy]
release_command = \"bin/migrate 'all tables'\"
[env]
PORT = 3000
DEBUG = false
[processes]
app = 'bin/serve'
web = 'bin/crawl $HOME'
[http_service]
internal_port = 3000
processes = ['app']
[[http_service.checks]]
path = '/up'
timeout = 2000
headers = { Host = 'shop.test' }
[mounts]
source = 'shop_data'
destination = '/data'
initial_size = 3
[[vm]]
memory = '512mb'
processes = ['web']
[[vm]]
size = 'shared-cpu-4x'
[[statics]]
url_prefix = '/assets'
[htp_service]
internal_port = 1
[experimental]
allowed_public_ports = []";
    let deployment = accept(&[("fly.toml", text)]);
    let stop = json!({ "signal": "INT", "grace": "90s" });
    let expected = json!({
        "app": "shop",
        "build": { "unused": ["fly.toml"] },
        "deploy": { "release_command": ["bin/migrate", "all tables"] },
        "env": { "DEBUG": "false" },
        "process": {
            "web": {
                "command": ["bin/serve"], "port": 3000, "memory": "1GiB", "init": true, "stop": stop,
                "health": { "http": "/up", "timeout": "2s", "grace": "300s", "host": "shop.test" },
                "volumes": [{ "name": "shop-data", "path": "/data", "size": "3GiB" }],
            },
            "web-process": {
                "command": ["bin/crawl", "$HOME"], "memory": "512MiB", "init": true, "stop": stop,
            },
        },
    });
    assert_eq!(deployment.apps[0].manifest, expected);
    assert_eq!(losses(&deployment), ["27:statics[0]", "29:htp_service"]);
}

#[test]
fn a_fly_toml_has_the_defaults_of_flyctl() {
    let text = "
env.PYTHON = 3.10
processes = { worker = 'work', web = 'serve' }
http_service = { internal_port = 3000, processes = ['web'] }
checks.up = { type = 'http', path = '/up' }
mounts = { source = 'data', destination = '/data' }
files = [{ guest_path = '/a', raw_value = 'a = 1' }, { guest_path = '/b', raw_value = 'aGVsbG8=' }]";
    let app = accept(&[("fly.toml", text)]).apps.remove(0);
    assert_eq!(*app.get("env.PYTHON"), "3.10");
    assert_eq!(*app.get("process.web.health"), json!({ "http": "/up", "grace": "300s" }));
    assert_eq!(*app.get("process.web.volumes"), json!([{ "name": "data", "path": "/data" }]));
    assert_eq!(
        *app.get("process.web.files"),
        json!([{ "content": "a = 1", "path": "/a" }, { "content": "hello", "path": "/b" }])
    );
    assert_eq!(keys(app.get("process.worker")), ["command", "init", "stop"]);
}

#[test]
fn each_of_several_machines_keeps_its_own_volume() {
    let text = "[http_service]\nmin_machines_running = 2\n[mounts]\nsource = 'data'\ndestination = '/data'";
    assert_eq!(
        *accept(&[("fly.toml", text)]).apps[0].get("process.web.volumes"),
        json!([{ "name": "data", "path": "/data", "shared": false }])
    );
}

#[test]
fn a_port_is_not_published_without_its_tls_or_for_a_database() {
    let with = |internal: u16, entry: &str| {
        let text = format!("[[services]]\ninternal_port = {internal}\nports = [{{ {entry} }}]");
        accept(&[("fly.toml", &text)]).apps[0].get("tcp").clone()
    };
    assert_eq!(with(1883, "port = 1884"), json!([{ "process": "app", "public_port": 1884 }]));
    assert_eq!(with(1883, "port = 8883, handlers = ['tls']"), json!([{ "process": "app" }]));
    assert_eq!(with(6379, "port = 6379"), json!([{ "process": "app" }]));
    assert_eq!(with(3000, "port = 443, handlers = ['tls', 'http']"), Value::Null);
    assert_eq!(*accept(&[("fly.toml", "app = 'bot'")]).apps[0].get("public"), false);
}

#[test]
fn the_variables_of_a_blueprint_follow_their_references() {
    let text = "
services:
- type: web
  name: shop
  runtime: image
  image: { url: 'shop:1' }
  envVars:
  - { key: MODE, value: 3.10 }
  - fromGroup: common
  - { key: STRIPE, sync: false }
  - { key: DB, fromDatabase: { name: shop, property: connectionString } }
  - { key: SEARCH, fromService: { name: search, type: pserv, property: hostport } }
  - { key: SEARCH_KEY, fromService: { name: search, type: pserv, envVarKey: KEY } }
- type: pserv
  name: search
  runtime: image
  image: { url: 'search:1' }
  envVars: [{ key: PORT, value: 7700 }, { key: KEY, generateValue: true }]
databases: [{ name: shop, postgresMajorVersion: 16 }]
envVarGroups:
- { name: common, envVars: [{ key: MODE, generateValue: true }, { key: SALT, generateValue: true }] }";
    let deployment = accept(&[("render.yaml", text)]);
    let [shop, search] = &deployment.apps[..] else { panic!("two apps") };
    let variables = json!({
        "MODE": "3.10", "RENDER": "true", "SALT": { "secret": "common-salt" },
        "SEARCH": "search.internal:7700", "SEARCH_KEY": { "secret": "search-key" },
    });
    assert_eq!(*shop.get("env"), variables);
    assert_eq!(*shop.get("databases"), json!({ "DB": "shop-postgres" }));
    assert_eq!(json!([shop.required, shop.generated]), json!([["STRIPE"], ["common-salt", "search-key"]]));
    assert_eq!(*search.get("env.KEY.secret"), "search-key");
    assert_eq!(json!([search.get("public"), search.get("tcp")]), json!([false, [{ "process": "web" }]]));
    assert_eq!(deployment.databases[0].image.as_deref(), Some("postgres:16"));
    assert_eq!(losses(&deployment), [""; 0]);
}

#[test]
fn a_build_command_runs_without_its_migration() {
    let with = |script: &str, variables: &str| {
        let text = format!(
            "services:\n- {{ type: web, name: shop, runtime: python, buildCommand: ./build.sh, \
             startCommand: 'serve -b 0.0.0.0:8000', envVars: [{variables}] }}"
        );
        accept(&[("render.yaml", &text), ("build.sh", script)]).apps.remove(0)
    };
    let usual = "#!/bin/bash\nset -o errexit\npip install -r requirements.txt\npython manage.py migrate\n";
    let url = "{ key: DATABASE_URL, sync: false }";

    let app = with(usual, url);
    assert_eq!(*app.get("build.buildpack"), json!(["heroku/python"]));
    assert_eq!(*app.get("deploy.release_command"), "python manage.py migrate");
    assert_eq!(*app.get("process.web.port"), 8000);

    let app = with(&format!("{usual}make docs"), &format!("{url}, {{ key: PYTHON_VERSION, value: 3.10.4 }}"));
    let dockerfile = app.dockerfile.unwrap();
    assert!(dockerfile.starts_with("FROM python:3.10.4\n"), "{dockerfile}");
    assert!(dockerfile.contains("\"pip install -r requirements.txt && make docs\"]"), "{dockerfile}");

    // A release command would write its SQLite file into a container that is then removed.
    let app = with(usual, "");
    assert!(app.get("deploy").is_null() && app.dockerfile.unwrap().contains("manage.py migrate"));
}

/// A blueprint with one service, which has a database.
fn blueprint(runtime: &str, build: &str, start: &str) -> String {
    format!(
        "services:\n- {{ type: web, name: shop, runtime: {runtime}, buildCommand: '{build}', startCommand: '{start}', \
         envVars: [{{ key: DATABASE_URL, sync: false }}] }}"
    )
}

#[test]
fn a_generated_build_gets_the_variables_that_the_user_sets() {
    let app = accept(&[("render.yaml", &blueprint("go", "make", "./shop"))]).apps.remove(0);
    assert_eq!(*app.get("build.secrets"), json!({ "DATABASE_URL": "DATABASE_URL" }));
    let dockerfile = app.dockerfile.unwrap();
    let step = "ARG NODECTL_SECRETS_VERSION\nRUN --mount=type=secret,id=DATABASE_URL,env=DATABASE_URL [";
    assert!(dockerfile.contains(step), "{dockerfile}");
}

#[test]
fn a_blueprint_keeps_its_sizes_versions_and_second_domains() {
    let text = "
services:
- { type: web, name: shop, runtime: ruby, buildCommand: make, startCommand: puma, plan: 1c-2g,
    domains: [shop.com, www.shop.co.uk, api.shop.com, b.com, www.b.com] }
- { type: worker, name: mail, runtime: python, buildCommand: make, startCommand: gunicorn, plan: 0.5c-512mb }
databases: [{ name: main, plan: 2c-8g }]";
    let deployment = accept(&[("render.yaml", text), ("Gemfile.lock", "RUBY VERSION\n   ruby 3.2.2p53\n")]);
    let [shop, mail] = &deployment.apps[..] else { panic!("two apps") };
    assert_eq!(
        json!([shop.get("process.web.memory"), mail.get("process.worker.memory")]),
        json!(["2GiB", "512MiB"])
    );
    assert_eq!(deployment.databases[0].memory_bytes, Some(8 << 30));
    assert!(shop.dockerfile.as_ref().unwrap().starts_with("FROM ruby:3.2.2\n"));
    assert!(mail.dockerfile.as_ref().unwrap().contains("FORWARDED_ALLOW_IPS=*"));

    let routes = shop.get("route").as_array().unwrap().iter().filter(|route| route["redirect"].is_string());
    assert_eq!(
        json!(routes.map(|route| [&route["host"], &route["redirect"]]).collect::<Vec<_>>()),
        json!([["www.shop.com", "https://shop.com"], ["shop.co.uk", "https://www.shop.co.uk"]])
    );
}

#[test]
fn a_services_own_dockerfile_gets_the_arguments_that_the_user_sets() {
    let text = "services:
- type: web
  name: shop
  runtime: docker
  envVars:
  - { key: API, sync: false }
  - { key: TOKEN, sync: false }
  - { key: MODE, value: fast }";
    let dockerfile = "FROM base\nARG API\nARG MODE\nARG OTHER";
    let deployment = accept(&[("render.yaml", text), ("Dockerfile", dockerfile)]);
    assert_eq!(*deployment.apps[0].get("build.secrets"), json!({ "arg:API": "API" }));
    assert_eq!(*deployment.apps[0].get("build.args"), json!({ "MODE": "fast" }));
    assert_eq!(losses(&deployment), [""; 0]);
}

#[test]
fn a_migration_that_cannot_leave_the_build_is_reported() {
    let package = r#"{"scripts": {"build": "prisma migrate deploy && next build", "pack": "next build"}}"#;
    for (build, script, is_lost) in [
        ("npm ci && npm run build", "", true),
        ("npm ci && npm run pack", "", false),
        ("MIGRATE=1 ./build.sh", "if [ $MIGRATE ]; then\n  rails db:migrate\nfi", true),
        ("./build.sh", "# Does not migrate.\nif true; then make; fi", false),
    ] {
        let text = blueprint("node", build, "npm start");
        let deployment = accept(&[("render.yaml", &text), ("package.json", package), ("build.sh", script)]);
        assert_eq!(losses(&deployment) == ["2:services[0].buildCommand"], is_lost, "{build}");
    }
}

#[test]
fn a_generated_image_has_the_tools_of_the_start_command_and_of_assets() {
    for (runtime, build, start, expected) in [
        ("python", "make", "poetry run serve", "RUN pip install poetry"),
        ("python", "pipenv sync", "serve", "ENV VIRTUAL_ENV="),
        ("ruby", "make && rails assets:precompile", "puma", "COPY --from=node"),
    ] {
        let deployment =
            accept(&[("render.yaml", &blueprint(runtime, build, start)), ("package.json", "{}")]);
        assert!(deployment.apps[0].dockerfile.as_ref().unwrap().contains(expected), "{runtime}");
    }
}

#[test]
fn settings_that_read_the_host_from_the_old_platform_are_reported() {
    let django = ("shop/settings.py", "ALLOWED_HOSTS = [os.environ.get('RENDER_EXTERNAL_HOSTNAME')]");
    let deployment = accept(&[("render.yaml", &blueprint("python", "", "serve")), django]);
    assert_eq!(json!(deployment.apps[0].required), json!(["DATABASE_URL", "RENDER_EXTERNAL_HOSTNAME"]));

    let phoenix = ("rel/env.sh.eex", "export RELEASE_NODE=shop@$FLY_PRIVATE_IP");
    assert_eq!(losses(&accept(&[("fly.toml", "app = 'shop'"), phoenix])), ["1:app"]);
    assert_eq!(losses(&accept(&[("fly.toml", "env.FLY_PRIVATE_IP = '::1'"), phoenix])), [""; 0]);
}

#[test]
fn the_ignore_file_of_the_dockerfile_is_not_lost() {
    let with = |file: &str| {
        let text = format!("[build]\ndockerfile = '/other/Dockerfile'\nignorefile = '{file}'");
        losses(&accept(&[("fly.toml", &text)]))
    };
    assert_eq!(with("/other/Dockerfile.dockerignore"), [""; 0]);
    assert_eq!(with("other/.dockerignore"), ["3:build.ignorefile"]);
}

#[test]
fn a_blueprint_has_jobs_disks_and_sites() {
    let text = "
services:
- { type: cron, name: report, runtime: docker, schedule: '0 3 * * *', dockerContext: jobs }
- { type: worker, name: mail, runtime: docker, disk: { name: spool, mountPath: /spool, sizeGB: 2 } }
- type: web
  name: site
  runtime: static
  buildCommand: cd front && npm ci && npm run build
  staticPublishPath: ./front/dist
  routes: [{ type: rewrite, source: /*, destination: /index.html }, { type: redirect, source: /a, destination: /b }]";
    let deployment = accept(&[("render.yaml", text), ("Dockerfile", "CMD [\"bin/report\", \"all days\"]")]);
    let [report, mail, site] = &deployment.apps[..] else { panic!("three apps") };
    assert_eq!(*report.get("build"), json!({ "context": "jobs", "dockerfile": "../Dockerfile" }));
    assert_eq!(report.get("job")[0]["command"], json!(["bin/report", "all days"]));
    assert_eq!(
        *mail.get("process.worker.volumes"),
        json!([{ "name": "spool", "path": "/spool", "size": "2GB" }])
    );
    assert_eq!(
        json!([site.directory, site.get("build")]),
        json!(["front", { "static": "dist", "spa": true }])
    );
    assert_eq!(losses(&deployment), ["10:services[2].routes[1]"]);
}

#[test]
fn an_app_json_has_the_processes_of_its_procfile() {
    let text = r#"{
	"name": "A Shop",
	"env": {
		"KEY": { "generator": "secret" }, "MAIL": { "description": "" }, "EXTRA": { "required": false }, "N": "5"
	},
	"addons": ["heroku-postgresql:mini", { "plan": "heroku-redis", "as": "queue" },
		"sendgrid", "scheduler"],
	"formation": { "slow_jobs": { "quantity": 2, "size": "Standard-2X" } },
	"scripts": { "postdeploy": "rake db:seed" }
}"#;
    let deployment =
        accept(&[("app.json", text), ("Procfile", "web: serve\nslow_jobs: work\nrelease: migrate")]);
    let stop = json!({ "grace": "30s" });
    let expected = json!({
        "app": "shop",
        "build": { "buildpack": [], "unused": ["app.json"] },
        "databases": { "DATABASE_URL": "shop-postgres", "QUEUE_URL": "shop-queue" },
        "env": { "KEY": { "secret": "shop-key" }, "N": "5" },
        "job": [{ "name": "setup", "command": "rake db:seed" }],
        "process": {
            "web": { "memory": "512MiB", "stop": stop },
            "slow-jobs": { "memory": "1GiB", "count": 2, "stop": stop },
        },
    });
    assert_eq!(deployment.apps[0].manifest, expected);
    assert_eq!(json!(deployment.apps[0].required), json!(["MAIL"]));
    assert_eq!(losses(&deployment), ["7:addons[2]"]);
}

#[test]
fn the_container_stack_runs_the_processes_of_heroku_yml() {
    let yml = "build:\n  docker:\n    worker: Dockerfile\nrun:\n  worker: npm start\nrelease:\n  command: [migrate]";
    let deployment = accept(&[("app.json", r#"{"stack": "container"}"#), ("heroku.yml", yml)]);
    let app = &deployment.apps[0];
    assert_eq!(keys(app.get("process")), ["worker"]);
    assert_eq!(
        json!([app.get("process.worker.command"), app.get("deploy.release_command")]),
        json!(["npm start", "migrate"])
    );
}

#[test]
fn a_refused_key_has_its_line() {
    let service = "services:\n- type: web\n  name: a\n  runtime: docker\n";
    for (file, text, expected) in [
        ("fly.toml", "[http_service]\n\ninternal_port = 'http'", "3:http_service.internal_port"),
        ("fly.toml", "[[vm]]\n[[vm]]\ngpu_kind = 'a100'", "3:vm[1].gpu_kind"),
        ("fly.toml", "[mounts]\nsource = 'a'", "1:mounts.destination"),
        ("fly.toml", "\nkill_signal = 'SIGNONE'", "2:kill_signal"),
        ("fly.toml", "\nenv = 5", "2:env"),
        ("fly.toml", "[build]\ndockerfile = '../Dockerfile'", "2:build.dockerfile"),
        (
            "render.yaml",
            &format!("{service}  ipAllowList: [{{ source: 10.0.0.0/8 }}]"),
            "5:services[0].ipAllowList",
        ),
        ("render.yaml", &format!("{service}  rootDir: ../other"), "5:services[0].rootDir"),
        (
            "render.yaml",
            &format!("{service}- {{ type: worker, name: A, runtime: docker }}"),
            "5:services[1].name",
        ),
        (
            "render.yaml",
            "services:\n- { type: cron, name: a, runtime: docker, dockerCommand: b,\n  schedule: often }",
            "3:services[0].schedule",
        ),
        ("app.json", "{\"env\": {\n\"A B\": \"c\"}}", "2:env.A B"),
        ("app.json", "{\"formation\": {\"web\":\n{\"quantity\": -1}}}", "2:formation.web.quantity"),
    ] {
        let refused = places(&convert(&[(file, text)]), |outcome| matches!(outcome, Outcome::Refused(_)));
        assert_eq!(refused, [expected], "{text}");
    }
}

#[test]
fn a_manifest_or_compose_file_keeps_its_meaning_under_any_name() {
    let directory = tempfile::tempdir().unwrap();
    for (name, text, expected) in [
        ("fly.toml", "app = 'shop'", false),
        ("fly.toml", "app = 'shop'\nbuild.image = 'shop:1'", true),
        ("fly.toml", "app = 'shop'\nimage = 'shop:1'", false),
        ("staging.fly.toml", "app = 'shop'\n[http_service]", true),
        ("fly-tracker.toml", "app = 'shop'", false),
        ("fly-tracker.toml", "app = 'shop'\nimage = 'shop:1'\ntypo = 1", false),
        ("render.yaml", "services: []", true),
        ("render.yaml", "services: { web: { image: shop } }", false),
        ("app.json", "{\"services\": {}}", false),
    ] {
        let path = directory.path().join(name);
        std::fs::write(&path, text).unwrap();
        assert_eq!(Conversion::accepts(&path), expected, "{name}: {text}");
    }
}

#[test]
fn a_generated_build_has_its_flags_and_variables_and_no_ignored_file() {
    let with = |command: &str| {
        let text = format!(
            "services:\n- {{ type: web, name: shop, runtime: node, rootDir: api, buildCommand: {command}, startCommand: a, \
             envVars: [{{ key: VITE_KEY, value: public }}, {{ key: DATABASE_URL, sync: false }}] }}"
        );
        let ignored = [(".gitignore", "*.key\n/api/tmp/\n/other"), ("api/.gitignore", "/a.db\n!b.key")];
        accept(&[("render.yaml", &text), ignored[0], ignored[1]]).apps.remove(0)
    };
    assert_eq!(with("npm ci --no-audit").dockerfile, None);

    let app = with("npm ci --legacy-peer-deps");
    assert_eq!(*app.get("build.args.VITE_KEY"), "public");
    assert!(
        app.dockerignore.ends_with("node_modules\n**/*.key\ntmp\na.db\n!**/b.key\n"),
        "{}",
        app.dockerignore
    );
    assert!(with("go build -o migrate").get("deploy").is_null());
}
