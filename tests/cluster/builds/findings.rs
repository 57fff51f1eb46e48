//! Every way to deploy reports its obstacles at once, before a build, and changes nothing if it has one.

use super::Project;
use crate::harness::on_own_network;

const DOCKERFILE: &str = "FROM base\nCMD exec httpd -f -p 8080";

/// Has the app `blog` at blog.test, and the app `store`, which was named `shop`.
fn cluster() -> Project {
    let project = Project::new();
    let web = "image = 'base'\nprocess.web = { command = 'exec httpd -f -p 8080', port = 8080, stop.signal = 'KILL' }";
    project.write("../blog.toml", format!("app = 'blog'\nroute = [{{ host = 'blog.test' }}]\n{web}"));
    project.write("../shop.toml", format!("app = 'shop-web'\n{web}"));
    project.ok("deploy -f ../blog.toml");
    project.ok("deploy -f ../shop.toml");
    project.ok("app rename shop-web store");
    project.write("Dockerfile", DOCKERFILE);
    project
}

fn app_names(project: &Project) -> Vec<String> {
    let listed = project.node.json(&["app", "ls"]);
    listed["apps"].as_array().unwrap().iter().map(|app| app["app"].as_str().unwrap().to_owned()).collect()
}

#[test]
fn all_obstacles_of_a_manifest_are_reported_before_its_build() {
    on_own_network(|| {
        let project = cluster();
        let builds = project.builds();
        let problems =
            "depends_on = ['nobody']\nenv.KEY = { secret = 'absent' }\nroute = [{ host = 'blog.test' }]";
        project.write("nodectl.toml", format!("app = 'shop-web'\n{problems}"));

        for command in ["plan", "deploy --dry-run", "deploy", "apply .", "apply . --dry-run"] {
            let output = project.expect(command, 1);
            for expected in
                ["nodectl.toml:2: ", "nodectl.toml:3: ", "belongs to app blog", "was renamed to store"]
            {
                assert!(output.contains(expected), "{command} lacks {expected}: {output}");
            }
        }
        let output = project.expect("deploy -o json", 1);
        let error: serde_json::Value = serde_json::from_str(output.lines().last().unwrap()).unwrap();
        let findings = error["error"]["findings"].as_array().unwrap().iter();
        let refusals: Vec<_> = findings.filter(|it| it["level"] == "refusal").map(|it| &it["code"]).collect();
        assert_eq!(refusals, ["dependency", "missing-config", "taken-name"]);

        project.write("nodectl.toml", "app = 'shop-web'");
        for command in ["deploy", "deploy --accept left-volume", "apply ."] {
            let refusal = project.expect(command, 1);
            assert!(refusal.contains("--accept former-name:shop-web"), "{command}: {refusal}");
        }
        assert_eq!(project.builds(), builds);
        assert_eq!(app_names(&project), ["blog", "store"]);

        assert!(project.ok("deploy --dry-run").contains("--accept former-name:shop-web"));
        project.ok("deploy --accept former-name:shop-web");
        assert_eq!(app_names(&project), ["blog", "shop-web", "store"]);
    });
}

#[test]
fn apply_and_compose_deploy_no_app_if_one_lacks_a_consent() {
    on_own_network(|| {
        let project = cluster();
        let builds = project.builds();
        let worker = "image = 'base'\nprocess.worker.command = 'sleep 999'";
        project.write("../apps/accounts.toml", format!("app = 'accounts'\n{worker}"));
        project.write("../apps/shop.toml", format!("app = 'shop-web'\n{worker}"));
        let cache = "cache: { image: base, command: sleep 999 }";
        project.write(
            "compose.yaml",
            format!("services: {{ {cache}, web: {{ build: ., ports: ['80:8080'] }} }}"),
        );

        for command in ["apply ../apps", "deploy -f compose.yaml"] {
            let refusal = project.expect(command, 1);
            assert!(refusal.contains("app shop-web was renamed to store"), "{command}: {refusal}");
        }
        assert_eq!(project.builds(), builds);
        assert_eq!(app_names(&project), ["blog", "store"]);

        project.ok("deploy -f compose.yaml --accept former-name");
        assert_eq!(app_names(&project), ["blog", "shop-cache", "shop-web", "store"]);
    });
}

#[test]
fn ignored_env_file_needs_consent_once_and_only_in_the_final_image() {
    on_own_network(|| {
        let project = Project::new();
        project.write("nodectl.toml", "app = 'shop'\nprocess.web = { port = 8080, stop.signal = 'KILL' }");
        project.write(".env", "MODE=fast");
        project.write(".gitignore", ".env");
        project.shell("git init -q; git remote add origin https://ci:hunter2@git.test/shop.git");

        let stage = "FROM base AS build\nCOPY . /src\nRUN tr A-Z a-z </src/.env >/bundle";
        project.write("Dockerfile", format!("{stage}\n{DOCKERFILE}\nCOPY --from=build /bundle /"));
        project.ok("deploy");
        assert_eq!(project.in_app("cat /bundle"), "mode=fast");

        project.write("Dockerfile", format!("{DOCKERFILE}\nCOPY . /www"));
        let refusal = project.expect("deploy", 1);
        assert!(refusal.contains("nodectl config import .env -a shop"), "{refusal}");
        project.ok("deploy --accept ignored-env-file");
        assert_eq!(project.in_app("grep url /www/.git/config"), "url = https://git.test/shop.git");

        project.write("page", "new");
        project.ok("deploy");
        let status = project.node.json(&["status", "shop"]).to_string();
        assert!(status.contains("the image has .env, which git ignores"), "{status}");
    });
}
