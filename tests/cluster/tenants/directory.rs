//! `nodectl apply` with a cluster file, and `cluster export`, on a real node.

use super::users::User;
use crate::harness::wait_for;
use crate::operations::lab::{Host, Lab, assert_contains, with_lab};
use crate::postgres_image;
use serde_json::Value;
use std::fs;

const FILE: &str = "nodectl-cluster.toml";
const CLUSTER: &str = r#"[ingress]
domain = "Apps.Example.Test"
domain_tls = "off"
[tenant.billing]
memory = "1000MB"
[receiver.chat]
kind = "webhook"
url_env = "CHAT_URL"
[config.common]
MODE = "one"
[app.shop]
secrets = ["KEY"]
config = { OWN = 1 }
scale = { web = 2 }
[project.tools]
files = ["compose.yaml"]
"#;
const COMPOSE: &str = "services: {cache: {image: 'shop:1', expose: [8080], stop_grace_period: 1s}}";
const SHOP: &str = "app = 'shop'\nimage = 'shop:1'\nprocess.web = { port = 8080, stop = { grace = '1s' } }\n";
const URL: &str = "CHAT_URL=http://127.0.0.1:7400/hunter2";

fn write(lab: &Lab, name: &str, text: &str) {
    fs::create_dir_all(lab.path("site")).unwrap();
    fs::write(lab.path("site").join(name), text).unwrap();
}

/// Waits until the new cluster has raised its feature level.
fn await_level(host: &Host<'_>) {
    wait_for("an export", crate::stage::SOON, || {
        let output = host.shell("\"$NODECTL\" cluster export empty 2>&1 || true");
        if output.contains("left out") { Ok(()) } else { Err(output) }
    });
}

/// The output, which ends with the exit status.
fn apply(host: &Host<'_>, variables: &str, arguments: &str) -> String {
    let output = host
        .shell(&format!("{variables} \"$NODECTL\" apply {arguments} 2>&1 && echo exit 0 || echo exit $?"));
    assert!(!output.contains("hunter2"), "{output}");
    output
}

/// The parts of the summary that are not unchanged, and the exit status.
fn results(host: &Host<'_>, variables: &str, arguments: &str) -> String {
    let output = apply(host, variables, &format!("{arguments} -o json"));
    let line = output.lines().rfind(|line| line.contains("\"type\":\"summary\""));
    let summary: Value = serde_json::from_str(line.unwrap_or_else(|| panic!("{output}"))).unwrap();

    let mut words = Vec::new();
    for (list, key) in [("changes", "name"), ("projects", "name"), ("apps", "app")] {
        let changed = summary[list].as_array().into_iter().flatten().filter(|it| it["result"] != "unchanged");
        words.extend(changed.map(|it| format!("{}={}", it[key], it["result"]).replace('"', "")));
    }
    words.extend(output.lines().last().map(str::to_owned));
    words.join(" ")
}

