//! The steps to deploy a new app with `git push`: its remote, and a manifest to start from.

use crate::pages::Context;
use crate::sign_in::copyable;
use crate::widgets::{self, section};
use maud::{Html, html};
use nodectl_model::ids::AppName;
use nodectl_proto::{rpc, v1};

/// Stands in until the user has typed a name.
const EXAMPLE_APP: &str = "my-app";
const FIRST_PAGE: &str = "git init -b main && echo '<h1>Hello</h1>' > index.html";
const PUSH: &str = "git add -A && git commit -m 'Add nodectl.toml' && git push nodectl HEAD:main";

pub(in crate::pages) async fn render(context: &Context) -> Html {
    let app = app_name(context);
    let form = html! { form class="fields" method="get" action="/ui/new" data-keep {
        input type="hidden" name="from" value="git";
        label {
            "App name" input name="app" value=(context.field("app")) placeholder=(EXAMPLE_APP) required
                spellcheck="false" autocapitalize="off";
        }
        @if let Err(problem) = &app { p class="error" role="alert" { (problem) } }
        p { button { "Use this name" } }
    } };
    let Ok(app) = app else { return form };

    let body = match context.read(rpc::ssh_keys::LIST, v1::ListSshKeysRequest::default()).await {
        Ok(keys) => steps(context, &keys, app.as_str()),
        Err(error) => widgets::unavailable(&error),
    };
    html! { div class="steps" { (form) (body) } }
}

/// One line for the other ways to create an app. Empty if the remote is not known.
pub(in crate::pages) async fn summary(context: &Context) -> Html {
    let keys = context.read(rpc::ssh_keys::LIST, v1::ListSshKeysRequest::default()).await.ok();
    html! { @if let Some((keys, app)) = keys.zip(app_name(context).ok()) {
        p class="dim" {
            "Or push to " code { (ssh_remote(&keys, app.as_str())) } ": see "
            a href=(widgets::url("new", &[("from", "git"), ("app", context.field("app"))])) {
                "the steps and a starter manifest"
            }
            "."
        }
    } }
}

/// The typed name, or else an app that the viewer has a role for.
fn app_name(context: &Context) -> Result<AppName, String> {
    let name = match context.field("app").trim() {
        "" => context.identity().own_grants().find_map(|grant| grant.app.as_deref()).unwrap_or(EXAMPLE_APP),
        typed => typed,
    };
    AppName::new(name).map_err(|error| error.to_string())
}

fn steps(context: &Context, keys: &v1::SshKeyList, app: &str) -> Html {
    let may_push = |key: &&v1::SshKey| {
        !key.is_inactive
            && key.grant.as_ref().and_then(|grant| grant.app.as_deref()).is_none_or(|only| only == app)
    };
    let access = html! {
        p {
            @match keys.keys.iter().find(may_push) {
                Some(key) => { "The key " code { (key.name) } " may push. " }
                None => { "Add your public SSH key first. " }
            }
            "The cluster's host key is " code { (keys.host_key) } "."
        }
    };

    let source = html! {
        p { "Start in a repository with a Dockerfile, a Procfile or an index.html. To try it in an empty directory:" }
        (copyable(FIRST_PAGE))
        p { "Save this as " code { "nodectl.toml" } ":" }
        div class="command" {
            pre id="starter" { (starter_manifest(app)) } button type="button" class="quiet" data-copy { "Copy" }
        }
    };

    let push = html! {
        (copyable(&format!("git remote add nodectl {}", ssh_remote(keys, app))))
        (copyable(PUSH))
        @if !keys.api_address.is_empty() {
            p class="dim" {
                "For HTTPS with a token instead, run "
                code data-command { "nodectl git remote --https -a " (app) } "."
            }
        }
    };

    html! {
        (section("1. Allow your key", context.button("Add SSH key", "key-add", &[("app", app)]), access))
        (section("2. Add a manifest", html! {}, source))
        (section("3. Push", html! {}, push))
    }
}

/// As `nodectl git remote` writes it. A single `dev` node has no API address, and listens on loopback.
fn ssh_remote(keys: &v1::SshKeyList, app: &str) -> String {
    let host = keys.api_address.rsplit_once(':').map_or("127.0.0.1", |(host, _)| host);
    let tenant = match keys.tenant.as_str() {
        "" | "default" => String::new(),
        tenant => format!("{tenant}/"),
    };
    format!("ssh://git@{host}:{}/{tenant}{app}.git", keys.ssh_port)
}

/// It names no port and no command, so it suits a Dockerfile, a buildpack app and a static site alike.
fn starter_manifest(app: &str) -> String {
    format!(
        "app = \"{app}\"\n\n\
         # Listen on $PORT, which is the image's EXPOSE or 8080.\n\
         [process.web]\n\
         count = 1\n\
         memory = \"256MB\"\n"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_starter_manifest_is_valid() {
        nodectl_model::manifest::parse("nodectl.toml", &starter_manifest("shop")).unwrap();
    }

    #[test]
    fn the_remote_names_any_tenant_but_the_default() {
        for (api_address, tenant, expected) in [
            ("10.0.0.1:7400", "default", "ssh://git@10.0.0.1:7422/shop.git"),
            ("[fd00::1]:7400", "billing", "ssh://git@[fd00::1]:7422/billing/shop.git"),
            ("", "", "ssh://git@127.0.0.1:7422/shop.git"),
        ] {
            let (api_address, tenant) = (api_address.to_owned(), tenant.to_owned());
            let keys = v1::SshKeyList { api_address, tenant, ssh_port: 7422, ..Default::default() };
            assert_eq!(ssh_remote(&keys, "shop"), expected);
        }
    }
}
