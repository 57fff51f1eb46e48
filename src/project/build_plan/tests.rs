//! Plans of small projects.

use super::*;
use serde_json::json;

const ASSETS: (&str, &str) = ("package.json", r#"{"scripts": {"build": "vite build"}}"#);

fn plan(files: &[(&str, &str)], architecture: &str) -> Result<BuildPlan, Error> {
    BuildPlan::of(&Inputs::default(), &Listing::of_texts(files), architecture)
}

#[test]
fn php_comes_before_its_assets_unless_composer_runs_node() {
    for (scripts, expected) in [
        (json!({ "setup": ["npm install"], "post-autoload-dump": ["@php artisan"] }), [PHP, NODE]),
        (json!({ "post-install-cmd": ["@assets"], "assets": "npm run build" }), [NODE, PHP]),
        (json!({ "compile": "@compile" }), [PHP, NODE]),
    ] {
        let composer = json!({ "scripts": scripts }).to_string();
        let files = [("composer.json", composer.as_str()), ASSETS, ("yarn.lock", ""), ("web/index.php", "")];
        for architecture in ["x86_64", "aarch64"] {
            let plan = plan(&files, architecture).unwrap();
            assert_eq!(plan.buildpacks, expected, "{composer}");
            assert_eq!(plan.document_root.as_deref(), Some("web"));
        }
    }
}

#[test]
fn several_document_roots_are_named() {
    let files = [("composer.json", "{}"), ("a b/web/index.php", ""), ("shop/web/index.php", "")];
    let refusal = plan(&files, "x86_64").unwrap_err().to_string();
    assert!(refusal.ends_with("apache2 'a b/web/'` or `web: heroku-php-apache2 shop/web/`"), "{refusal}");
}

#[test]
fn start_script_is_trusted_only_if_its_programs_outlast_the_build() {
    for (start, production, command, variable, required) in [
        ("node .", "node dist", "", "", ""),
        ("nest start", "node dist/main", "npm run start:prod", "", ""),
        ("nest start", "", "", "NPM_CONFIG_PRODUCTION", "nest"),
        ("tsc && cross-env A=b node .", "", "", "NPM_CONFIG_PRODUCTION", "cross-env tsc"),
        ("tsx main.ts", "node dist", "", "", "tsx"),
        ("deno run index.ts", "", "", "", "deno"),
    ] {
        let package = json!({
            "scripts": { "start": start, "start:prod": production },
            "dependencies": { "tsx": "4" },
            "devDependencies": { "@nestjs/cli": "11", "cross-env": "7", "tsx": "4", "typescript": "5" },
        });
        let plan = plan(&[("package.json", package.to_string().as_str())], "x86_64").unwrap();
        assert_eq!(plan.starts.first().map_or("", |it| it.line.as_str()), command, "{start}");
        assert_eq!(plan.env.into_keys().collect::<String>(), variable, "{start}");
        assert_eq!(plan.required_programs.join(" "), required, "{start}");
    }
}

#[test]
fn nvmrc_fills_in_the_engine_and_keeps_the_order_of_keys() {
    for (package, expected) in [
        (r#"{"z": 1, "a": 2}"#, Some(r#"{"engines": {"node": "20.x"},"z": 1, "a": 2}"#)),
        (
            r#"{"z": {"engines": {}}, "engines": {}}"#,
            Some(r#"{"z": {"engines": {}}, "engines": {"node": "20.x"}}"#),
        ),
        (r#"{"engines": {"node": "22"}}"#, None),
        ("[{}]", None),
    ] {
        let plan = plan(&[("package.json", package), (".nvmrc", "v20\n")], "x86_64").unwrap();
        assert_eq!(plan.files.get("package.json").map(String::as_str), expected);
    }
}

#[test]
fn hugo_site_is_not_compiled_as_go() {
    let with = |file| plan(&[("go.mod", ""), ("hugo.toml", ""), file], "x86_64");
    assert!(with(("content/a.md", "")).unwrap_err().to_string().contains("Hugo site"));
    assert_eq!(with(ASSETS).unwrap().buildpacks, [NODE]);
    assert_eq!(with(("main.go", "")).unwrap().buildpacks, ["heroku/go"]);
}

#[test]
fn stale_nvmrc_does_not_downgrade_an_app_that_serves_without_it() {
    for (ignored_node_file, version, expected) in
        [(true, "14", None), (true, "22", Some("22.x")), (false, "14", Some("14.x"))]
    {
        let inputs = Inputs { ignored_node_file, ..Inputs::default() };
        let files = [ASSETS, (".nvmrc", version)];
        let plan = BuildPlan::of(&inputs, &Listing::of_texts(&files), "x86_64").unwrap();
        assert_eq!(plan.node_version.as_deref(), expected);
    }
}

fn shown(inputs: &Inputs, files: &[(&str, &str)]) -> String {
    match BuildPlan::of(inputs, &Listing::of_texts(files), "x86_64") {
        Ok(plan) => [Summary::of(&plan, inputs).lines(), plan.notes].concat().join("\n"),
        Err(error) => error.to_string(),
    }
}

#[track_caller]
fn assert_shows(inputs: &Inputs, files: &[(&str, &str)], expected: &str) {
    let text = shown(inputs, files);
    assert!(text.contains(expected), "no {expected:?} in:\n{text}");
}

fn serving(choices: Choices, web: &str) -> Inputs {
    Inputs {
        is_serving: true,
        current_choices: Some(choices),
        current_web: Some(procfile::command(web)),
        ..Inputs::default()
    }
}

#[test]
fn the_start_command_is_known_before_the_build() {
    let new = Inputs::default();
    let main = "package main\nfunc main() {}";
    assert_shows(&new, &[("server.js", "")], "node server.js");
    assert_shows(&new, &[("package.json", "{}"), ("index.js", "app.listen(port)")], "node index.js");
    assert_shows(&new, &[("htdocs/index.php", "")], "heroku-php-apache2 htdocs/");
    assert_shows(
        &new,
        &[("requirements.txt", "flask\ngunicorn"), ("shop.py", "app = Flask('a')")],
        "gunicorn shop:app",
    );
    assert_shows(
        &new,
        &[("go.mod", ""), ("cmd/api/main.go", main), ("cmd/reset/main.go", main)],
        "the program api",
    );
    assert_shows(
        &new,
        &[("go.mod", ""), ("a/main.go", main), ("b/main.go", main)],
        "`web: bin/a`, `web: bin/b`",
    );

    let rack = [("Gemfile", ""), ("Gemfile.lock", "  specs:\n    unicorn (6.1.0)"), ("config.ru", "")];
    assert_shows(&new, &rack, "bundle exec unicorn -p $PORT");
    assert_shows(&serving(Choices::default(), "bundle exec rackup"), &rack, "default, if it has one");
}

#[test]
fn dependencies_without_a_lock_file_become_requirements() {
    let project = ("pyproject.toml", "[project]\ndependencies = ['flask>=3', 'gunicorn']");
    assert_eq!(plan(&[project], "x86_64").unwrap().files["requirements.txt"], "flask>=3\ngunicorn");
    assert!(plan(&[project, ("uv.lock", "")], "x86_64").unwrap().files.is_empty());
}

#[test]
fn a_workspace_runs_its_only_app_or_the_selected_one() {
    let files = [
        ("package.json", "{}"),
        ("pnpm-lock.yaml", ""),
        (
            "pnpm-workspace.yaml",
            "packages:\r\n  - 'apps/*' # all\r\n  - '!apps/old'\r\n  - ui\r\nother:\r\n  - tool",
        ),
        ("apps/old/package.json", r#"{"scripts": {"start": "node ."}}"#),
        ("tool/package.json", r#"{"scripts": {"start": "node ."}}"#),
        ("ui/package.json", r#"{"name": "@a/ui", "scripts": {"build": "tsc"}}"#),
        ("apps/api/package.json", r#"{"scripts": {"start": "node ."}}"#),
        (
            "apps/web/package.json",
            r#"{"name": "web", "scripts": {"build": "astro build"}, "dependencies": {"@a/ui": "*"}}"#,
        ),
    ];
    let select = |name: &str| Inputs { workspace: Some(name.into()), ..Inputs::default() };
    assert_shows(&Inputs::default(), &files[..7], "cd apps/api && npm run start");
    assert_shows(&Inputs::default(), &files, r#"with workspace = "apps/api" or workspace = "apps/web" in"#);
    assert_shows(&select("web"), &files, "(cd ui && pnpm run build) && (cd apps/web && pnpm run build)");
    assert_shows(&select("./apps/web/"), &files, "a static site");
    assert_shows(&select("shop"), &files, "one of apps/api, apps/web, ui");
    assert_shows(&select("web"), &files[..1], "name it with context");

    let api = Choices { workspace: Some("apps/api".into()), ..Choices::default() };
    assert_shows(&serving(api, ""), &files, "cd apps/api");
    assert!(!shown(&serving(Choices::default(), "npm start"), &files).contains("workspace"));
}

#[test]
fn bun_installs_its_own_lock_file_unless_the_app_serves_without_it() {
    let files = [ASSETS, ("bun.lock", ""), (".bun-version", "1.2.3\n")];
    let planned = plan(&files, "x86_64").unwrap();
    assert!(planned.builds_site);
    assert_eq!(planned.files[".nodectl-package.json"], ASSETS.1);
    assert!(planned.files["package.json"].contains("'bun@1.2.3'"));
    assert!(planned.files["package.json"].contains("bun install --frozen-lockfile && bun run build"));

    assert!(!shown(&serving(Choices::default(), ""), &files).contains("Bun"));
    assert!(
        !shown(&Inputs::default(), &[ASSETS, ("bun.lockb", ""), ("package-lock.json", "")]).contains("Bun")
    );
}

#[test]
fn a_port_is_exposed_only_if_the_source_fixes_it() {
    for (code, expected) in [
        ("app.listen(3000, done)", Some(3000)),
        ("const PORT = 4000;\napp.listen(PORT)", Some(4000)),
        ("Bun.serve({\n  port: 5005,\n})", Some(5005)),
        ("app.listen(process.env.PORT || 3000); metrics.listen(9090)", None),
        ("app.listen(port); metrics.listen(9090)", None),
        ("app.listen(config.port); metrics.listen(9090)", None),
        ("app.listen(getPort()); metrics.listen(9090)", None),
        ("// app.listen(3000)\nstart(app)", None),
        ("connect({ port: 5432 })", None),
    ] {
        assert_eq!(plan(&[("server.js", code)], "x86_64").unwrap().port, expected, "{code}");
    }
}

#[test]
fn a_php_project_with_two_start_pages_is_ambiguous_unless_it_serves() {
    let files = [("index.php", ""), (".htaccess", "Options -Indexes"), ("public/index.php", "")];
    assert_shows(&Inputs::default(), &files, "apache2 public/` or `web: heroku-php-apache2 ./`");
    let with_nginx = [("index.php", ""), ("nginx.conf", "  root /app/site;"), ("site/index.php", "")];
    assert_shows(&Inputs::default(), &with_nginx, "apache2 site/` or");
    assert_shows(&serving(Choices::default(), "heroku-php-apache2"), &files, "Denying requests for logs");
    assert!(
        plan(&files[..2], "x86_64").unwrap().files[".htaccess"].ends_with("</FilesMatch>\nOptions -Indexes")
    );
}

#[test]
fn lists_are_expanded_only_for_an_app_that_serves_that_way() {
    let old = Choices { expands_lists: true, ..Choices::default() };
    for (inputs, expected) in
        [(Inputs::default(), false), (serving(Choices::default(), ""), false), (serving(old, ""), true)]
    {
        let inputs = Inputs { builder: "any".into(), has_literal_variable: true, ..inputs };
        let plan = BuildPlan::of(&inputs, &Listing::of_texts(&[]), "x86_64").unwrap();
        assert_eq!(plan.choices.expands_lists, expected);
    }
}

#[test]
fn a_procfile_of_workers_gets_no_web_process_unless_the_app_needs_it() {
    let command = procfile::command("npm start");
    let uses = |inputs: Inputs, text| inputs.uses_default_web(&procfile::parse(text).unwrap(), &command);

    assert!(uses(Inputs::default(), "") && uses(Inputs::default(), "release: migrate"));
    assert!(
        !uses(Inputs::default(), "bot: run") && !uses(serving(Choices::default(), "node old.js"), "bot: run")
    );
    assert!(uses(serving(Choices::default(), "npm start"), "bot: run"));
    assert!(uses(Inputs { declared: ["web".to_owned()].into(), ..Inputs::default() }, "bot: run"));
}

#[test]
fn django_without_allowed_hosts_gets_a_warning() {
    for (settings, expected) in [("ALLOWED_HOSTS = []", 1), ("ALLOWED_HOSTS = []\nALLOWED_HOSTS += own", 0)] {
        let files = [("requirements.txt", ""), ("Procfile", "web: serve"), ("shop/settings.py", settings)];
        assert_eq!(plan(&files, "x86_64").unwrap().warnings.len(), expected);
    }
}

#[test]
fn the_development_server_of_nx_is_refused_unless_the_app_serves() {
    let files = [("package.json", r#"{"scripts": {"start": "nx serve"}}"#), ("apps/api/project.json", "")];
    assert_shows(&Inputs::default(), &files, "(projects: apps/api)");
    assert_shows(&serving(Choices::default(), "npm start"), &files, "the start script: nx serve");
}

#[test]
fn the_entry_file_of_a_front_end_is_not_started() {
    let package = r#"{
        "scripts": {"start": "react-scripts start", "build": "react-scripts build"},
        "dependencies": {"express": "4"}
    }"#;
    let files = [("package.json", package), ("src/index.js", "observer.observe(root)")];
    assert!(plan(&files, "x86_64").unwrap().starts.is_empty());
}

#[test]
fn a_library_that_watches_its_source_is_not_the_app_of_a_workspace() {
    let files = [
        ("package.json", r#"{"workspaces": ["ui"], "scripts": {"build": "node build.js"}}"#),
        ("ui/package.json", r#"{"scripts": {"start": "tsc --watch"}}"#),
    ];
    assert_eq!(plan(&files, "x86_64").unwrap().choices.workspace, None);
}

#[test]
fn only_settings_that_browsers_load_stay_public() {
    let files = [
        ("index.php", ""),
        ("config.yml", "backend: mysql"),
        ("admin/index.html", ""),
        ("admin/config.yml", "backend:"),
    ];
    assert!(plan(&files, "x86_64").unwrap().files[".htaccess"].contains(r"/(admin/config\.yml)$#"));
    assert!(
        plan(&files[..2], "x86_64").unwrap().files[".htaccess"]
            .contains("^config\\.ya?ml$\">\nRequire all denied")
    );
}

#[test]
fn a_placeholder_is_no_front_controller() {
    for (script, expected) in
        [("<?php // Silence", true), ("<?php /* a\nb */ exit; ?>", true), ("<?php // a\nrun();", false)]
    {
        assert_eq!(
            plan(&[("index.php", ""), ("public/index.php", script)], "x86_64").is_ok(),
            expected,
            "{script}"
        );
    }
}

#[test]
fn go_with_pages_is_hugo_only_if_it_imports_modules() {
    let with =
        |config| plan(&[("go.mod", "module a"), ("content/a.md", ""), ("config.toml", config)], "x86_64");
    assert_eq!(with("baseURL = 'x'").unwrap().buildpacks, ["heroku/go"]);
    assert!(with("[[module.imports]]").unwrap_err().to_string().contains("--buildpack heroku/go"));
}

#[test]
fn a_library_that_uses_express_is_not_the_app_of_a_workspace() {
    let files = [
        ("package.json", r#"{"workspaces": ["p/*"], "scripts": {"start": "turbo start"}}"#),
        ("p/api/package.json", r#"{"scripts": {"start": "node i.js"}}"#),
        ("p/lib/package.json", r#"{"dependencies": {"express": "4"}}"#),
    ];
    assert_eq!(plan(&files, "x86_64").unwrap().choices.workspace.as_deref(), Some("p/api"));
}

#[test]
fn astro_listens_on_all_addresses_with_its_own_command() {
    let package = r#"{"scripts": {"start": "node a.mjs"}, "dependencies": {"@astrojs/node": "9"}}"#;
    for processes in ["", "web: npm start"] {
        let files = [("package.json", package), ("Procfile", processes)];
        assert_eq!(plan(&files, "x86_64").unwrap().listen_host, Some("0.0.0.0"));
    }
    assert_eq!(plan(&[ASSETS], "x86_64").unwrap().listen_host, None);
}

#[test]
fn an_unreadable_serving_image_gets_a_warning() {
    let inputs = Inputs { image_failure: Some("no response".into()), ..Inputs::default() };
    let plan = BuildPlan::of(&inputs, &Listing::of_texts(&[ASSETS]), "x86_64").unwrap();
    assert!(plan.warnings[0].contains("could not be read (no response)"));
}

#[test]
fn a_new_workspace_is_not_published_without_its_backend() {
    let with = |file| {
        [
            ("package.json", r#"{"workspaces": ["ui"]}"#),
            ("ui/package.json", ASSETS.1),
            ("ui/index.html", ""),
            (file, ""),
        ]
    };
    let selected = Inputs { workspace: Some("ui".into()), ..Inputs::default() };
    let deployed = serving(Choices { workspace: Some("ui".into()), ..Choices::default() }, "");
    for file in ["backend/pyproject.toml", "apps/api/go.mod", "Cargo.toml"] {
        assert_shows(&Inputs::default(), &with(file), &format!("{file} may belong to a server"));
        assert_shows(&selected, &with(file), "a static site");
        assert_shows(&Inputs { is_preview: true, ..Inputs::default() }, &with(file), "a static site");
        assert_shows(&deployed, &with(file), "a static site");
    }
    assert_shows(&Inputs::default(), &with("docs/requirements.txt"), "a static site");
}

#[test]
fn a_frameworks_development_server_runs_only_if_the_app_serves_with_it() {
    for (start, expected) in [
        ("next dev", "npx next start"),
        ("next -p $PORT", "npx next start"),
        ("npm run dev", "Default build script for next: next build"),
        ("nuxt dev", "node .output/server/index.mjs"),
    ] {
        let package = json!({ "scripts": { "start": start, "dev": "next dev --turbo" } }).to_string();
        let files = [("package.json", package.as_str())];
        assert_shows(&Inputs::default(), &files, expected);
        assert_shows(
            &serving(Choices::default(), "npm start"),
            &files,
            &format!("the start script: {start}"),
        );
    }
}

#[test]
fn blocking_servers_get_more_workers_unless_the_app_serves_without_them() {
    for (file, web, expected) in [
        (("index.php", ""), "", Some("PHP")),
        (("requirements.txt", ""), "web: gunicorn app", Some("gunicorn")),
        (("requirements.txt", "gunicorn"), "web: ./start", Some("gunicorn")),
        (("requirements.txt", "gunicorn"), "web: gunicorn -k eventlet app", None),
        (("requirements.txt", "gunicorn\nuvicorn"), "web: uvicorn app:app", None),
    ] {
        let files = [file, ("Procfile", web)];
        let first = plan(&files, "x86_64").unwrap();
        let next =
            |choices| BuildPlan::of(&serving(choices, ""), &Listing::of_texts(&files), "x86_64").unwrap();
        assert_eq!(first.worker_server, expected, "{web}");
        assert_eq!(next(first.choices).worker_server, expected, "{web}");
        assert_eq!(next(Choices::default()).worker_server, None, "{web}");

        let unreadable = Inputs { current_choices: None, ..serving(Choices::default(), "") };
        assert!(!shown(&unreadable, &files).contains("2 workers"), "{web}");
    }
}

#[test]
fn the_steps_before_a_replaced_development_server_are_named() {
    let package = r#"{"scripts": {"start": "npm run dev", "dev": "prisma migrate deploy && next dev"}}"#;
    let warnings = plan(&[("package.json", package)], "x86_64").unwrap().warnings;
    assert!(warnings[1].starts_with("`prisma migrate deploy` is not run"), "{warnings:?}");
}

#[test]
fn only_a_new_app_gets_the_newest_stack_and_builder() {
    let files = [("package.json", r#"{"scripts": {"start": "node server.js"}}"#), ("server.js", "")];
    let plan = |inputs: &Inputs, architecture| {
        BuildPlan::of(inputs, &Listing::of_texts(&files), architecture).unwrap()
    };
    let after = |inputs: &Inputs| serving(plan(inputs, "x86_64").choices, "npm start");

    let old = serving(Choices::default(), "npm start");
    let moved = Inputs { stack: "heroku/heroku:26-build".into(), ..old.clone() };
    for (case, inputs, version) in [
        ("new", Inputs::default(), 26),
        ("its second build", after(&Inputs::default()), 26),
        ("from 0.8", old.clone(), 24),
        ("its build after that", after(&old), 24),
        ("its preview", Inputs { original_heroku_version: Some(24), ..Inputs::default() }, 24),
        ("moved by its owner", after(&moved), 26),
        ("from a Dockerfile", Inputs { current_choices: None, ..old.clone() }, 26),
    ] {
        assert_eq!(plan(&inputs, "x86_64").stack, format!("heroku/heroku:{version}-build"), "{case}");
        assert_eq!(plan(&inputs, "aarch64").builder, format!("heroku/builder:{version}"), "{case}");
    }
}
