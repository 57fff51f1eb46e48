//! The dialog of each action: its effect, its fields and the equivalent command.

use super::{config_key, number, tenants, unknown_action};
use crate::pages::Context;
use crate::widgets::{self, quote};
use maud::{Markup, html};
use nodectl_proto::{rpc, v1};
use tonic::Status;

/// The title, the command and the body of a dialog.
pub(super) type Content = (String, String, Markup);

/// An action that only needs confirming. `{}` stands for the value of `field`.
struct Confirmation {
    action: &'static str,
    field: &'static str,
    title: &'static str,
    /// Empty if the dialog shows the server's plan.
    effect: &'static str,
    command: &'static str,
}

#[rustfmt::skip]
const CONFIRMATIONS: &[Confirmation] = &[
    Confirmation { action: "restart", field: "target", title: "Restart {}", command: "restart {}", effect: "" },
    Confirmation { action: "stop", field: "app", title: "Stop {}", command: "app stop {}", effect: "" },
    Confirmation { action: "start", field: "app", title: "Start {}", command: "app start {}", effect: "" },
    Confirmation { action: "promote", field: "app", title: "Promote {}", command: "rollout promote {}", effect: "" },
    Confirmation { action: "abort", field: "app", title: "Abort the rollout of {}", command: "rollout abort {}", effect: "" },
    Confirmation { action: "pause", field: "app", title: "Pause the rollout of {}", command: "rollout pause {}", effect: "" },
    Confirmation { action: "resume", field: "app", title: "Resume the rollout of {}", command: "rollout resume {}", effect: "" },
    Confirmation { action: "cordon", field: "node", title: "Cordon {}", command: "node cordon {}", effect: "" },
    Confirmation { action: "uncordon", field: "node", title: "Uncordon {}", command: "node uncordon {}", effect: "" },
    Confirmation { action: "drain", field: "node", title: "Drain {}", command: "node drain {}", effect: "" },
    Confirmation { action: "token-revoke", field: "id", title: "Revoke token {}", command: "user token rm {}", effect: "" },
    Confirmation { action: "key-remove", field: "key", title: "Remove key {}", command: "git key rm {}",
        effect: "The key can no longer push." },
    Confirmation { action: "task-cancel", field: "id", title: "Cancel task {}", command: "job task cancel {}",
        effect: "Its container is stopped." },
    Confirmation { action: "uptest-run", field: "target", title: "Run the uptests of {}", command: "app uptest {}",
        effect: "The tests run against each instance now." },
    Confirmation { action: "unsilence", field: "id", title: "End silence {}", command: "alert unsilence {}",
        effect: "Matching alerts are sent again." },
];

/// Their dialogs start with the focus on Cancel.
const DESTRUCTIVE: [&str; 17] = [
    "build-cancel",
    "job-stop",
    "job-skip",
    "restart",
    "stop",
    "abort",
    "drain",
    "remove",
    "rollback",
    "config-unset",
    "token-revoke",
    "task-cancel",
    "key-remove",
    "receiver-remove",
    "destination-remove",
    "tenant-remove",
    "user-remove",
];

pub(super) async fn render(action: &str, context: &Context) -> Result<Markup, Status> {
    let (app, name) = (context.field("app"), context.field("name"));
    let of_app = format!("-a {}", quote(app));
    let (title, command, body) = match action {
        "scale" => scale(context)?,
        "rollback" => rollback(context)?,
        "config-set" => {
            let command = format!(
                "config set {}=VALUE {of_app}",
                if name.is_empty() { "KEY".to_owned() } else { quote(name) }
            );
            (format!("Set a variable of {app}"), command, variable(context).await?)
        }
        "config-unset" => {
            (format!("Unset {name}"), format!("config unset {} {of_app}", quote(name)), deploy_checkbox())
        }
        "secret-set" => {
            let body = html! {
                (name_field(name))
                (secret_value_field())
                (checkbox("deploy", "Deploy the apps that use it", false))
            };

            let command =
                format!("secret set {}", if name.is_empty() { "NAME".to_owned() } else { quote(name) });
            ("Set a secret".to_owned(), command, body)
        }
        "remove" => {
            let body = html! {
                label {
                    "Type the app's name to confirm" input name="confirm" required autocomplete="off"
                        autocapitalize="off";
                }
                (checkbox("volumes", "Also move its volumes to the trash (--volumes)", false))
            };
            (format!("Remove {app}"), format!("app rm {}", quote(app)), body)
        }
        "job-run" => {
            let job = context.field("job");
            (
                format!("Run {job}"),
                format!("job run {} {of_app}", quote(job)),
                html! { p { "One run is queued now, outside the schedule." } },
            )
        }
        _ if super::jobs::ACTIONS.contains(&action) => super::jobs::open_dialog(action, context),
        "silence" => {
            let body = html! {
                label { "Hours" input name="hours" type="number" min="1" value="1" required data-flag="--for" data-unit="h"; }
                label { "Reason" input name="reason" data-flag="--reason"; }
            };
            ("Silence the alert".to_owned(), format!("alert silence {}", quote(context.field("id"))), body)
        }
        "build-cancel" => {
            let body = html! { p { "The build stops. If its rollout has started, that is aborted, and the previous release serves." } };
            ("Stop the deploy".to_owned(), "job task cancel ID".to_owned(), body)
        }
        "key-add" => {
            let body = html! {
                label {
                    "Public key, such as the content of ~/.ssh/id_ed25519.pub"
                    textarea name="key" rows="3" required spellcheck="false" {}
                }
                (checkbox("only_app", &format!("Allow only pushes to {app}"), true))
            };
            ("Add an SSH key".to_owned(), format!("git key add ~/.ssh/id_ed25519.pub {of_app}"), body)
        }
        _ if super::receivers::ACTIONS.contains(&action) => super::receivers::open_dialog(action, context)?,
        _ if tenants::ACTIONS.contains(&action) => tenants::open_dialog(action, context).await?,
        _ => {
            let known = CONFIRMATIONS.iter().find(|it| it.action == action).ok_or_else(unknown_action)?;
            let subject = context.field(known.field);
            (
                known.title.replace("{}", subject),
                known.command.replace("{}", &quote(subject)),
                html! { @if !known.effect.is_empty() { p { (known.effect) } } @if action == "token-revoke" { (tenants::last_owner_field()) } },
            )
        }
    };

    let verb = if action == "rollback" { "Roll back" } else { title.split(' ').next().unwrap_or_default() };
    Ok(dialog(&title, &dialog_url(context), body, &command, verb, DESTRUCTIVE.contains(&action)))
}

