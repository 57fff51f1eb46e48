//! The dashboard for tenants: an administrator's actions in a browser, and a member's pages.

use super::browser::Browser;
use super::{Local, PAGES, log_in, same_origin};
use crate::harness::text;
use crate::json_api::{Curl, load_image, token};
use crate::stage::{Stage, with_nodes};

#[test]
#[ignore = "long: just test-full"]
fn an_administrator_manages_tenants_and_a_member_sees_only_its_own() {
    with_nodes(1, |stage| {
        load_image(stage);
        stage.inside().enter();
        stage.ok_at("node-1", &["deploy", "--image", "shop:1", "--port", "8080"]);
        let mut administrator = Local::start(stage);
        let Some(browser) = Browser::start() else { return crate::skipped::skipped("needs chromium-driver") };
        browser.open(&administrator.url());
        browser.sees("1 of 1 instance ready");
        let invitation = creates_a_tenant_and_invites_a_viewer(&browser);
        let mut member = Local::with_token(stage, (String::new(), invitation));
        let (anonymous, code) = member.code();
        let session = anonymous.header(&log_in(&anonymous, &code));
        a_viewer_sees_only_its_tenant(stage, &session);

        click_action(&browser, "user-role");
        browser.fill("dialog [name=role]", "owner");
        confirm(&browser, "owner of billing");
        let audit =
            stage.person(member.home.path()).args(["audit", "--addr", &address(stage)]).output().unwrap();
        assert!(text(&audit.stdout).contains("Tenants/SetRole"), "{}", text(&audit.stderr));
        click_action(&browser, "user-remove");
        confirm(&browser, "No users.");
        token(stage, &["--tenant", "billing", "--kind", "push"]);
        browser.until("return $('main').innerText.includes('deployer of billing')");
        browser.until(
            "[...document.querySelectorAll('tr')].find((row) => row.innerText.includes('push')) \
             .querySelector('button').click(); return true",
        );
        confirm(&browser, "Revoked the push token.");

        browser.click("nav a[href='/ui/t/billing/activity']");
        browser.click("nav a[href='/ui/t/billing/audit']");
        browser.sees("Revoked the token");
        browser.sees("nodectl --tenant billing audit");
        browser.click("nav a[href='/ui/t/billing/access']");
        browser.click("nav a[href='/ui/t/billing/tenants']");
        click_action(&browser, "tenant-remove");
        browser.fill("dialog [name=confirm]", "billing");
        confirm(&browser, "Removed tenant billing.");
        browser.until("return location.pathname === '/ui/t/default/tenants' && !$('#tenant-billing')");
    });
}

#[test]
fn invitations_and_removals_give_and_take_what_their_dialogs_say() {
    with_nodes(1, |stage| {
        load_image(stage);
        stage.inside().enter();
        stage.ok_at("node-1", &["tenant", "add", "billing"]);
        for app in ["shop", "staging"] {
            stage.ok_at(
                "node-1",
                &["deploy", "--image", "shop:1", "--port", "8080", "--name", app, "--detach"],
            );
        }
        let mut local = Local::start(stage);
        let (anonymous, code) = local.code();
        let administrator = anonymous.header(&log_in(&anonymous, &code));
        anonymous.get("/ui/invite").expect(200, "has not been used up");
        administrator.get("/ui/apps/staging").expect(200, "tab=shell");

        let form = same_origin(&administrator);
        administrator.get("/ui/do/invite").expect(200, "becomes viewer of default.");
        form.post("/ui/do/try/invite", "role=viewer&deploys=stagign").expect(200, "has no app stagign");
        let invitation = form.post("/ui/do/invite", "role=viewer&deploys=staging");
        let invitation = invitation.expect(200, "viewer of default, deployer of default/staging").body;
        let link = format!("{}/ui/invite#code=", address(stage));
        let code = invitation.split_once(&link).unwrap().1.split('<').next().unwrap();

        let jar = local.home.path().join("cookies").display().to_string();
        let ann = Curl::of_node(stage, "node-1").with(&["--cookie", &jar, "--cookie-jar", &jar]);
        same_origin(&ann).post("/ui/login", &format!("code={code}&name=ann")).expect(200, "/ui/welcome");
        ann.get("/ui/apps/staging").expect(200, "tab=shell");
        assert!(!ann.get("/ui/apps/shop").expect(200, "shop").body.contains("tab=shell"));
        ann.get("/ui/apps/shop?tab=shell").expect(200, "needs the role deployer for shop");
        same_origin(&ann)
            .post("/ui/do/invite", "role=owner")
            .expect(403, "viewer, and deployer for app staging");

        let second = stage.ok_at("node-1", &["tenant", "invite", "billing", "--role", "viewer"]);
        let second = second.trim().rsplit(' ').next().unwrap();
        same_origin(&ann).post("/ui/login", &format!("code={second}&name=ann")).expect(200, "/ui/t/billing");
        let page = administrator.get("/ui/access").expect(200, "viewer of billing").body;
        assert_eq!(page.matches("<td>ann</td>").count(), 1, "{page}");
        assert!(!page.contains("Open invitations"));

        form.post("/ui/do/try/user-remove", "id=ann&scope=default/staging")
            .expect(200, "user rm ann --app staging");
        form.post("/ui/do/user-remove", "id=ann&scope=default/staging")
            .expect(200, "stays viewer of default");
        form.post("/ui/do/user-role", "id=ann&scope=billing&role=deployer")
            .expect(200, "is now deployer of billing");
        administrator.get("/ui/do/user-remove?id=ann").expect(200, "All access to the cluster");
        form.post("/ui/do/user-remove", "id=ann&scope=*")
            .expect(200, "ann has lost all access to the cluster");
        for tenant in ["default", "billing"] {
            ann.get(&format!("/ui/t/{tenant}/apps")).expect(401, "Log in");
        }
        administrator.get("/ui/tenants?period=30d").expect(200, "GB-hours");
        administrator.get("/ui/audit?q=removed+ann").expect(200, "Removed access of ann");
    });
}

