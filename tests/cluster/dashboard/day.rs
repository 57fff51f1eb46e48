//! A deployer's working day in a browser, on a server's own dashboard. The CLI only checks the results.

use super::browser::Browser;
use super::repository::{Forge, TOKEN};
use super::{HTML, SECRET};
use crate::harness::wait_for;
use crate::json_api::token;
use crate::stage::{SOON, Stage, with_nodes};
use crate::{image, postgres_image};
use std::path::Path;
use std::time::UNIX_EPOCH;

const COMPOSE: &str = "services:
  web:
    image: base:1
    command: httpd -f -p 8080 -h /www
    ports: ['8080']
    volumes: ['files:/files']
    environment: {GREETING: '${GREETING:?}', LOGIN: '${SERVICE_PASSWORD_ADMIN:-}'}
    stop_signal: SIGKILL
volumes: {files: {}}
";

struct Day<'a> {
    stage: &'a Stage,
    browser: Browser,
    origin: String,
}

#[test]
#[ignore = "long: just test-full"]
fn a_deployer_needs_no_terminal() {
    with_nodes(1, |stage| {
        let Some(postgres) = postgres_image::archive() else { return };
        let directory = tempfile::tempdir().unwrap();
        let base = image::busybox(directory.path(), "base:1", &["sh"]);
        for archive in [postgres, base] {
            stage.ok_at("node-1", &["image", "load", archive.to_str().unwrap()]);
        }

        stage.inside().enter();
        let node = stage.addresses()["node-1"];
        let [a, b, c, _] = node.octets();
        let forge = format!("{a}.{b}.{c}.1:3000");
        let _forge = Forge::start(directory.path(), &forge);
        let Some(browser) = Browser::start() else { return crate::skipped::skipped("needs chromium-driver") };
        let day = Day { stage, browser, origin: format!("https://{node}:7400/ui") };

        day.log_in(&["--role", "administrator"]);
        day.sets_the_store(&directory.path().join("store"));
        day.log_in(&["--tenant", "default", "--role", "deployer"]);
        day.browser.until("return document.querySelectorAll('.top nav a').length === 7");

        let url = format!("http://{forge}/cgi-bin/git/shop");
        day.builds_without_its_page(&url, &directory.path().join("open"));
        day.attaches_a_database_and_pastes_secrets();
        day.forks_and_restores();
        day.connects_a_repository(&url);
        day.deploys_a_compose_file_and_a_template(&directory.path().join("catalog"));
        assert_eq!(
            day.cli(&["audit", "--refused", "-o", "json"]),
            "",
            "pages ask only for what the role allows"
        );
    });
}

