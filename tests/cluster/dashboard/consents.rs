//! The boxes with which a plan's dialog consents to its findings.

use super::repository::dashboard;
use crate::containers::load;
use crate::harness::{Node, on_own_network};
use serde_json::json;

#[test]
fn plan_of_a_former_name_has_a_box_without_which_the_deploy_is_refused() {
    on_own_network(|| {
        let node = Node::start();
        let command = ["httpd", "-f", "-p", "8080"];
        load(&node, "base:1", json!({"Cmd": command, "StopSignal": "SIGKILL"}));
        node.ok(&["deploy", "--image", "base:1", "-a", "shop", "--port", "8080"]);
        node.ok(&["app", "rename", "shop", "store"]);

        let curl = dashboard(&node);
        let manifest = "app = 'shop'%0Aimage = 'base:1'%0Apublic = false%0Aprocess.web.port = 8080";
        let plan = curl.post("/ui/do/plan?from=manifest", &format!("manifest={manifest}"));
        let dialog = plan.expect(200, "accept.0").json();
        let hidden = |name: &str| {
            let html = dialog["html"].as_str().unwrap();
            let rest = html.split_once(&format!("name=\"{name}\" value=\"")).unwrap().1;
            format!("{name}={}", rest.split_once('"').unwrap().0)
        };
        let form = format!("{}&{}", hidden("request"), hidden("consents"));

        curl.post("/ui/do/deploy", &form).expect(409, "store");
        curl.post("/ui/do/deploy", &format!("{form}&leave_volumes=on")).expect(409, "store");
        curl.post("/ui/do/deploy", &format!("{form}&accept.0=on")).expect(200, "Deploying shop v1");
    });
}
