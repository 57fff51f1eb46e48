//! A deploy names the files that it does not use, with advice that works.

use super::*;

const BLUEPRINT: &str = r#"
services:
- { type: web, name: shop, preDeployCommand: "echo 'migrated' $HOME", disk: { name: data, mountPath: /data } }
- { type: worker, name: mail, dockerCommand: sleep 900 }
- { type: cron, name: report, schedule: "0 3 * * *", dockerCommand: "true" }
"#;

#[test]
fn following_the_advice_on_unused_files_ends_it() {
    on_own_network(|| {
        let project = Project::new();
        project.write("Dockerfile", "FROM base\nARG API\nSTOPSIGNAL SIGKILL\nCMD httpd -f -p $PORT -h /www");
        project.write("render.yaml", BLUEPRINT);
        project.ok("config set API=/v2 -a shop");

        let output = project.ok("deploy");
        let (_, last_lines) = output.split_once("next: ").unwrap();
        assert!(last_lines.contains("-v data:/data") && last_lines.contains("--build-arg API="), "{output}");
        assert!(project.ok("releases shop").contains("render.yaml is not used"));

        for (_, arguments) in last_lines.lines().filter_map(|line| line.split_once(": nodectl ")) {
            let words = project.shell(&format!("printf '%s\\n' {arguments}"));
            project.node.ok(&words.lines().collect::<Vec<_>>());
        }
        let output = project.ok("deploy -v data:/data --build-arg API=/v2");
        assert!(!output.contains("it declares") && !output.contains("do not reach"), "{output}");

        project.write("nodectl.toml", project.node.ok(&["app", "export", "shop"]));
        let output = project.ok("plan --no-build");
        assert!(!output.contains("render.yaml"), "{output}");
    });
}
