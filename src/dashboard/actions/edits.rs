//! Changes to a running app: its settings, domains, visibility and secrets, and its exported manifest.

use super::dialogs::{
    checkbox, deploy_checkbox, dialog, dialog_url, leave_volumes_checkbox, secret_value_field,
};
use super::{Outcome, config_key, deploy, is_checked, roll, rolled, secret_value, unknown_action};
use crate::pages::Context;
use crate::widgets::{self, quote};
use maud::{Markup, html};
use nodectl_proto::{rpc, v1};
use tonic::Status;

pub(super) const ACTIONS: [&str; 7] =
    ["settings", "visibility", "export", "domain-add", "domain-remove", "app-secret", "variables"];

/// The keys that have a field of their own in a process's dialog, with a label and an example.
const PROCESS_KEYS: [(&str, &str, &str); 5] = [
    ("memory", "Memory", "512MB"),
    ("cpu", "Reserved CPU", "250m"),
    ("port", "Port", "8080"),
    ("health", "Health check path", "/healthz"),
    ("command", "Command", "bin/server"),
];
/// An edit that follows another at once waits for that rollout instead of failing.
const ROLLOUT_WAIT_MS: u64 = 15_000;

pub(super) async fn open_dialog(action: &str, context: &Context) -> Result<Markup, Status> {
    let (app, url) = (context.field("app"), dialog_url(context));
    let of_app = format!("-a {}", quote(app));
    Ok(match action {
        "settings" => {
            let process = context.field("process");
            let title =
                if process.is_empty() { format!("Change {app}") } else { format!("Change {app}/{process}") };
            let command = format!("app set KEY=VALUE {of_app}");
            dialog(&title, &url, settings_fields(process), &command, "Deploy", false)
        }
        "visibility" => {
            let is_public = is_checked(context, "public");
            let word = if is_public { "public" } else { "private" };
            let (title, command) =
                (format!("Make {app} {word}"), format!("app set public={is_public} {of_app}"));
            dialog(&title, &url, html! {}, &command, &format!("Make {word}"), true)
        }
        "export" => {
            let request = v1::AppRequest { app: app.to_owned(), ..Default::default() };
            let reply = context.read(rpc::edits::EXPORT, request).await?;
            manifest(app, &reply)
        }
        "domain-add" => {
            let command = format!("domain add HOST {of_app}");
            dialog(&format!("Add a domain to {app}"), &url, domain_fields(context), &command, "Add", false)
        }
        "domain-remove" => {
            let host = context.field("host");
            let command = format!("domain rm {} {of_app}", quote(host));
            dialog(&format!("Remove {host}"), &url, html! {}, &command, "Remove", true)
        }
        "variables" => {
            let body = html! {
                label {
                    "KEY=value, one a line, or paste a .env file"
                    textarea name="variables" rows="8" required spellcheck="false" autocomplete="off" autocapitalize="off" {}
                }
                (checkbox("secret", "Store them as secrets: encrypted, and never shown again", true))
                (deploy_checkbox())
            };
            dialog(
                &format!("Add variables to {app}"),
                &url,
                body,
                &format!("secret import .env {of_app}"),
                "Add",
                false,
            )
        }
        "app-secret" => {
            let name = context.field("name");
            let body = html! {
                label {
                    "Variable" input name="name" value=(name) readonly[!name.is_empty()] placeholder="STRIPE_KEY"
                        required spellcheck="false" autocomplete="off" autocapitalize="off";
                }
                (secret_value_field())
                (deploy_checkbox())
            };
            let command =
                format!("secret set {} {of_app}", quote(if name.is_empty() { "NAME" } else { name }));
            dialog(&format!("Set a secret of {app}"), &url, body, &command, "Set", false)
        }
        _ => return Err(unknown_action()),
    })
}

fn settings_fields(process: &str) -> Markup {
    html! {
        @if !process.is_empty() {
            p class="dim" { "Empty fields stay as they are." }
            div class="grid" { @for (key, label, example) in PROCESS_KEYS {
                label {
                    (label) input name={ "key." (process) "." (key) } placeholder={ "such as " (example) }
                        spellcheck="false" autocomplete="off" autocapitalize="off";
                }
            } }
        }
        label {
            "Any manifest keys, one KEY=VALUE a line"
            textarea name="set" rows="3" placeholder="web.stop.grace=30s\ndeploy.strategy=bluegreen"
                spellcheck="false" autocapitalize="off" {}
        }
        label {
            "Keys to return to their defaults"
            input name="unset" placeholder="such as web.cpu_max" spellcheck="false" autocapitalize="off";
        }
        (leave_volumes_checkbox())
    }
}

fn domain_fields(context: &Context) -> Markup {
    let processes = context.app(context.field("app")).map_or(&[][..], |status| status.processes.as_slice());
    html! {
        label {
            "Host names" input name="host" placeholder="shop.example.com" required spellcheck="false"
                autocomplete="off" autocapitalize="off";
        }
        @if processes.len() > 1 {
            label { "Process" select name="process" {
                option value="" { "The main process" }
                @for it in processes { option { (it.process) } }
            } }
        }
        label { "HTTPS" select name="tls" {
            option value="" { "With an uploaded or else an automatic certificate" }
            option value="off" { "Off" }
        } }
    }
}

