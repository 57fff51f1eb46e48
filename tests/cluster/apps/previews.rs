//! Previews that are created by hand. `forge` has those of pull requests.

use crate::operations::lab::{assert_contains, with_lab};

#[test]
fn a_preview_gets_no_database_or_secret_without_a_grant() {
    with_lab(|lab| {
        let host = lab.init("");
        host.deploy("shop", "");
        host.ok("secret set live < resolv.conf");

        // The database need not start.
        let config = serde_json::json!({ "Env": ["VALKEY_VERSION=9.0.0"], "Cmd": ["/bin/echo"] });
        crate::image::busybox_with_config(&lab.path(""), "valkey:9", &config);
        host.ok("image load image.tar");
        host.ok("db add valkey cache --image valkey:9 --detach");
        host.ok("db attach cache -a shop-demo --as CACHE_URL");

        host.ok("preview add demo -a shop --image shop:1");

        assert!(!host.ok("run -a shop-demo env").contains("CACHE_URL"));
        let refusal = host.fails("app set -a shop-demo env.KEY.secret=live");
        assert_contains(&refusal, "a preview does not get the secret live");
    });
}