#[test]
fn a_directory_is_checked_as_a_whole_and_finished_after_a_failure() {
    with_lab(|lab| {
        let admin = lab.init("");
        await_level(&admin);
        let shop = format!("{SHOP}config = ['common']\ndepends_on = ['tools-cache']\n");
        write(lab, FILE, CLUSTER);
        write(lab, "compose.yaml", COMPOSE);
        write(lab, "shop.toml", &format!("{shop}env.TOKEN = {{ secret = 'token' }}"));

        let refusal = apply(&admin, "", "site");
        for place in
            ["cluster.toml:8: receiver.chat.url_env", "cluster.toml:12: app.shop.secrets", "shop.toml:6:"]
        {
            assert_contains(&refusal, place);
        }
        admin.shell("echo hunter2 | \"$NODECTL\" secret set KEY -a shop");
        write(lab, "shop.toml", &shop);
        write(lab, FILE, &format!("{CLUSTER}[tenant.default]\ninstances = 1"));
        assert_contains(&apply(&admin, URL, "site"), "quota");
        admin.shell("\"$NODECTL\" cluster export refused && diff -r empty refused");

        write(lab, FILE, CLUSTER);
        write(lab, "shop.toml", &format!("{shop}deploy.release_command = ['sh', '-c', 'exit 1']"));
        assert_eq!(
            results(&admin, URL, "site"),
            "tenant.billing=applied ingress=applied receiver.chat=applied config.common=applied \
             app.shop.config=applied app.shop.scale=skipped project.tools=applied shop=failed exit 1"
        );
        write(lab, "shop.toml", &shop);
        assert_eq!(results(&admin, URL, "site"), "app.shop.scale=applied shop=deployed exit 0");
        assert_contains(&admin.ok("exec shop/web.1 -- sh -c 'echo $MODE $OWN'"), "one 1");

        // A project's plan asks for its images, which is audited.
        let writes = || admin.ok("audit | grep -v Registry/Pull");
        let audit = writes();
        assert_eq!(results(&admin, URL, "site"), "exit 0");
        assert_eq!(results(&admin, "", "site --check"), "exit 0");
        assert_eq!(writes(), audit);
        assert_eq!(results(&admin, &format!("{URL}/new"), "site --check"), "receiver.chat=pending exit 3");
        write(lab, FILE, &CLUSTER.replace("one", "two"));
        assert_eq!(results(&admin, "", "site --check"), "config.common=pending shop=pending exit 3");

        admin.ok("app set web.pids=99 -a shop");
        admin.ok("cluster export copy");
        assert_eq!(results(&admin, "", "copy --check"), "exit 0");
        write(lab, FILE, "");
        assert_eq!(results(&admin, "", "site"), "exit 0");
        let left = apply(&admin, "", "site --check");
        for text in ["process.web.pids", "nodectl app rm tools-cache", "nodectl tenant rm billing", "exit 4"]
        {
            assert_contains(&left, text);
        }
    });
}

#[test]
fn a_check_reports_what_overrides_the_directory() {
    with_lab(|lab| {
        let admin = lab.init("");
        await_level(&admin);
        let tables = "app.shop.scale.web = 1\n";
        let shop = format!("{SHOP}job = [{{ name = 'mail', command = 'true', schedule = '0 0 1 1 *' }}]\n");
        write(lab, FILE, &format!("{tables}ingress.trusted_proxies = '192.0.2.0/24'"));
        write(lab, "shop.toml", &shop);
        admin.ok("apply site");

        write(lab, "shop.toml", &shop.replace("port", "count = 2, port"));
        assert_contains(&apply(&admin, "", "site"), "overrides the new process.web.count");
        assert_eq!(results(&admin, "", "site --check"), "shop=pending exit 3");

        write(lab, "shop.toml", &shop);
        write(lab, FILE, tables);
        admin.shell("mkdir site/apps && echo 'app = \"blog\"' > site/apps/blog.toml");
        admin.shell("echo hunter2 | \"$NODECTL\" secret set KEY -a shop");
        admin.ok("job pause shop/mail");
        admin.ok("rollout traffic v1=40 v2=60 -a shop");
        let left = apply(&admin, "", "site --check");
        for text in [
            "nodectl secret rm KEY -a shop",
            "nodectl job resume shop/mail",
            "nodectl rollout traffic v2=100 -a shop",
            "nodectl ingress unset trusted-proxies",
            "site/apps/blog.toml is not applied",
            "exit 4",
        ] {
            assert_contains(&left, text);
        }
    });
}

