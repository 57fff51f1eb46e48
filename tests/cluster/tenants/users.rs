//! A tenant's life, from its creation to its removal, as an administrator and its users see it.

use crate::operations::lab::{Host, Lab, assert_contains, wait_for_text, with_lab};
use serde_json::{Value, json};

/// A user with a configuration directory of their own.
pub(super) struct User<'a> {
    host: &'a Host<'a>,
    name: &'static str,
}

impl<'a> User<'a> {
    /// Runs the line that an invitation printed.
    pub(super) fn accept(host: &'a Host<'a>, name: &'static str, line: &str) -> Self {
        let user = Self { host, name };
        user.ok(&format!("{} --name {name}", line.trim().strip_prefix("nodectl ").expect("a command")));
        user
    }

    fn command(&self, arguments: &str) -> String {
        format!("env -u NODECTL_ADDR XDG_CONFIG_HOME=\"$HOME/{}\" \"$NODECTL\" {arguments}", self.name)
    }

    pub(super) fn ok(&self, arguments: &str) -> String {
        self.host.shell(&self.command(arguments))
    }

    pub(super) fn fails(&self, arguments: &str) -> String {
        self.host.shell(&format!("! {} 2>&1", self.command(arguments)))
    }

    fn json(&self, arguments: &str) -> Value {
        serde_json::from_str(&self.ok(&format!("{arguments} -o json"))).expect("JSON")
    }
}

fn text<'a>(value: &'a Value, field: &str) -> &'a str {
    value[field].as_str().expect("a string")
}

#[test]
fn an_owner_manages_users_and_tokens_within_a_tenant_and_its_quota() {
    with_lab(|lab| {
        let admin = lab.init("");
        crate::harness::wait_for("feature level 2", crate::stage::SOON, || {
            let output = admin.shell("\"$NODECTL\" tenant add billing --instances 1 2>&1 || true");
            if output.contains("needs feature level") { Err(output) } else { Ok(()) }
        });
        admin.ok("tenant add search");
        let ann = User::accept(&admin, "ann", &admin.ok("tenant invite billing --role owner"));
        let bob = User::accept(&admin, "bob", &ann.ok("tenant invite billing --role viewer"));
        assert_eq!(ann.json("user whoami")["tenant"], "billing");
        assert!(!ann.ok("tenant ls").contains("search"));
        assert_contains(&bob.fails("tenant invite billing --role owner"), "role owner");
        assert_contains(&ann.fails("tenant quota billing --instances 9"), "administrator");

        // Membership in a second tenant is invisible to the owner of the first.
        bob.ok(&format!("tenant join {}", text(&admin.json("tenant invite search --role viewer"), "token")));
        assert_contains(&admin.ok("user ls"), "viewer of billing, viewer of search");
        assert!(!ann.ok("user ls -o json").contains("search"));
        assert_contains(&ann.ok("user set bob deployer"), "is now deployer of billing");

        // Tokens stay within the tenant.
        let grant = json!({"tenant": "billing", "role": "deployer", "app": null});
        assert_eq!(ann.json("user token add --kind operator")["grant"], grant);
        assert_eq!(admin.json("--tenant billing user token add --kind push")["grant"], grant);
        assert_contains(&ann.fails("user token add --kind worker"), "only an administrator");
        let ci = ann.json("user token add --kind push --app shop");
        assert_eq!(ann.json(&format!("user token rotate {}", text(&ci, "id")))["grant"]["app"], "shop");
        let worker = admin.json("user token add --kind worker");
        assert!(!ann.ok("user token ls").contains(text(&worker, "id")));
        assert_contains(&ann.fails(&format!("user token rm {}", text(&worker, "id"))), "there is no token");

        bob.ok("image load image.tar");
        let manifest =
            "app = 'shop'\nimage = 'shop:1'\n[process.web]\nport = 8080\nmemory = '32MB'\ncount = 2\n";
        std::fs::write(lab.path("app.toml"), manifest).expect("written");
        for command in ["plan", "deploy"] {
            let refusal = bob.fails(&format!("{command} -f app.toml"));
            assert_contains(&refusal, "the instance quota is 1, with 0 in use and 2 more requested");
        }
        admin.ok("tenant quota billing --instances 2");
        assert_contains(&bob.ok("plan -f app.toml 2>&1"), "2 of its instance quota of 2");

        ann.ok("user rm bob");
        assert_contains(&bob.fails("--tenant billing image ls"), "no role in tenant billing");
        bob.ok("--tenant search app ls");

        admin.ok("tenant rm billing");
        admin.ok("tenant add billing");
        assert!(!admin.ok("--tenant billing image ls").contains("shop"));
        assert_eq!(admin.json("--tenant billing user token ls")["tokens"], json!([]));
        assert!(!admin.ok("user ls").contains("ann"));
        assert_contains(&ann.fails("app ls"), "your login was removed");
    });
}

