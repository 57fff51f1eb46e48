//! A tenant's life, from its creation to its removal, as an administrator and its users see it.

use crate::operations::lab::{Host, assert_contains, with_lab};
use serde_json::{Value, json};

/// A user with a configuration directory of their own.
struct User<'a> {
    host: &'a Host<'a>,
    name: &'static str,
}

impl<'a> User<'a> {
    /// Runs the line that an invitation printed.
    fn accept(host: &'a Host<'a>, name: &'static str, line: &str) -> Self {
        let user = Self { host, name };
        user.ok(&format!("{} --name {name}", line.trim().strip_prefix("nodectl ").expect("a command")));
        user
    }

    fn command(&self, arguments: &str) -> String {
        format!("env -u NODECTL_ADDR XDG_CONFIG_HOME=\"$HOME/{}\" \"$NODECTL\" {arguments}", self.name)
    }

    fn ok(&self, arguments: &str) -> String {
        self.host.shell(&self.command(arguments))
    }

    fn fails(&self, arguments: &str) -> String {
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
            let output = admin.shell("\"$NODECTL\" tenant create billing --instances 1 2>&1 || true");
            if output.contains("needs feature level") { Err(output) } else { Ok(()) }
        });
        admin.ok("tenant create search");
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
        assert_contains(&ann.ok("user set-role bob deployer"), "is now deployer of billing");

        // Tokens stay within the tenant.
        let grant = json!({"tenant": "billing", "role": "deployer", "app": null});
        assert_eq!(ann.json("token create --kind operator")["grant"], grant);
        assert_eq!(admin.json("--tenant billing token create --kind push")["grant"], grant);
        assert_contains(&ann.fails("token create --kind worker"), "only an administrator");
        let ci = ann.json("token create --kind push --app shop");
        assert_eq!(ann.json(&format!("token rotate {}", text(&ci, "id")))["grant"]["app"], "shop");
        let worker = admin.json("token create --kind worker");
        assert!(!ann.ok("token ls").contains(text(&worker, "id")));
        assert_contains(&ann.fails(&format!("token revoke {}", text(&worker, "id"))), "there is no token");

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
        admin.ok("tenant create billing");
        assert!(!admin.ok("--tenant billing image ls").contains("shop"));
        assert_eq!(admin.json("--tenant billing token ls")["tokens"], json!([]));
        assert!(!admin.ok("user ls").contains("ann"));
        ann.fails("app ls");
    });
}
