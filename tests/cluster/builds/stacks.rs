//! Stacks, and the rebuild of their apps, on a real node.

use super::{Project, build_stack, wait_for_page};
use crate::harness::*;

/// Gives each version a different file, and shows whether the script ran again.
const SCRIPT: &str = "\u{feff}mkdir -p /www\r\ncat /proc/sys/kernel/random/uuid > /www/build\r\n";

impl Project {
    fn states(&self) -> String {
        let apps = self.node.json(&["image", "stack", "apps"])["apps"].as_array().unwrap().clone();
        let word = |value: &serde_json::Value| value.as_str().unwrap().to_owned();
        Vec::from_iter(apps.iter().map(|it| format!("{}={}", word(&it["app"]), word(&it["state"])))).join(" ")
    }

    fn write_app(&self, page: &str, steps: &str) {
        self.write("page", page);
        let serve = "CMD trap exit TERM; httpd -f -p $PORT -h /www & wait";
        self.write("Dockerfile", format!("FROM tools\n{steps}\nCOPY page /www/\n{serve}"));
    }
}

#[test]
fn apps_on_an_outdated_stack_are_rebuilt_and_nothing_else_changes() {
    on_own_network(|| {
        let project = Project::new();
        project.write("../provision.sh", SCRIPT);
        project.ok("image stack add tools --base base --script ../provision.sh");

        project.write_app("first", "RUN test ! -e /breaks");
        project.ok("deploy --name broken");
        project.write_app("first", "");
        project.ok("deploy --name idle");
        project.ok("app stop idle");
        project.ok("deploy --name private --secret id=token,env=TOKEN");
        project.ok("deploy --name shop");
        project.write_app("second", "");
        project.ok("deploy --name shop");
        project.ok("rollback -a shop");
        project.ok("config set COLOR=red -a shop");
        project.ok("scale web=2 -a shop");
        let first_build = project.in_app("cat /www/build");

        project.write("../provision.sh", "echo out of luck\nfalse\ntrue");
        assert!(
            project.expect("image stack build tools --script ../provision.sh", 1).contains("stays at v1")
        );
        assert!(project.ok("image stack logs tools").contains("out of luck"));
        assert_eq!(project.states(), "broken=current idle=current private=current shop=current");

        project.write("../provision.sh", format!("{SCRIPT}touch /breaks"));
        project.ok("image stack build tools --script ../provision.sh");
        assert!(project.ok("why shop").contains("built on stack tools v1, which v2 replaces"));
        project.ok("image gc");

        let output = project.expect("image stack rebuild", 1);
        for expected in ["its build failed", "build secret token", "idle stays stopped", "2 of 4 apps"] {
            assert!(output.contains(expected), "{expected}: {output}");
        }
        assert_eq!(project.states(), "broken=outdated idle=current private=outdated shop=current");
        wait_for_page("/page", "first");
        assert_ne!(project.in_app("cat /www/build"), first_build);
        assert_eq!(project.in_app("echo $COLOR"), "red");
        assert!(project.ok("status shop").contains("web.2"));
        assert!(!project.ok("status idle").contains("web.1"));

        let release = project.node.json(&["releases", "shop"])["releases"][0].clone();
        assert_eq!(release["stacks"], "tools v2");
        assert_eq!(release["changes"], serde_json::json!(["image"]));
        assert!(project.expect("image stack rm tools", 1).contains("used by app broken, app idle"));
        project.ok("image stack rm tools --force");
        assert!(project.expect("image stack rebuild -a shop", 1).contains("was removed"));
    });
}

#[test]
fn a_buildpack_app_is_rebuilt_after_the_same_script_has_run_again() {
    on_own_network(|| {
        let project = Project::new();
        build_stack(&project);
        project.write("../provision.sh", SCRIPT);
        assert!(project.expect("image stack add stack --base base", 1).contains("already means the image"));
        project.ok("image stack add packs --cluster --base stack --script ../provision.sh");

        project.write("page", "packed");
        project.write("nodectl.toml", "app = 'shop'\n[build]\nstack = 'packs'");
        project.ok("deploy");
        let first_build = project.in_app("cat /www/build");
        assert_ne!(project.in_app("id -u"), "0", "the stack keeps the user of its base");

        project.write("page", "never deployed");
        project.ok("image stack build packs");
        project.ok("image stack rebuild packs");
        wait_for_page("/page", "packed");
        assert_ne!(project.in_app("cat /www/build"), first_build);
        assert!(project.ok("image stack rebuild").contains("no app runs on an outdated stack"));
    });
}
