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
        let dialog = plan.expect(200, "Plan for shop").json();
        let request = dialog["html"].as_str().unwrap().split_once("name=\"request\" value=\"").unwrap().1;
        let form = format!("request={}", request.split_once('"').unwrap().0);

        let preview = curl.post("/ui/do/try/deploy", &form).expect(200, "Creates the app shop").json();
        let boxes = preview["consents"].as_str().unwrap();
        assert!(boxes.contains("accept.former-name:shop") && boxes.matches("<input").count() == 1, "{boxes}");

        curl.post("/ui/do/deploy", &form).expect(409, "store");
        curl.post("/ui/do/deploy", &format!("{form}&accept.left-volume=on")).expect(409, "store");
        curl.post("/ui/do/deploy", &format!("{form}&accept.former-name:shop=on"))
            .expect(200, "Deploying shop v1");
    });
}
