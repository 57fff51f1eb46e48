//! Staging beside production, as its containers and its builds experience it.

use crate::operations::lab::{assert_contains, with_lab};
use std::fs;

const SHOP: &str = "
    app = 'shop'
    image = 'shop:1'
    process.web = { port = 8080, memory = '32MB', everywhere = true }

    [environment.staging]
    app = 'shop-staging'
";

#[test]
fn staging_reaches_production_only_where_its_table_says_so() {
    with_lab(|lab| {
        let host = lab.init("");
        let _second = lab.join(2, &host, "");
        fs::write(lab.path("nodectl.toml"), SHOP).unwrap();
        fs::write(lab.path("search.toml"), SHOP.replace("shop'", "search'").replace("shop-", "search-"))
            .unwrap();
        for environment in ["", "--environment staging"] {
            host.ok(&format!("deploy -f search.toml {environment}"));
            host.ok(&format!("deploy {environment}"));
        }

        let fetch =
            |url: &str| format!("exec --environment staging -- busybox timeout 10 wget -qO /dev/null {url}");
        host.ok(&fetch("http://search-staging.internal/"));
        host.ok(&fetch("--header 'Host: search.localhost' http://10.77.0.1/"));
        host.ok("exec shop -- wget -qO /dev/null http://shop-staging.internal/");
        assert_contains(&host.fails(&fetch("http://search.internal/")), "403");
        host.wait_for("why --environment staging", "its call to search was blocked");

        // By an instance's name and by its container's address, on both nodes.
        for slot in [1, 2] {
            let address = host.ok(&format!("exec search/web.{slot} -- hostname -i"));
            for place in [address.trim(), &format!("{slot}.web.search.internal")] {
                host.ok(&format!("exec shop -- wget -qO /dev/null http://{place}:8080/"));
                host.fails(&fetch(&format!("http://{place}:8080/")));
            }
        }
        host.fails("run --environment staging -- wget -qO /dev/null http://shop.internal/");

        let built = SHOP.replace("image = 'shop:1'", "");
        fs::create_dir(lab.path("source")).unwrap();
        fs::write(lab.path("source/nodectl.toml"), &built).unwrap();
        fs::write(lab.path("source/Dockerfile"), "FROM shop:1\nRUN wget -qO- http://search.internal/\n")
            .unwrap();
        assert_contains(&host.fails("deploy source --environment staging"), "403");

        fs::write(lab.path("source/nodectl.toml"), built + "depends_on = ['search']").unwrap();
        host.ok("deploy source --environment staging");
        host.ok(&fetch("http://search.internal/"));
        host.fails(&fetch("http://shop.internal/"));
    });
}