fn manifest(app: &str, reply: &v1::ExportReply) -> Markup {
    html! { div class="fields" {
        h2 id="dialog-title" { "The manifest of " (app) " v" (reply.release) }
        pre class="output" id="manifest" tabindex="0" { (reply.manifest) }
        div class="dim" { (widgets::list(&reply.notes)) }
        (widgets::command(&format!("nodectl app export -a {}", quote(app))))
        div class="actions" {
            button type="button" data-close data-focus { "Close" }
            button type="button" class="primary" data-download="nodectl.toml" { "Download" }
        }
    } }
}

pub(super) async fn perform(action: &str, context: &Context) -> Result<Outcome, Status> {
    let app = context.field("app").to_owned();
    let leave_volumes = is_checked(context, "leave_volumes");
    let options = Some(v1::EditOptions { wait_ms: ROLLOUT_WAIT_MS, leave_volumes, ..Default::default() });
    let reply: v1::EditReply = match action {
        "app-secret" => return set_secret(context).await,
        "variables" => return add_variables(context).await,
        "settings" => {
            context
                .client
                .write(rpc::edits::SET, v1::EditRequest { options, ..edit_request(context) })
                .await?
        }
        "visibility" => {
            let set = vec![format!("public={}", is_checked(context, "public"))];
            context
                .client
                .write(rpc::edits::SET, v1::EditRequest { app, set, options, ..Default::default() })
                .await?
        }
        "domain-add" | "domain-remove" => {
            let request = v1::DomainRequest {
                app,
                hosts: words(context.field("host")),
                process: context.field("process").to_owned(),
                tls: context.field("tls").to_owned(),
                options,
                ..Default::default()
            };
            let method =
                if action == "domain-add" { rpc::edits::ADD_DOMAIN } else { rpc::edits::REMOVE_DOMAIN };
            context.client.write(method, request).await?
        }
        _ => return Err(unknown_action()),
    };

    let headline =
        if reply.changed { rolled(reply.rollout.as_slice()) } else { vec!["Nothing changed.".to_owned()] };
    Ok(Outcome::Done(headline.join("\n")))
}

fn words(text: &str) -> Vec<String> {
    let words = text.split(|c: char| c == ',' || c.is_whitespace());
    words.filter(|word| !word.is_empty()).map(str::to_owned).collect()
}

fn edit_request(context: &Context) -> v1::EditRequest {
    let mut set = Vec::new();
    for (name, value) in &context.fields.0 {
        if let Some(key) = name.strip_prefix("key.").filter(|_| !value.trim().is_empty()) {
            set.push(format!("{key}={}", value.trim()));
        }
    }

    let lines = context.field("set").lines().map(str::trim);
    set.extend(lines.filter(|line| !line.is_empty() && !line.starts_with('#')).map(str::to_owned));
    let (app, unset) = (context.field("app").to_owned(), words(context.field("unset")));
    v1::EditRequest { app, set, unset, ..Default::default() }
}

async fn set_secret(context: &Context) -> Result<Outcome, Status> {
    let variable = context.field("name").trim().to_owned();
    let request = v1::SetAppSecretRequest {
        tenant: String::new(),
        app: context.field("app").to_owned(),
        variable: variable.clone(),
        value: secret_value(context),
        roll: roll(context),
        ..Default::default()
    };

    let reply = context.client.write(rpc::edits::SET_SECRET, request).await?;
    let headline =
        if reply.changed { format!("Changed {variable}.") } else { format!("{variable} is unchanged.") };
    Ok(Outcome::Done([vec![headline], rolled(&reply.apps)].concat().join("\n")))
}

async fn add_variables(context: &Context) -> Result<Outcome, Status> {
    let (mut variables, roll) = (deploy::variables(context.field("variables"))?, roll(context));
    // Alone, it is refused with the reason.
    let port = if variables.len() > 1 { variables.remove("PORT") } else { None };
    let skipped =
        Vec::from_iter(port.map(|_| "Skipped PORT: nodectl sets it to the process's port.".to_owned()));
    if variables.is_empty() {
        return Err(Status::invalid_argument("the text has no KEY=value line"));
    }

    let (changed, apps) = if is_checked(context, "secret") {
        let app = context.field("app").to_owned();
        let request = v1::SetAppSecretRequest { app, variables, roll, ..Default::default() };
        let reply = context.client.write(rpc::edits::SET_SECRET, request).await?;
        (reply.changed_variables, reply.apps)
    } else {
        let request = v1::ChangeConfigRequest {
            key: config_key(context),
            set: variables,
            roll,
            is_import: true,
            ..Default::default()
        };
        let reply = context.client.write(rpc::config::CHANGE, request).await?;
        (reply.changed_variables, reply.apps)
    };
    let headline = if changed.is_empty() {
        "Nothing changed.".to_owned()
    } else {
        format!("Set {}.", changed.join(", "))
    };
    Ok(Outcome::Done([vec![headline], skipped, rolled(&apps)].concat().join("\n")))
}
