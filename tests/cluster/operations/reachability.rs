//! The checks that a client makes of a cluster's web ports.

use super::lab::{assert_contains, wait_for_text, with_lab};
use std::fs;

#[test]
fn client_names_a_closed_port_another_server_and_a_cdn() {
    with_lab(|lab| {
        let mut server = lab.boot(1);
        let laptop = lab.boot(2);
        fs::write(lab.path("hosts"), "10.77.0.1 shop.example.test\n10.77.0.2 www.example.test\n").unwrap();
        for host in [&server, &laptop] {
            host.shell("mount -n --bind hosts /etc/hosts");
        }
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let params = rcgen::CertificateParams::new(["*.example.test".to_owned()]).unwrap();
        fs::write(lab.path("cert.pem"), params.self_signed(&key).unwrap().pem()).unwrap();
        fs::write(lab.path("key.pem"), key.serialize_pem()).unwrap();

        server.start("init");
        server.ok("image load image.tar");
        server.ok("ingress cert add --cert cert.pem --key key.pem");
        server.ok("ingress set --domain example.test --acme-directory https://127.0.0.1:14000/dir");
        let run = |arguments: &str| {
            laptop.shell(&format!("unset NODECTL_ADDR; SSL_CERT_FILE=cert.pem \"$NODECTL\" {arguments} 2>&1"))
        };
        run(&format!("login 10.77.0.1 --token {}", server.token("operator")));

        server.shell("iptables -A INPUT -p tcp --dport 443 -j REJECT");
        let deploy = "deploy --image shop:1 --port 8080";
        assert_contains(&run(deploy), "10.77.0.1:443 accepts no connection");
        assert!(!run(deploy).contains("not reachable"), "only the first deploy checks");
        server.shell("iptables -D INPUT -p tcp --dport 443 -j REJECT");

        fs::write(lab.path("cdn.py"), include_str!("cdn.py")).unwrap();
        laptop.shell("python3 cdn.py >cdn.log 2>&1 &");
        wait_for_text(":443", || laptop.shell("ss -ltn; cat cdn.log"));
        for (mode, expected) in [
            ("plain-server", "another server answers at 10.77.0.2:80"),
            ("origin-down", "Cloudflare answers with status 521"),
            ("flexible", "from Flexible to Full (strict)"),
            ("full", "www.example.test answers through Cloudflare"),
        ] {
            fs::write(lab.path("mode"), mode).unwrap();
            assert_contains(&run("domain add www.example.test -a shop"), expected);
        }
        assert!(!run("domain add shop.example.test -a shop").contains("not reachable"));
        server.stop();
    });
}
