//! Static sites: the files of earlier releases, and protected sites.

use super::*;

#[test]
fn site_keeps_hashed_files_of_earlier_releases() {
    on_own_network(|| {
        let project = Project::without_base_image();
        let script = "draw();".repeat(1000);
        for name in ["first", "second", "third"] {
            project.write("index.html", name);
            project.shell("rm -rf assets");
            project.write(&format!("assets/{name}-B3xk9_Qa.js"), &script);
            project.write(&format!("assets/{name}.js"), "");
            project.ok("deploy");
        }
        wait_for_page("/", "third");

        let path = "/assets/first-B3xk9_Qa.js";
        assert_eq!(get("shop.localhost", path).unwrap().body_text(), script);
        assert_eq!(get("shop.localhost", "/assets/first.js").unwrap().status, 404);

        let compressed = get("shop.localhost\r\nAccept-Encoding: gzip", path).unwrap();
        for expected in ["immutable", "content-encoding: gzip", "vary: accept-encoding"] {
            assert!(compressed.head.to_lowercase().contains(expected), "{}", compressed.head);
        }
        project.write("../script.gz", compressed.body);
        assert_eq!(project.shell("gzip -dc ../script.gz"), script);

        project.ok("rollback -a shop");
        wait_for_page("/", "second");
        for path in [path, "/assets/third-B3xk9_Qa.js"] {
            assert_eq!(get("shop.localhost", path).unwrap().body_text(), script, "{path}");
        }
        assert_eq!(get("shop.localhost", "/assets/third.js").unwrap().status, 404);

        project.ok("config set STATIC_SITE_KEEP_ASSETS=false -a shop");
        wait_for("404", 30, || match get("shop.localhost", path).unwrap().status {
            404 => Ok(()),
            status => Err(status.to_string()),
        });
    });
}

#[test]
fn site_is_served_from_the_cache_until_it_changes_or_stops() {
    on_own_network(|| {
        let project = Project::without_base_image();
        let cache_status = |path: &str| {
            let head = get("shop.localhost", path).unwrap().head.to_lowercase();
            head.lines().find_map(|line| line.strip_prefix("cache-status: ")).unwrap_or_default().to_owned()
        };

        project.write(
            "nodectl.toml",
            "app = 'shop'\nbuild = {static = 'dist', spa = true}\ndeploy.watch = '0s'",
        );
        for content in ["first", "second"] {
            project.write("dist/index.html", content);
            project.ok("deploy");
            wait_for_page("/", content);
            wait_for("a hit", 30, || match cache_status("/") {
                status if status == "nodectl; hit" => Ok(()),
                status => Err(status),
            });
            assert_eq!(get("shop.localhost", "/").unwrap().body_text(), content);
        }
        assert_eq!(["/cart", "/cart"].map(cache_status), ["nodectl; fwd=miss"; 2]);

        project.ok("app stop shop");
        wait_for("503", 30, || match get("shop.localhost", "/").unwrap().status {
            503 => Ok(()),
            status => Err(status.to_string()),
        });
    });
}

#[test]
fn site_with_a_password_file_is_deployed_only_behind_a_restriction() {
    on_own_network(|| {
        let project = Project::without_base_image();
        project.write("Staticfile", "root: public");
        project.write("Staticfile.auth", "ann:$apr1$salt$hash");
        project.write("public/index.html", "private");
        assert!(project.expect("deploy", 1).contains("set basic_auth"));

        let route = "[[route]]\nhost = 'shop.localhost'\nallow = ['127.0.0.0/8']";
        project.write("nodectl.toml", format!("app = 'shop'\nbuild.static = 'public'\n{route}"));
        project.ok("deploy");
        wait_for_page("/", "private");
        assert_eq!(get("shop.localhost", "/Staticfile.auth").unwrap().status, 404);
    });
}

#[test]
fn site_publishes_a_private_file_only_as_a_download() {
    on_own_network(|| {
        let project = Project::without_base_image();
        let statuses = || ["/id_rsa", "/shop.sql"].map(|path| get("shop.localhost", path).unwrap().status);
        project.write("index.html", "first");
        project.write("id_rsa", "key");
        project.write("shop.sql", "rows");
        assert!(project.ok("deploy").contains("left out id_rsa (private key), shop.sql (dump)"));
        wait_for_page("/", "first");
        assert_eq!(statuses(), [404, 404]);

        project.write("nodectl.toml", "app = 'shop'\nbuild.downloads = ['*.sql']");
        project.ok("deploy");
        wait_for_page("/shop.sql", "rows");
        assert_eq!(statuses(), [404, 200]);
        assert!(!project.ok("status shop").contains("shop.sql"));

        project.write("nodectl.toml", "app = 'shop'");
        project.write("index.html", "second");
        assert!(project.expect("deploy", 1).contains(r#"add downloads = ["shop.sql"] to [build]"#));
        project.ok("config set A=1 -a shop");

        project.write(".gitignore", "*.sql");
        project.ok("deploy");
        wait_for_page("/", "second");
        assert_eq!(statuses(), [404, 404]);
    });
}
