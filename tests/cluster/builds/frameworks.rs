//! Projects without a Procfile, built by stand-ins that write the same files as Heroku's buildpacks.

use super::*;

/// A project with a buildpack that runs `compile` in the app's directory, and whose default command is `web`.
fn project_with(compile: &str, web: &str) -> Project {
    let project = Project::new();
    project.write("../stack/bin/heroku-php-apache2", "#!/bin/sh\nexec httpd -f -p $PORT -h /app/$1");
    project.write("../stack/bin/node", "#!/bin/sh\nexec sh $1");
    build_stack(&project);

    project.shell("rm Dockerfile");
    project.write(".buildpacks", "./pack");
    project.write("pack/bin/detect", "#!/bin/sh\necho Test");
    project.write("pack/bin/compile", format!("#!/bin/sh -e\ncd $1\n{compile}"));
    project.write("pack/bin/release", format!("#!/bin/sh\necho 'default_process_types: {{ web: {web} }}'"));
    project
}

#[test]
fn laravel_publishes_only_its_public_directory() {
    on_own_network(|| {
        let compile = "[ -f Procfile ] || echo web: heroku-php-apache2 >Procfile";
        let project = project_with(compile, "heroku-php-apache2");
        project.write("composer.json", r#"{"require": {"laravel/framework": "^12"}}"#);
        project.write("public/index.php", "");
        project.write("public/robots.txt", "open");

        // The same release as version 0.5 built.
        project.write("Procfile", "web: heroku-php-apache2");
        project.ok("deploy --stack stack");
        assert!(project.ok("status shop").contains("publishes its whole project"));

        project.shell("rm Procfile");
        let output = project.ok("deploy --stack stack");
        assert!(
            output.contains("Laravel needs APP_KEY") && output.contains("Earlier releases published"),
            "{output}"
        );
        assert!(!project.ok("status shop").contains("publishes its whole project"));
        wait_for_page("/robots.txt", "open");
        assert_eq!(get("shop.localhost", "/composer.json").unwrap().status, 404);
    });
}

#[test]
fn nuxt_starts_without_a_start_script() {
    on_own_network(|| {
        let compile =
            "mkdir -p .output/server; echo 'exec httpd -f -p $PORT -h /www' >.output/server/index.mjs";
        let project = project_with(compile, "npm start");
        project
            .write("package.json", r#"{"scripts": {"build": "nuxt build"}, "dependencies": {"nuxt": "4"}}"#);

        assert!(project.ok("deploy --stack stack").contains("Default start command for Nuxt"));
        wait_for_page("/", "hello from busybox");
    });
}

#[test]
fn start_script_with_a_missing_program_is_refused_before_a_release() {
    on_own_network(|| {
        let project = Project::new();
        build_stack(&project);
        project.shell("rm Dockerfile; touch page");
        project.write("package.json", r#"{"scripts": {"start": "deno task serve"}}"#);
        assert!(project.expect("deploy --stack stack", 1).contains("runs deno, which is not in the image"));

        project.write("node_modules/.bin/deno", "");
        project.ok("image build --stack stack");

        for (line, problem) in
            [("gunicorn app", "runs gunicorn, which"), ("node dist/main", "starts dist/main, which")]
        {
            project.write("bin/node", "");
            project.write("Procfile", format!("web: {line}"));
            let output = project.expect("deploy --stack stack", 1);
            assert!(output.contains(problem) && !output.contains("deploying"), "{output}");
        }
    });
}

#[test]
fn workspace_serves_the_selected_member_as_its_plan_says() {
    on_own_network(|| {
        let compile = "for app in apps/*; do mkdir $app/dist; echo $app >$app/dist/index.html; done";
        let project = project_with(compile, "npm start");
        project.write("package.json", r#"{"workspaces": ["apps/*"]}"#);
        for name in ["admin", "web"] {
            project.write(&format!("apps/{name}/package.json"), r#"{"scripts": {"build": "astro build"}}"#);
        }
        let output = project.expect("deploy --stack stack", 1);
        assert!(output.contains("No web process") && !output.contains("deploying"), "{output}");

        project.write("nodectl.toml", "app = 'shop'\nbuild = { stack = 'stack', workspace = 'apps/web' }");
        for command in ["plan --no-build", "deploy"] {
            let output = project.ok(command);
            assert!(output.contains("workspace      apps/web"), "{output}");
        }
        wait_for_page("/", "apps/web");
    });
}

#[test]
fn builds_see_the_apps_secrets_and_store_none() {
    on_own_network(|| {
        let project = project_with("cat $3/SECRET_KEY; wc -c <$3/SECRET_KEY >length", "httpd -f -p $PORT");
        for (value, length) in [("hunter-two", "10"), ("hunter-three", "12")] {
            project.write("../secrets.env", format!("SECRET_KEY={value}"));
            project.ok("secret import ../secrets.env -a shop --no-deploy");
            let output = project.ok("deploy --stack stack");
            assert!(output.contains("****") && !output.contains("hunter"), "{output}");
            wait_for_page("/length", length);
        }
        let data = project.node.data.display();
        assert_eq!(project.shell(&format!("cd {data}; grep -rl hunter-t tasks images || test $? = 1")), "");

        project.write(
            "Dockerfile",
            "FROM base\nRUN --mount=type=secret,id=key test $(wc -c </run/secrets/key) = 12",
        );
        project.write("nodectl.toml", "app = 'shop'\nbuild.secrets.key = 'SECRET_KEY'");
        project.ok("image build");
    });
}

#[test]
fn language_without_a_buildpack_is_named_also_beside_a_compose_file() {
    on_own_network(|| {
        let project = Project::new();
        project.shell("rm Dockerfile; touch mix.exs");
        assert!(project.expect("deploy", 2).contains("has Elixir source"));

        project.write("compose.yaml", "services: { db: { image: 'localhost:1/postgres:18' } }");
        assert!(project.expect("deploy", 2).contains("would leave out the Elixir app"));
    });
}

#[test]
fn generated_rails_key_outlasts_the_build_cache() {
    on_own_network(|| {
        let compile = r#"mkdir .profile.d; echo "export SECRET_KEY_BASE=\${SECRET_KEY_BASE:-$(cat key)}" >.profile.d/ruby.sh"#;
        let project = project_with(compile, "httpd -f -p $PORT");
        for key in ["aaaa", "bbbb", "cccc"] {
            project.write("key", key);
            project.ok("deploy --stack stack --no-cache");
        }
        assert_eq!(project.in_app("echo $SECRET_KEY_BASE"), "aaaa");

        project.ok("config set SECRET_KEY_BASE=own -a shop");
        assert_eq!(project.in_app("echo $SECRET_KEY_BASE"), "own");
    });
}

#[test]
fn the_output_of_a_build_decides_between_a_server_and_a_site() {
    on_own_network(|| {
        let project = project_with("sh -e build.sh", "npm start");
        let scripts =
            r#"{"scripts": {"build": "any", "start": "react-router-serve ./build/server/index.js"}}"#;
        project.write("package.json", scripts);
        for page in ["first", "second"] {
            project.write("build.sh", format!("mkdir -p build/client; echo {page} >build/client/index.html"));
            project.ok("deploy --stack stack");
            wait_for_page("/cart", page);
        }

        project.write("package.json", r#"{"scripts": {"build": "any"}}"#);
        project.write(
            "build.sh",
            "mkdir -p .output/server; echo 'exec httpd -f -p $PORT -h /www' >.output/server/index.mjs",
        );
        project.ok("deploy --stack stack --name api");
        assert_eq!(get("api.localhost", "/").unwrap().body_text().trim(), "hello from busybox");
    });
}
