//! Maintenance mode, blocked clients and changes of routes are in effect when their command returns.

use crate::harness::{Node, get, on_own_network};
use crate::image;

const WEB: &str = "trap exit TERM; httpd -f -p 8080 -h /www & wait";

#[test]
fn controls_are_in_effect_at_once_and_restart_nothing() {
    on_own_network(|| {
        let node = Node::start();
        let dir = tempfile::tempdir().expect("a directory");
        let archive = image::busybox(dir.path(), "shop:1", &["sh", "-c", WEB]);
        let run = |command: &str| node.ok(&command.split(' ').collect::<Vec<_>>());
        let status = |host: &str| get(host, "/cgi-bin/who").expect("a response").status;
        node.ok(&["image", "load", archive.to_str().expect("UTF-8")]);
        run("deploy --image shop:1 --port 8080");
        node.ok(&["exec", "shop/web", "--", "sh", "-c", "echo first >/www/mark"]);

        run("app maintenance on -a shop --message Later");
        for _ in 0..30 {
            let response = get("shop.localhost", "/").expect("a response");
            assert!(response.status == 503 && response.body_text().contains("Later"));
        }
        assert!(run("status shop").contains("running, in maintenance"));
        let explanation = run("why shop");
        assert!(explanation.contains("requests: 127.0.0.1 ("), "{explanation}");
        assert!(!explanation.contains("block add"), "maintenance explains the 503s: {explanation}");
        run("app maintenance on -a shop --allow 127.0.0.0/8");
        assert_eq!(status("shop.localhost"), 200);

        run("ingress block add 127.0.0.1 --for 1h -a shop");
        assert_eq!([status("shop.localhost"), status("other.test")], [403, 404]);
        run("ingress block rm 127.0.0.1 -a shop");
        run("ingress block add 127.0.0.0/8");
        assert_eq!([status("shop.localhost"), status("other.test")], [403, 403]);
        run("ingress block rm 127.0.0.0/8");

        assert!(!run("domain add store.localhost -a shop").contains("is ready"));
        assert_eq!(status("store.localhost"), 200);
        assert_eq!(get("store.localhost", "/mark").expect("a response").body_text(), "first\n");
    });
}

#[test]
fn apply_keeps_maintenance_mode_and_blocks() {
    on_own_network(|| {
        let node = Node::start();
        let images = tempfile::tempdir().expect("a directory");
        let archive = image::busybox(images.path(), "shop:1", &["sh", "-c", WEB]);
        let run = |command: &str| node.ok(&command.split(' ').collect::<Vec<_>>());
        node.ok(&["image", "load", archive.to_str().expect("UTF-8")]);
        run("deploy --image shop:1 --port 8080");
        run("app maintenance on -a shop");
        run("ingress block add 192.0.2.1");
        run("ingress block add 192.0.2.2 -a shop");

        let dir = tempfile::tempdir().expect("a directory");
        let manifest = "app = 'shop'\nimage = 'shop:1'\nenv.NEXT = '1'\n[process.web]\nport = 8080\n";
        let cluster = "[ingress]\ntrusted_proxies = ['198.51.100.0/24']\n";
        std::fs::write(dir.path().join("shop.toml"), manifest).expect("a file");
        std::fs::write(dir.path().join("nodectl-cluster.toml"), cluster).expect("a file");
        assert!(node.ok(&["apply", dir.path().to_str().expect("UTF-8")]).contains("deployed"));

        assert_eq!(get("shop.localhost", "/").expect("a response").status, 503);
        assert!(run("ingress block ls").contains("192.0.2.1"));
        assert!(run("ingress block ls -a shop").contains("192.0.2.2"));
    });
}
