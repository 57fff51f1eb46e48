//! A new app is deployed by its deployment file, or in a way that the user chooses. Each printed way works.

use super::*;

const IMAGE: &str = "FROM base\nSTOPSIGNAL SIGKILL\nEXPOSE 8080\nCMD httpd -f -p 8080 -h /";
const FLY: &str = "app = 'elsewhere'\n[build]\nimage = 'served'\n[http_service]\ninternal_port = 8080\n\
                   [mounts]\nsource = 'data'\ndestination = '/data'";

#[test]
fn the_only_deployment_file_is_deployed_now_and_later() {
    on_own_network(|| {
        let project = Project::new();
        project.write("Dockerfile", IMAGE);
        project.ok("image build -t served");
        project.shell("rm Dockerfile; touch requirements.txt");
        project.write("fly.toml", FLY);

        assert!(project.ok("deploy").contains("using the only deployment file: fly.toml keeps /data"));
        let exec = |script: &str| project.node.ok(&["exec", "-a", "shop", "--", "sh", "-c", script]);
        exec("echo saved >/data/record");

        project.write("Dockerfile", "FROM missing");
        project.write("fly.toml", format!("{FLY}\n[env]\nROUND = 'two'"));
        assert!(project.ok("deploy").contains("using fly.toml, as the last deploy did"));
        assert_eq!(exec("echo $ROUND; cat /data/record"), "two\nsaved\n");
    });
}

#[test]
fn a_script_that_would_lose_data_is_refused_with_ways_that_work() {
    on_own_network(|| {
        let project = Project::new();
        project.write("Dockerfile", IMAGE);
        project.write(
            "compose.yaml",
            "services: { web: { build: ., ports: ['127.0.0.1:8000:8080'], volumes: ['./db:/srv/db'] } }",
        );
        project.write("db/empty.db", "seed");
        // The services of the Compose file would not get it, so that file is no default.
        project.ok("config set COLOR=red -a shop");

        let refusal = project.expect("deploy --yes", 1);
        assert!(refusal.contains("compose.yaml keeps /srv/db"), "{refusal}");
        let commands: Vec<&str> =
            refusal.lines().filter_map(|it| it.trim().strip_prefix("nodectl ")).collect();
        assert_eq!(commands, ["deploy -f compose.yaml", "deploy . --dockerfile Dockerfile -a shop"]);

        let output = project.ok(commands[0]);
        let command = output.lines().find_map(|line| line.split_once("at one: nodectl ")).expect(&output).1;
        project.ok(&format!("{} --tls off", command.replace("HOST", "shop.test")));
        assert!(project.ok("status shop-web").contains("http://shop.test"));

        assert!(project.expect(commands[1], 1).contains("--accept second-app:shop"));
        project.ok(&format!("{} --accept second-app:shop", commands[1]));
        assert!(project.ok("deploy").contains("warning: compose.yaml is not used"));
        assert!(project.ok("releases shop").contains("compose.yaml is not used"));
    });
}

#[test]
fn a_named_way_is_repeated_and_another_one_keeps_its_data() {
    on_own_network(|| {
        let project = Project::new();
        let exec = |script: &str| project.node.ok(&["exec", "-a", "shop", "--", "sh", "-c", script]);
        let production = |round: &str| format!("{IMAGE}\nVOLUME /data\nENV ROUND={round}");
        project.write("Dockerfile", "FROM missing");
        project.write("Dockerfile.prod", production("one"));
        project.ok("deploy --dockerfile Dockerfile.prod");
        exec("echo saved >/data/record");

        project.write("Dockerfile.prod", production("two"));
        assert!(project.ok("deploy").contains("using Dockerfile.prod, as the last deploy did"));
        assert_eq!(exec("echo $ROUND"), "two\n");
        project.shell("mv Dockerfile.prod Dockerfile");
        assert!(project.expect("deploy", 1).contains("the source has no Dockerfile.prod"));

        project.write("fly.toml", FLY.replace("image = 'served'", "dockerfile = 'Dockerfile'"));
        assert!(project.expect("deploy -f fly.toml", 1).contains("--accept second-app:elsewhere"));
        let moved = project.ok("deploy -f fly.toml -a shop");
        assert!(moved.contains("changes the way from Dockerfile.prod to fly.toml"), "{moved}");
        assert!(project.ok("deploy").contains("is the existing volume anon-data"));
        assert_eq!(exec("cat /data/record"), "saved\n");
    });
}

#[test]
fn a_compose_file_that_builds_the_dockerfile_runs_under_the_directorys_name() {
    on_own_network(|| {
        let project = Project::new();
        let exec = |script: &str| project.node.ok(&["exec", "-a", "shop", "--", "sh", "-c", script]);
        let compose = |volume: &str| {
            let web = format!("build: ., ports: ['80:8080'], volumes: ['{volume}:/data']");
            format!("services: {{ web: {{ {web} }} }}\nvolumes: {{ {volume}: }}")
        };
        project.write("Dockerfile", format!("{IMAGE}\nWORKDIR /app\nCOPY index.html .\nVOLUME /app"));
        project.write("index.html", "one");
        project.write("compose.yaml", compose("files"));
        assert!(project.ok("deploy").contains("using the file that builds the Dockerfile: compose.yaml"));
        exec("echo saved >/data/record");

        project.write("index.html", "two");
        project.write("compose.prod.yaml", compose("uploads"));
        project.ok("deploy -f compose.prod.yaml");
        assert!(project.ok("deploy").contains("using compose.prod.yaml, as the last deploy did"));
        assert_eq!(exec("cat /data/record /app/index.html"), "saved\ntwo");
    });
}

#[test]
fn a_dockerfile_whose_binary_is_missing_is_not_built() {
    on_own_network(|| {
        let project = Project::new();
        project.write("Dockerfile", "FROM base\nCOPY shop /shop");
        project.write("go.mod", "module shop");
        project.write("main.go", "package main");

        let refusal = project.expect("deploy", 1);
        assert!(refusal.contains("copies shop") && refusal.contains("--buildpack heroku/go"), "{refusal}");
        assert_eq!(project.builds().as_array().unwrap().len(), 1, "only that of the base image");
    });
}

#[test]
fn a_render_services_dockerfile_gets_the_variable_that_the_user_was_asked_for() {
    on_own_network(|| {
        let project = Project::new();
        let service = "{ type: web, name: shop, runtime: docker, envVars: [{ key: TOKEN, sync: false }] }";
        project.write("render.yaml", format!("services: [{service}]"));
        project.write("Dockerfile", format!("{IMAGE}\nARG TOKEN=none\nRUN echo $TOKEN | tee /built-with"));

        project.ok("deploy -f render.yaml --yes");
        assert_eq!(project.in_app("cat /built-with"), "none");

        let output = project.ok("deploy -f render.yaml -e TOKEN");
        assert_eq!(project.in_app("cat /built-with"), "s3cr3t-value");
        assert!(!output.contains("s3cr3t-value"), "{output}");
    });
}