impl Day<'_> {
    fn cli(&self, words: &[&str]) -> String {
        self.stage.ok_at("node-1", words)
    }

    fn open(&self, path: &str) {
        self.browser.open(&format!("{}/{path}", self.origin));
    }

    fn log_in(&self, options: &[&str]) {
        self.open("login");
        self.browser.fill("[name=code]", &token(self.stage, &[&["--kind", "operator"], options].concat()).1);
        self.browser.click("#login button");
        self.browser.until("return $('main[data-live]') !== null");
    }

    /// Opens the action's dialog, fills it in, sends it, and waits for `result`.
    fn act(&self, action: &str, fields: &[(&str, &str)], result: &str) {
        self.browser.click(&format!("[data-dialog*='/do/{action}']"));
        self.submit("dialog form", fields);
        self.browser.sees(result);
    }

    fn submit(&self, form: &str, fields: &[(&str, &str)]) {
        for (name, value) in fields {
            let field = format!("{form} [name='{name}']");
            if *value == "on" { self.browser.click(&field) } else { self.browser.fill(&field, value) }
        }
        // An action is sent only once its plan is on the screen.
        self.browser.until(&format!("return $('{form}').dataset.outdated === undefined"));
        self.browser.click(&format!("{form} [data-busy]"));
    }

    /// Waits until the app's rollout has ended, and its instance has the variable.
    fn serves_with(&self, app: &str, variable: &str) {
        wait_for(variable, SOON, || {
            let status = self.cli(&["releases", app]);
            let output = self.stage.at("node-1", &["exec", app, "--", "sh", "-c", "set"]).stdout;
            let variables = String::from_utf8_lossy(&output).into_owned();
            (!status.contains("deploying") && variables.contains(variable))
                .then_some(())
                .ok_or(status + &variables)
        });
    }

    fn database_is_ready(&self, name: &str) {
        self.browser.until(&format!(
            "return $('h1').textContent === '{name}' && $('.heading .badge').textContent === 'ready'"
        ));
    }

    fn sets_the_store(&self, store: &Path) {
        std::fs::create_dir(store).unwrap();
        self.open("backups");
        self.act("backup-store", &[("url", store.to_str().unwrap())], "Backups are on");
        assert!(self.cli(&["backups", "show"]).contains(store.to_str().unwrap()));
    }

    /// The build waits until the file `gate` exists.
    fn builds_without_its_page(&self, url: &str, gate: &Path) {
        let browser = &self.browser;
        let deploy = |fields: &[(&str, &str)]| {
            self.submit("main form", &[fields, &[("token", TOKEN)]].concat());
            self.submit("dialog form", &[("allow_http", "on")]);
        };
        self.open("new?from=repository");
        deploy(&[("url", url), ("directory", "broken"), ("app", "shop")]);
        browser.until("return $('dialog .error').textContent !== ''");

        self.open("");
        browser.click(".banner a[href*='/builds/']");
        browser.click("a[href*='build=']");
        browser.until("return $('[name=directory]').value === 'broken' && $('[name=token]').value === ''");
        deploy(&[("directory", "gated")]);
        browser.sees("RUN until");

        self.open("apps");
        browser.click(".banner a[href*='/builds/']");
        browser.sees("RUN until");
        std::fs::write(gate, "").unwrap();
        browser.sees("Deployed shop.");
    }

    fn attaches_a_database_and_pastes_secrets(&self) {
        self.open("databases");
        self.act("db-create", &[("name", "main"), ("image", postgres_image::TAG)], "Members");
        self.database_is_ready("main");
        self.cli(&["db", "connect", "main", "-c", "CREATE TABLE orders AS SELECT 42 AS id"]);
        self.act("db-attach", &[("app", "shop")], "Attached main to shop as DATABASE_URL.");
        self.serves_with("shop", "@main.internal");

        self.open("apps/shop?tab=config");
        self.browser.until("return document.querySelectorAll('.tabs a').length === 8");
        self.act(
            "variables",
            &[("variables", &format!("# keys\r\nexport KEY=\"{SECRET}\"\nPORT=3000\nEMPTY="))],
            "Set EMPTY, KEY.",
        );
        self.serves_with("shop", SECRET);
        self.browser.until(&format!(
            "return $('#variable-KEY') && !$('#variable-DATABASE_URL button') && !document.body.innerHTML.includes('{SECRET}')"
        ));

        for page in ["apps/main?tab=settings", "volumes", "access"] {
            self.open(page);
            self.browser.until("return $('main').innerText !== '' && !$('[data-dialog*=\"=main\"]:not([data-dialog*=\"start?\"], [data-dialog*=\"stop?\"])')");
        }
    }

    fn forks_and_restores(&self) {
        let orders = |database: &str| self.cli(&["db", "connect", database, "-Atq", "-c", "TABLE orders"]);
        let written_ms = UNIX_EPOCH.elapsed().unwrap().as_millis();
        self.open("databases/main");
        self.act("db-fork", &[("new", "copy")], "Forking main into copy.");
        self.database_is_ready("copy");
        assert_eq!(orders("copy"), "42\n");
        self.act("db-remove", &[("confirm", "copy")], "Removing copy.");

        self.open("databases/main");
        self.browser.sees("Restorable to any time from");
        self.act("db-backup", &[], "main is backed up until");
        self.browser.until(&format!(
            "return new Date(document.body.innerText.match(/backed up until (\\S+Z)/)[1]) >= {}",
            written_ms / 1000 * 1000
        ));
        self.act("db-restore", &[("new", "earlier")], "into earlier.");
        self.database_is_ready("earlier");
        assert_eq!(orders("earlier"), "42\n");
        self.act("db-attach", &[("app", "shop"), ("replace", "on")], "Attached earlier to shop");
        self.serves_with("shop", "@earlier.internal");
    }

    fn connects_a_repository(&self, url: &str) {
        self.open("apps/shop?tab=builds");
        let fields = [("url", url), ("directory", "api"), ("token", TOKEN), ("allow_http", "on")];
        self.act("repo-connect", &fields, "Deploys each commit");
        self.browser.until("return $('dialog [data-details]').textContent.includes('Deploys commit')");
        self.submit("dialog form", &[]);
        self.browser.sees("Connected shop");
        self.browser.until("return $('#connection-shop .badge').textContent === 'deployed'");
        assert_eq!(self.cli(&["exec", "shop", "--", "cat", "/www/index.html"]), "two\n");
    }

    fn deploys_a_compose_file_and_a_template(&self, catalog: &Path) {
        self.open("new?from=compose");
        self.submit(
            "main form",
            &[("project", "notes"), ("compose", COMPOSE), ("variables", "GREETING=hello")],
        );
        self.confirms_the_project("notes");
        self.serves_with("notes-web", "hello");

        let templates = catalog.join("templates/compose");
        std::fs::create_dir_all(&templates).unwrap();
        std::fs::write(templates.join("wiki.yaml"), format!("# slogan: {HTML}\n{COMPOSE}")).unwrap();
        self.cli(&["template", "add", catalog.to_str().unwrap()]);
        self.open("new?from=template");
        self.browser.click("a[href$='wiki']");
        self.browser.sees("files:/files");
        self.browser.sees(HTML);
        self.submit("main form", &[("variable.GREETING", "welcome")]);
        self.confirms_the_project("wiki");
        self.serves_with("wiki-web", "welcome");

        let newer = COMPOSE.replace("{GREETING: ", "{EDITION: revised, GREETING: ");
        std::fs::write(templates.join("wiki.yaml"), newer).unwrap();
        self.cli(&["template", "add", catalog.to_str().unwrap()]);
        self.changes_the_project();
        self.reveals_the_password();
        self.copies_the_project_and_removes_the_copy();
    }

    fn changes_the_project(&self) {
        let variables = || self.cli(&["exec", "wiki-web", "--", "sh", "-c", "echo $GREETING $EDITION"]);
        self.open("projects/wiki");
        self.act("project-set", &[("variables", "GREETING=goodbye")], "Deployed wiki.");
        self.serves_with("wiki-web", "goodbye");
        assert_eq!(variables(), "goodbye\n");

        self.open("projects/wiki");
        self.browser.click("[data-dialog*='/do/project-update']");
        self.browser.sees("web: variable EDITION changes");
        self.submit("dialog form", &[]);
        self.browser.sees("Deployed wiki.");
        self.serves_with("wiki-web", "revised");
        assert_eq!(variables(), "goodbye revised\n");

        self.open("projects/wiki");
        self.browser.sees("Values: GREETING");
        self.act("project-backup", &[], "Started operation");
    }

    fn reveals_the_password(&self) {
        let password = self.cli(&["exec", "wiki-web", "--", "sh", "-c", "echo $LOGIN"]);
        assert_eq!(password.trim().len(), 32);
        assert!(!self.browser.text_of("body").contains(password.trim()));
        self.act("project-passwords", &[], password.trim());
        assert!(self.cli(&["audit", "-o", "json"]).contains("ProjectPasswords/Reveal"));
    }

    fn copies_the_project_and_removes_the_copy(&self) {
        let is_idle = "return [...document.querySelectorAll('[id^=operation-] .badge')].every((it) => it.textContent === 'done')";
        self.open("projects/wiki");
        self.browser.until(is_idle);
        self.browser.click("[data-dialog*='/do/project-restore']");
        self.browser.until("return $('dialog').textContent.includes('Stops wiki-web during the restore.')");
        self.browser.fill("dialog [name=to]", "copy");
        self.browser.sees("Project copy gets the data");
        assert!(self.browser.text_of("dialog .command code").contains(" --to copy "));

        self.submit("dialog form", &[]);
        self.browser.sees("copy-web");
        self.browser.until(is_idle);
        self.act("project-rm", &[("confirm", "wiki")], "type copy to confirm");
        self.submit("dialog form", &[("confirm", "copy")]);
        self.browser.sees("Removing copy.");
        wait_for("the copy's removal", SOON, || {
            let apps = self.cli(&["app", "ls"]);
            (apps.contains("wiki-web") && !apps.contains("copy-web")).then_some(()).ok_or(apps)
        });
    }

    fn confirms_the_project(&self, project: &str) {
        self.browser.until(
            "return ['base:1', '8080', 'files:/files'].every((it) => $('dialog').innerText.includes(it))",
        );
        assert!(!self.cli(&["app", "ls"]).contains(project));
        self.submit("dialog form", &[]);
        self.browser.sees(&format!("Deployed {project}."));
    }
}