fn address(stage: &Stage) -> String {
    format!("https://{}:7400", stage.addresses()["node-1"])
}

fn click_action(browser: &Browser, action: &str) {
    // The page can show a change before its dialog closes, and a script, unlike a user, can click behind that.
    browser.until("return $('dialog[open] form') === null");
    browser.click(&format!("[data-dialog*='/do/{action}']"));
}

fn confirm(browser: &Browser, result: &str) {
    browser.until("return $('dialog form').dataset.outdated === undefined");
    browser.click("dialog [type=submit]");
    browser.sees(result);
}

/// Returns the token of the invitation, and leaves the tenant's access page open.
fn creates_a_tenant_and_invites_a_viewer(browser: &Browser) -> String {
    browser.click("nav a[href='/ui/access']");
    browser.click("nav a[href='/ui/tenants']");
    click_action(browser, "tenant-create");
    browser.fill("dialog [name=name]", "billing");
    browser.fill("dialog [name=cpu]", "1.5");
    confirm(browser, "0 of 1.5");
    click_action(browser, "tenant-quota?name=billing");
    browser.fill("dialog [name=instances]", "7");
    confirm(browser, "0 of 7");
    browser.sees("0 of 1.5");

    browser.click("nav a[href='/ui/apps']");
    browser.fill("#tenant", "/ui/t/billing/");
    browser.until("$('#tenant').dispatchEvent(new Event('change', { bubbles: true })); return true");
    browser.sees("No apps yet");
    browser.click("nav a[href='/ui/t/billing/access']");
    click_action(browser, "invite");
    browser.fill("dialog [name=role]", "viewer");
    confirm(browser, "is not shown again");
    let command = browser.text_of("dialog .command code");
    browser.click("dialog [data-close]");
    command.rsplit('=').next().unwrap().to_owned()
}

fn a_viewer_sees_only_its_tenant(stage: &Stage, session: &Curl) {
    for page in PAGES {
        let status = match page.split(['/', '?']).next().unwrap() {
            "nodes" | "zones" | "audit" => 403,
            _ if page.starts_with("apps/shop") => 404,
            _ => 200,
        };
        let body = session.get(&format!("/ui/{page}")).expect(status, "data-read-only").body;
        assert!(!body.contains("unavailable") && !body.contains("/ui/apps/shop"), "{page}: {body}");
    }

    session.get("/ui/apps").expect(200, "nodectl --tenant billing app ls");
    let refusals = stage.ok_at("node-1", &["audit", "--refused", "-o", "json"]);
    assert_eq!(refusals, "", "pages ask only for what the role allows");

    session.get("/ui/t/default/apps/shop").expect(403, "no role in tenant default");
    same_origin(session).post("/ui/t/default/do/stop?app=shop", "").expect(403, "no role");
    same_origin(session).post("/ui/do/invite", "role=owner").expect(403, "needs the role owner");
}
