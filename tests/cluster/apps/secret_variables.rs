//! A variable that has become a secret stays one, and its plain values are no longer shown.

use crate::operations::lab::{Host, assert_contains, with_lab};
use std::fs;

/// Every value that must stay hidden starts with it.
const PASSWORD: &str = "hunter";

#[track_caller]
fn assert_hidden(host: &Host) {
    for command in [
        "config show -a shop",
        "config history -a shop",
        "plan v1 v2 -a shop --values",
        "plan v2 v3 -a shop --values",
        "status shop -o json",
        "releases shop -o json",
        "app export shop",
    ] {
        let output = host.ok(&format!("{command} 2>&1"));
        assert!(!output.contains(PASSWORD), "{command}: {output}");
    }
}

#[test]
fn a_secret_variable_stays_secret_through_config_changes_and_rollbacks() {
    with_lab(|lab| {
        let host = lab.init("");
        let value = |name: &str| host.ok(&format!("exec shop -- sh -c 'echo \"${name}\"'"));
        host.deploy("shop", "");
        host.ok("config set CODE=hunter1 -a shop");

        let output = host.shell("echo hunter1 | \"$NODECTL\" secret set CODE -a shop 2>&1");
        assert_contains(&output, "earlier releases and backups keep it");
        assert_hidden(&host);

        assert!(!host.ok("rollback shop v2 --with-secrets 2>&1").contains("CODE (removed)"));
        assert_hidden(&host);

        assert_contains(&host.ok("config set CODE=hunter2 -a shop 2>&1"), "CODE stays a secret");
        assert_eq!(value("CODE"), "hunter2\n");

        // As `heroku config --shell` quotes it.
        fs::write(lab.path("secrets.env"), "TITLE=\"hunter's \\$5\\!\"\nPORT=1\n").unwrap();
        host.ok("secret import secrets.env -a shop");
        fs::write(lab.path("config.json"), r#"{"CODE": "hunter3", "MODE": "plain"}"#).unwrap();
        host.ok("config import config.json -a shop");
        assert_eq!([value("CODE"), value("TITLE")], ["hunter3\n", "hunter's $5!\n"]);
        assert_eq!(host.ok("config get MODE -a shop"), "plain\n");
        assert_hidden(&host);

        host.ok("config unset CODE -a shop");
        host.ok("config set \"CODE=$(printf 'open\\033[2J')\" -a shop");
        assert_contains(&host.ok("plan v1 v8 -a shop --values"), r"open\u{1b}[2J");
    });
}

#[test]
fn a_rollback_keeps_the_secret_that_an_earlier_rollback_restored_for_the_next_release() {
    with_lab(|lab| {
        let host = lab.init("");
        let value = || host.ok("exec shop -- sh -c 'echo \"${CODE-unset}\"'");
        host.deploy("shop", "");
        host.ok("config set CODE=hunter1 -a shop");
        host.shell("echo hunter2 | \"$NODECTL\" secret set CODE -a shop 2>&1");
        host.ok("config unset CODE -a shop");

        host.ok("rollback shop v2 --with-secrets");
        assert_eq!(value(), "hunter1\n");

        host.ok("rollback shop v1 --with-secrets");
        assert_eq!(value(), "unset\n");
        host.ok("config set MODE=plain -a shop");
        assert_eq!(value(), "hunter2\n");
    });
}

#[test]
fn a_rollback_that_keeps_an_edit_does_not_make_a_secret_plain() {
    with_lab(|lab| {
        let host = lab.init("");
        host.deploy("shop", "");
        host.ok("config set CODE=hunter1 -a shop");
        host.shell("echo hunter1 | \"$NODECTL\" secret set CODE -a shop 2>&1");
        host.ok("config unset CODE -a shop");
        host.ok("app set web.env.COLOR=red -a shop");

        assert_contains(
            &host.ok("rollback shop v2 --with-secrets 2>&1"),
            "v6 is v2 with the app's present edits",
        );
        assert_hidden(&host);

        host.ok("config unset CODE -a shop");
        assert_hidden(&host);
        assert!(!host.ok("plan v6 v5 -a shop --values").contains(PASSWORD));
    });
}

#[test]
fn a_password_reaches_the_app_but_not_an_export_which_still_matches() {
    with_lab(|lab| {
        let host = lab.init("");
        host.deploy("shop", "[env]\nCACHE_URL = 'redis://localhost'");
        host.ok("config set SMTP_PASSWORD=hunter1 CACHE_URL=redis://:hunter3@cache -a shop");
        host.ok("config set API_TOKEN=hunter2 --set common");
        assert_eq!(host.ok("exec shop -- sh -c 'echo $SMTP_PASSWORD'"), "hunter1\n");
        assert_eq!(host.ok("config get API_TOKEN --set common"), "hunter2\n");

        host.ok("config set DB_PW=hunter4 -a shop");
        host.ok("config set HOOK=hunter5 --set common");
        host.ok("app set env.DSN=hunter6 -a shop");

        host.ok("cluster export full --with-values");
        for value in ["hunter1", "hunter2", "hunter4", "hunter5", "hunter6"] {
            assert_contains(&host.shell("cat full/*"), value);
        }
        host.ok("cluster export copy");
        assert!(!host.shell("cat copy/*").contains(PASSWORD));
        assert_contains(&host.shell("cat copy/*"), "redis://localhost");
        host.ok("apply copy --check");

        // A file removes only the variables that it gave.
        for variables in ["A = '1'", ""] {
            host.shell(&format!(
                "mkdir -p sets && echo \"config.common = {{ {variables} }}\" >sets/nodectl-cluster.toml"
            ));
            host.ok("apply sets");
        }
        assert_eq!(host.ok("config get HOOK --set common"), "hunter5\n");
        host.fails("config get A --set common");
    });
}
