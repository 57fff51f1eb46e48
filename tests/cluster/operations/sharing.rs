//! A busy tenant holds up neither another tenant nor the cluster, and cannot get around its limits.

use super::lab::{Host, Lab, assert_contains, wait_for_text, with_lab};
use std::fs;

fn with_tenants(lab: &Lab) -> Host<'_> {
    let host = lab.init("");
    host.shell("for name in a b; do \"$NODECTL\" tenant add $name; \"$NODECTL\" --tenant $name image load image.tar; done");
    host
}

fn deploy(lab: &Lab, host: &Host, (tenant, app): (&str, &str), backup: &str) {
    let manifest = format!(
        "app = '{app}'\nimage = 'shop:1'\n[process.web]\nport = 8080\nmemory = '32MB'\n\
         volumes = [{{ name = 'data', path = '/data', backup = {{ {backup} }} }}]"
    );
    fs::write(lab.path("app.toml"), manifest).unwrap();
    host.ok(&format!("--tenant {tenant} deploy -f app.toml"));
}

fn wait_for_file(lab: &Lab, file: &str, wanted: &str) {
    wait_for_text(wanted, || fs::read_to_string(lab.path(file)).unwrap_or_default());
}

#[test]
fn long_builds_and_stalled_uploads_hold_up_only_their_own_tenant() {
    with_lab(|lab| {
        let host = with_tenants(lab);
        host.shell(
            r#"mkdir slow quick; printf 'FROM shop:1\nRUN sleep 900' >slow/Dockerfile; echo FROM shop:1 >quick/Dockerfile
            for n in 1 2 3; do "$NODECTL" --tenant a image build slow -t slow:$n >>builds 2>&1 & done
            for n in 1 2 3 4 5; do
                (head -c 600000 image.tar; sleep 900) 2>&- | "$NODECTL" --tenant a image load - >>uploads 2>&1 &
            done >/dev/null 2>&1"#,
        );
        wait_for_file(lab, "builds", "other builds on this server: this tenant is at its limit of 2");
        wait_for_file(lab, "uploads", "other uploads on this server: this tenant is at its limit of 4");

        host.shell("timeout 60 \"$NODECTL\" --tenant b image load image.tar");
        host.shell("timeout 60 \"$NODECTL\" --tenant b image build quick -t quick:1");
    });
}

#[test]
fn slow_dumps_hold_up_neither_another_tenant_nor_the_cluster() {
    with_lab(|lab| {
        let host = with_tenants(lab);
        // The built-in store would start each dump with its app.
        host.ok("backups off");
        deploy(lab, &host, ("b", "shop"), "");
        for app in ["one", "two", "three"] {
            deploy(lab, &host, ("a", app), "dump = 'sleep 901'");
        }
        host.ok("backups set --store store");
        wait_for_text("2", || host.shell("cat /proc/[0-9]*/cmdline | grep -zcx 901 || true"));

        host.ok("--tenant a backups run two --detach");
        host.wait_for("--tenant a backups show", ": waiting for ");
        host.shell("timeout 60 \"$NODECTL\" --tenant b backups run shop");
        host.shell("timeout 60 \"$NODECTL\" backups run --cluster");
    });
}

#[test]
fn builds_and_drills_stay_within_the_quota_and_previews_within_their_apps_limits() {
    with_lab(|lab| {
        let host = with_tenants(lab);
        host.ok("tenant quota a --memory 100MB --instances 1");
        host.shell(r"mkdir hog; printf 'FROM shop:1\nRUN dd if=/dev/zero of=/dev/null bs=200M count=1' >hog/Dockerfile");
        assert_contains(&host.fails("--tenant a image build hog -t hog:1"), "out of memory (limit 100 MB)");
        assert_contains(
            &host.fails("--tenant a image build hog -t hog:1 --memory 1GB"),
            "the memory quota is 100 MB",
        );

        deploy(lab, &host, ("a", "shop"), "");
        host.ok("backups set --store store");
        host.ok("--tenant a backups run shop");
        assert_contains(&host.fails("--tenant a backups drill shop"), "the instance quota is 1");
        host.ok("tenant quota a --instances 2");
        host.shell("\"$NODECTL\" --tenant a backups drill shop >drill 2>&1 &");
        host.wait_for("--tenant a job task ls", "restore drill");
        wait_for_file(lab, "drill", "passed");
        assert_contains(&host.ok("--tenant a job task ls"), "succeeded");

        let manifest = |memory: &str| {
            format!(
                "app = 'blog'\nbuild.memory = '{memory}'\nprocess.web = {{ port = 8080, memory = '32MB' }}"
            )
        };
        host.shell("mkdir blog; echo FROM shop:1 >blog/Dockerfile");
        fs::write(lab.path("blog/nodectl.toml"), manifest("80MB")).unwrap();
        host.ok("deploy blog");
        fs::write(lab.path("hog/nodectl.toml"), manifest("1GB")).unwrap();
        let output = host.fails("preview add big hog");
        assert_contains(&output, "a preview cannot raise its app's build limits");
        assert_contains(&output, "out of memory (limit 80 MB)");
    });
}