/// A dialog posts to the URL that opened it.
pub(super) fn dialog_url(context: &Context) -> String {
    let parameters: Vec<_> =
        context.fields.0.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
    widgets::url(&context.path, &parameters)
}

pub(super) fn dialog(
    title: &str,
    url: &str,
    body: Markup,
    command: &str,
    verb: &str,
    is_destructive: bool,
) -> Markup {
    html! { form class="fields" method="post" action=(url) {
        h2 id="dialog-title" { (title) }
        (body)
        (super::plan::region(url))
        (widgets::command(&format!("nodectl {command}")))
        p class="error" role="alert" {}
        div class="actions" {
            button type="button" data-close data-focus[is_destructive] { "Cancel" }
            button type="submit" class=(if is_destructive { "danger" } else { "primary" })
                data-busy="Working…" { (verb) }
        }
    } }
}

/// A result that stays until it is read. `next` is the page to open then.
pub(super) fn result(title: &str, body: Markup, next: Option<&str>) -> Markup {
    html! { div class="fields" {
        h2 id="dialog-title" { (title) }
        (body)
        div class="actions" { @match next {
            Some(url) => { a class="button primary" href=(url) data-focus { "Continue" } }
            None => { button type="button" data-close data-focus { "Close" } }
        } }
    } }
}

pub(super) fn checkbox(name: &str, label: &str, is_checked: bool) -> Markup {
    html! { label class="check" {
        input type="checkbox" name=(name) checked[is_checked] data-flag=[widgets::flag_of(label)]; (label)
    } }
}

/// The box whose absence is `--no-deploy`.
pub(super) fn deploy_checkbox() -> Markup {
    html! { label class="check" {
        input type="checkbox" name="deploy" checked data-flag-unless="--no-deploy"; "Deploy the change now"
    } }
}

/// The consent to a release that does not mount one of the app's volumes.
pub(super) fn leave_volumes_checkbox() -> Markup {
    checkbox("leave_volumes", "Leave behind the volumes that are no longer mounted (--yes)", false)
}

pub(super) fn secret_value_field() -> Markup {
    html! {
        label {
            "Value" textarea class="secret" name="value" rows="3" required spellcheck="false" autocomplete="off" {}
        }
        p class="dim" { "The value is stored encrypted, and is never shown again." }
    }
}

fn name_field(name: &str) -> Markup {
    html! {
        label {
            "Name" input name="name" value=(name) readonly[!name.is_empty()] required spellcheck="false"
                autocomplete="off" autocapitalize="off";
        }
    }
}

fn scale(context: &Context) -> Result<Content, Status> {
    let app = context.field("app");
    let status = context.app(app).ok_or_else(|| Status::not_found(format!("there is no app {app}")))?;
    let counts: Vec<_> = status.processes.iter().map(|it| format!("{}={}", it.process, it.wanted)).collect();

    let body = html! {
        @for it in &status.processes {
            label {
                (it.process) input type="number" name={ "count." (it.process) } min="0" value=(it.wanted)
                    required;
            }
            input type="hidden" name={ "was." (it.process) } value=(it.wanted);
        }
        (checkbox("waits", "Leave instances pending if they do not fit (--yes)", false))
    };

    Ok((format!("Scale {app}"), format!("scale {} -a {app}", counts.join(" ")), body))
}

fn rollback(context: &Context) -> Result<Content, Status> {
    let app = context.field("app");
    let release = number("the release", context.field("release"))?;
    let body = html! {
        (checkbox("with_secrets", "Take secrets and restrictions back too (--with-secrets)", false))
        @if let Some(status) = context.app(app).filter(|status| !status.edits.is_empty()) {
            (checkbox("discard_edits", "Drop these edits (--discard-edits)", false))
            (widgets::list(&status.edits))
        }
        (checkbox("run_release_command", "Run the release command again (--run-release-command)", false))
        (checkbox("force", "Supersede a rollout in progress (--force)", false))
    };
    Ok((format!("Roll {app} back to v{release}"), format!("rollback v{release} -a {}", quote(app)), body))
}

async fn variable(context: &Context) -> Result<Markup, Status> {
    let name = context.field("name");
    let config = context.read(rpc::config::SHOW, v1::ShowConfigRequest { key: config_key(context) }).await?;
    let current = config.values.iter().find(|it| it.variable == name);
    let current = current.and_then(|it| if it.is_secret { it.password.as_ref() } else { Some(&it.value) });
    Ok(html! {
        (name_field(name))
        // HTML drops the first newline of a textarea, which must not be the value's own.
        label {
            "Value" textarea name="value" rows="3" spellcheck="false" {
                "\n" (current.map_or("", String::as_str))
            }
        }
        (deploy_checkbox())
    })
}