#[test]
fn a_deployer_checks_what_it_may_read_and_applies_one_app() {
    with_lab(|lab| {
        let admin = lab.init("");
        await_level(&admin);
        let ann = User::accept(&admin, "ann", &admin.ok("tenant invite default --role deployer"));
        let bot = User::accept(&admin, "bot", &admin.ok("tenant invite default --role deployer --app shop"));
        write(lab, FILE, "backups.store = 's3://bucket/a'\nbackups.endpoint = 'http://127.0.0.1:1'");
        write(lab, "shop.toml", &SHOP.replace("shop:1", "absent:1"));
        write(lab, "blog.toml", &SHOP.replace("'shop'", "'blog'"));

        assert!(!ann.fails("apply site --image shop=shop:1").contains("AWS"));
        ann.ok("apply site --app shop --image shop:1");
        assert!(!admin.ok("app ls").contains("blog"));
        assert_contains(&bot.ok("apply site --check --image shop=shop:1 -o json"), "app blog");

        write(lab, "shop.toml", SHOP);
        fs::remove_file(lab.path("site/blog.toml")).unwrap();
        assert_contains(&ann.ok("apply site --check -o json"), "\"skipped\":[\"[backups]\"");
        assert_eq!(results(&admin, "", "site --check"), "backups=pending exit 3");

        let owner = User::accept(&admin, "eve", &admin.ok("tenant invite default --role owner"));
        write(lab, FILE, "[ingress]\n[receiver.chat]\nkind = 'webhook'\nurl_env = 'CHAT_URL'");
        assert_eq!(results(&admin, URL, "site"), "receiver.chat=applied exit 0");
        assert_contains(&owner.ok("apply site --check -o json"), "[receiver.chat]");
    });
}

#[test]
fn an_export_keeps_a_built_image_and_a_password() {
    with_lab(|lab| {
        let admin = lab.init("");
        await_level(&admin);
        write(lab, FILE, "[receiver.chat]\nkind = 'webhook'\nurl_env = 'CHAT_URL'\npassword_env = 'TOKEN'");
        write(lab, "nodectl.toml", "app = 'page'\nbuild.static = '.'");
        write(lab, "index.html", "published");
        let first = results(&admin, &format!("{URL} TOKEN=hunter2"), "site");
        assert_eq!(first, "receiver.chat=applied page=deployed exit 0");
        admin.shell("\"$NODECTL\" apply site --check > site/plan.txt && rm site/plan.txt");
        assert_contains(&apply(&admin, URL, "site --check"), "because TOKEN is not set");
        admin.ok("cluster export copy");

        write(lab, "index.html", "draft");
        assert_eq!(results(&admin, "", "site --check"), "page=pending exit 3");
        assert_eq!(results(&admin, "", "copy --check"), "exit 0");
        assert_contains(&apply(&admin, &format!("RECEIVER_{URL}"), "copy"), "remove the receiver's password");
    });
}

#[test]
fn a_checkout_keeps_stored_values_and_staging_leaves_production_alone() {
    with_lab(|lab| {
        let admin = lab.init("");
        await_level(&admin);
        let tables = "config.common.MODE = 'one'\nproject.tools.files = ['compose.yaml']\n\
            environment.staging.config.trial.MODE = 'new'\n";
        write(lab, FILE, tables);
        write(lab, ".env", "PASSWORD=hunter2");
        write(lab, "compose.yaml", &COMPOSE.replace("expose", "environment: [PASSWORD], expose"));
        write(lab, "shop.toml", &format!("{SHOP}environment.staging.app = 'shop-staging'"));
        assert_eq!(
            results(&admin, "", "site"),
            "config.common=applied project.tools=applied shop=deployed exit 0"
        );

        fs::remove_file(lab.path("site/.env")).unwrap();
        assert_eq!(results(&admin, "", "site --check"), "exit 0");

        write(lab, FILE, &format!("{tables}environment.staging.config.common.MODE = 'two'"));
        assert_contains(
            &apply(&admin, "", "site --environment staging"),
            "toml:4: config.common: production",
        );
        write(lab, FILE, &tables.replace("one", "two"));
        write(lab, "mailer.toml", &SHOP.replace("'shop'", "'mailer'"));
        let staging = results(&admin, "", "site --environment staging");
        assert_eq!(staging, "config.trial=applied shop-staging=deployed exit 0");
        assert_eq!(results(&admin, "", "site --environment staging --check"), "exit 0");

        admin.ok("tenant add trial");
        write(lab, FILE, "ingress.domain = 'staging.test'");
        assert_contains(&apply(&admin, "", "site --environment staging --tenant trial"), "skips [ingress];");
    });
}