#[test]
fn a_user_reads_production_and_deploys_staging() {
    with_lab(|lab| {
        let admin = two_tenants(lab);
        let invitation = admin.ok("tenant invite billing --role viewer --grant deployer:staging");
        let bob = User::accept(&admin, "bob", &invitation);
        assert_contains(&bob.ok("user whoami"), "viewer of billing, deployer of billing/staging");

        for app in ["shop", "staging"] {
            admin.ok(&format!("--tenant billing config set MODE={app}-mode -a {app} --no-deploy"));
        }
        assert_contains(&bob.ok("config show -a staging"), "staging-mode");
        assert!(!bob.ok("config show -a shop").contains("shop-mode"));
        assert_contains(&bob.fails("config set A=1 -a shop --no-deploy"), "needs the role deployer");

        admin.ok("--tenant billing user set bob deployer --app shop");
        assert_contains(&bob.ok("config show -a shop"), "shop-mode");
        admin.ok("--tenant billing user rm bob --tenant-role");
        assert_contains(
            &bob.ok("user whoami"),
            "role    deployer of billing/staging, deployer of billing/shop",
        );

        let token = admin.json("--tenant billing user token add --kind push --app shop --app staging");
        let rotated = admin.json(&format!("user token rotate {}", text(&token, "id")));
        assert_eq!(rotated["grants"][1], json!({"tenant": "billing", "role": "deployer", "app": "staging"}));
    });
}

/// A cluster with the tenants `billing` and `search`.
fn two_tenants(lab: &Lab) -> Host<'_> {
    let admin = lab.init("");
    wait_for_text("billing", || {
        admin.shell("\"$NODECTL\" tenant add billing >&2 || true; \"$NODECTL\" tenant ls")
    });
    admin.ok("tenant add search");
    admin
}

#[test]
fn a_command_ends_only_with_the_membership_in_its_own_tenant() {
    with_lab(|lab| {
        let admin = two_tenants(lab);
        let bob = User::accept(&admin, "bob", &admin.ok("tenant invite billing --role viewer"));
        bob.ok(&format!(
            "tenant join {}",
            text(&admin.json("tenant invite search --role deployer"), "token")
        ));
        bob.ok("--tenant search image load image.tar");
        bob.ok("--tenant search deploy --image shop:1 --port 8080");

        let exec =
            "--tenant search exec shop -- sh -c 'n=0; while sleep 0.2; do echo tick $((n += 1)); done'";
        admin.shell(&format!("{} > ticks 2>&1 &", bob.command(exec)));
        let ticks = || std::fs::read_to_string(lab.path("ticks")).unwrap_or_default();
        wait_for_text("tick 1\n", ticks);

        admin.ok("--tenant billing user rm bob");
        wait_for_text(&format!("tick {}\n", ticks().lines().count() + 8), ticks);

        admin.ok("--tenant search user rm bob");
        wait_for_text("revoked", ticks);
    });
}

#[test]
fn a_login_for_one_app_builds_with_its_secrets_but_removes_no_project() {
    with_lab(|lab| {
        let admin = two_tenants(lab);
        let ann = User::accept(&admin, "ann", &admin.ok("tenant invite billing --role owner"));
        let ci = User::accept(&admin, "ci", &ann.ok("tenant invite billing --role deployer --app shop"));
        ann.ok("image load image.tar");
        ann.ok("secret set packages < resolv.conf");
        ann.ok("secret set other < resolv.conf");

        let write = |app: &str, source: &str| {
            let project = format!("project = {{ name = 'site', names = ['{app}'] }}");
            let manifest = format!("app = '{app}'\n{source}\n{project}\nprocess.web.port = 8080");
            std::fs::create_dir_all(lab.path(app)).unwrap();
            std::fs::write(lab.path(app).join("nodectl.toml"), manifest).unwrap();
        };
        let build =
            |secret: &str| format!("build = {{ dockerfile = 'Dockerfile', secrets.key = '{secret}' }}");
        write("blog", "image = 'shop:1'");
        write("shop", &build("packages"));
        let dockerfile = "FROM shop:1\nRUN --mount=type=secret,id=key test -s /run/secrets/key\n";
        std::fs::write(lab.path("shop/Dockerfile"), dockerfile).unwrap();
        ann.ok("deploy blog");
        ann.ok("deploy shop");

        ci.ok("deploy shop");
        write("shop", &build("other"));
        assert_contains(&ci.fails("deploy shop"), "does not use the secret other");

        assert_contains(&ci.fails("project rm site --yes"), "nothing was removed");
        ann.ok("exec shop -- echo");

        ann.ok("backups show");
        ann.ok("secret rm other");
        assert!(!ann.ok("audit --refused").contains("Backups/"));
    });
}
