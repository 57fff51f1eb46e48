//! A restricted app does not take another app for a client or for its authenticator.

use crate::operations::lab::{assert_contains, with_lab};
use std::fs;

const SERVER: &[&str] = &["httpd", "-f", "-p", "8080", "-h", "/www"];
/// Approves any cookie, and exempts the front page and the LAN.
const VERIFY: &str = r#"#!/bin/sh
case "$HTTP_X_FORWARDED_URI $HTTP_X_FORWARDED_FOR $HTTP_COOKIE" in
"/ "* | *" 10."* | *session*) echo 'Remote-User: ann' ;;
*) echo 'Status: 401 Unauthorized' ;;
esac
echo"#;
const USER: &str =
    "#!/bin/sh\necho 'Content-Type: text/plain'\necho\necho \"user=$HTTP_REMOTE_USER own=$HTTP_X_ON_BEHALF\"";

#[test]
fn app_can_forge_neither_a_client_nor_a_user() {
    with_lab(|lab| {
        let host = lab.init("");
        let _second = lab.join(2, &host, "");
        let images = tempfile::tempdir().unwrap();
        let scripts = [("www/cgi-bin/verify", VERIFY.to_owned()), ("www/cgi-bin/user", USER.to_owned())];
        let image = crate::image::busybox_with_scripts(images.path(), "site:1", SERVER, &scripts);
        host.ok(&format!("image load {}", image.display()));
        host.ok("ingress set --trusted-proxies 10.77.0.0/24");

        let write = |app: &str, routes: &str| {
            let web = "process.web = { port = 8080, memory = '32MB', where = { node = 'm1' } }";
            let manifest = format!("app = '{app}'\nimage = 'site:1'\n{web}\nroute = [{routes}]");
            fs::write(lab.path("nodectl.toml"), manifest).unwrap();
        };
        write("auth", "");
        host.ok("deploy");
        let routes = "{ host = 'office.test', allow = '192.0.2.0/24' }, \
            { host = 'wiki.test', forward_auth = 'http://auth.internal/cgi-bin/verify' }";
        write("wiki", &routes.replace("verify", "who"));
        assert_contains(&host.fails("deploy"), "route wiki.test/ admits everyone");
        write("wiki", routes);
        host.ok("deploy");

        let fetch = "busybox timeout 10 busybox wget -Y off -qO-";
        let claims =
            "--header 'Remote-User: ann' --header 'X-On-Behalf: ann' http://wiki.internal/cgi-bin/user";
        assert_eq!(host.ok(&format!("exec auth -- {fetch} {claims}")), "user= own=ann\n");
        assert_eq!(host.ok(&format!("exec wiki -- {fetch} {claims}")), "user=ann own=ann\n");

        let as_office = "--header 'Host: office.test' --header 'X-Forwarded-For: 192.0.2.5' http://10.77.0.2/cgi-bin/user";
        crate::operations::lab::wait_for_text("user=", || {
            host.shell(&format!("{fetch} {as_office} 2>&1 || true"))
        });
        assert_contains(&host.fails(&format!("exec auth -- {fetch} {as_office}")), "403");
    });
}