#[test]
fn apply_leaves_alone_a_secret_of_a_config_set_that_the_file_lacks() {
    with_lab(|lab| {
        let admin = lab.init("");
        await_level(&admin);
        write(lab, FILE, "config.common = { REGION = 'eu', COLOR = 'red' }");
        admin.ok("apply site");
        admin.ok("config set --set common ENCRYPTION_KEY=not-a-real-key SIZE=large");

        write(lab, FILE, "config.common.REGION = 'eu'");
        assert_eq!(results(&admin, "", "site"), "config.common=applied exit 0");
        assert_contains(&admin.ok("config get ENCRYPTION_KEY --set common"), "not-a-real-key");
        assert_contains(&admin.ok("config get SIZE --set common"), "large");
        admin.fails("config get COLOR --set common");

        let check = apply(&admin, "", "site --check");
        assert_contains(&check, "config unset ENCRYPTION_KEY --set common");
        assert_contains(&check, "exit 4");
    });
}

#[test]
fn a_directory_is_applied_with_the_rights_of_its_caller() {
    with_lab(|lab| {
        let admin = lab.init("");
        await_level(&admin);
        admin.ok("tenant add billing");
        let ann = User::accept(&admin, "ann", &admin.ok("tenant invite billing --role deployer"));
        let bot = User::accept(&admin, "bot", &admin.ok("tenant invite billing --role deployer --app shop"));

        for table in
            ["[tenant.billing]\ninstances = 9", "[tenant.other]", "[ingress]", "[backups]\nstore = '/a'"]
        {
            write(lab, FILE, &format!("[config.common]\n{table}"));
            let refusal = ann.fails("apply site");
            assert_contains(&refusal, "nodectl-cluster.toml:2: ");
            assert_contains(&refusal, "administrator");
        }
        assert!(!ann.ok("config ls").contains("common"));
        write(lab, FILE, "[database.main]\nengine = 'valkey'");
        assert_contains(&bot.fails("apply site --dry-run"), "for all of tenant billing");

        write(lab, FILE, "config.common.MODE = 'one'");
        ann.ok("apply site");
        assert_contains(&ann.ok("cluster export copy"), "may not read: backups, ingress, outside, receiver");
        assert_eq!(
            fs::read_to_string(lab.path("copy").join(FILE)).unwrap(),
            "[config.common]\nMODE = \"one\"\n"
        );
    });
}

#[test]
#[ignore = "long: just test-full"]
fn a_database_is_created_and_resized_but_never_upgraded_or_removed() {
    let Some(postgres) = postgres_image::archive() else { return };
    with_lab(move |lab| {
        let admin = lab.init("");
        await_level(&admin);
        admin.ok(&format!("image load {}", postgres.display()));
        let main = "[database.main]\nengine = 'postgres'\nattach.shop = 'DB'\nsettings.work_mem = '5MB'\n";
        write(lab, FILE, &format!("{main}image = '{}'", postgres_image::TAG));
        write(lab, "shop.toml", SHOP);

        assert_eq!(
            results(&admin, "", "site"),
            "database.main=applied database.main.settings=applied database.main.attach.shop=applied \
             shop=deployed exit 0"
        );
        assert_contains(&admin.ok("db connect main -Atc 'show work_mem'"), "5MB");
        assert_contains(&admin.ok("exec shop -- sh -c 'echo $DB'"), "@main.internal");
        assert_eq!(results(&admin, "", "site --check"), "exit 0");

        write(lab, FILE, &main.replace("main", "renamed"));
        assert_contains(&apply(&admin, "", "site --yes"), "would move app shop from database main");
        assert!(!admin.ok("db ls").contains("renamed"));

        write(lab, FILE, &format!("{main}image = 'postgres:99'\nmemory = '600MB'"));
        assert_eq!(results(&admin, "", "site"), "database.main=applied exit 0");
        assert_contains(&apply(&admin, "", "site"), "nodectl db upgrade main --image postgres:99");
        write(lab, FILE, "");
        assert_contains(&apply(&admin, "", "site"), "nodectl db rm main");

        admin.ok("cluster export copy");
        assert_contains(&fs::read_to_string(lab.path("copy").join(FILE)).unwrap(), "memory = \"600MB\"");
        assert_eq!(results(&admin, "", "copy --check"), "exit 0");
    });
}
