//! Changes to a running app's settings, domains and visibility, and its exported manifest.

use crate::actions::{Action, Declared, Form, Outcome, Work, call, consents, words};
use crate::identity::Right::AppDeployer;
use crate::widgets;
use maud::html;
use nodectl_proto::{rpc, v1};

pub(super) const ACTIONS: &[Action] = &[
    Action::new("settings", AppDeployer, change_settings),
    Action::new("settings-unset", AppDeployer, unset_settings),
    Action::new("visibility", AppDeployer, change_visibility).destructive(),
    Action::new("domain-add", AppDeployer, add_domain),
    Action::new("domain-remove", AppDeployer, remove_domain).destructive(),
    Action::reading("export", AppDeployer, |form| Box::pin(export(form))),
];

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

fn change_settings(form: &mut Form) -> Declared {
    let app = form.app();
    let process = form.parameter("process");
    form.name("Change", format!("{app}/{process}").trim_end_matches('/'), "app set");

    let mut set = Vec::new();
    for (key, label, example) in PROCESS_KEYS.into_iter().filter(|_| !process.is_empty()) {
        let field = form.input(&format!("key.{process}.{key}"), label);
        let value = field.hint(&format!("unchanged; such as {example}")).value();
        set.extend((!value.is_empty()).then(|| format!("{process}.{key}={value}")));
    }
    let field = form.input("set", "Any manifest keys, one KEY=VALUE a line").lines(3);
    let text = field.hint("web.stop.grace=30s\ndeploy.strategy=bluegreen").value();
    let lines = text.lines().map(str::trim);
    set.extend(lines.filter(|line| !line.is_empty() && !line.starts_with('#')).map(str::to_owned));

    for assignment in &set {
        form.argument(assignment);
    }
    if set.is_empty() {
        form.argument("KEY=VALUE");
        form.object("fill in a setting".to_owned());
    }
    Ok(edit(form, v1::EditRequest { app, set, ..Default::default() }))
}

fn unset_settings(form: &mut Form) -> Declared {
    let app = form.app();
    form.name("Reset", &format!("settings of {app}"), "app unset");
    let field = form.input("unset", "Keys to return to their defaults").hint("such as web.cpu_max");
    let unset = arguments(&field.required().value(), form, "KEY");
    Ok(edit(form, v1::EditRequest { app, unset, ..Default::default() }))
}

fn change_visibility(form: &mut Form) -> Declared {
    let app = form.app();
    let is_public = !form.parameter("public").is_empty();
    let word = if is_public { "public" } else { "private" };
    form.name(&format!("Make {word}"), &app, "app set");
    form.title = format!("Make {app} {word}");

    let assignment = format!("public={is_public}");
    form.argument(&assignment);
    Ok(edit(form, v1::EditRequest { app, set: vec![assignment], ..Default::default() }))
}

fn edit(form: &mut Form, request: v1::EditRequest) -> Work {
    let is_confirmed = consents::declare_for_edit(form);
    let mut options = options(form);
    if is_confirmed {
        options.accept_all();
    }
    call(rpc::edits::SET, v1::EditRequest { options: Some(options), ..request }, outcome)
}

fn options(form: &mut Form) -> v1::EditOptions {
    v1::EditOptions { wait_ms: ROLLOUT_WAIT_MS, force: form.supersede(), ..Default::default() }
}

pub(in crate::actions) fn outcome(reply: v1::EditReply) -> Outcome {
    let rollout = reply.rollout.filter(|_| reply.changed);
    Outcome::changed(reply.changed, String::new(), rollout.as_slice())
}

/// The words of `text`, which are the command's arguments.
fn arguments(text: &str, form: &mut Form, placeholder: &str) -> Vec<String> {
    let words = words(text);
    form.argument_or(words.first().map_or("", String::as_str), placeholder);
    for word in words.iter().skip(1) {
        form.argument(word);
    }
    words
}

fn add_domain(form: &mut Form) -> Declared {
    let context = form.context();
    let app = form.app();
    form.name("Add", &format!("a domain to {app}"), "domain add");
    let hosts = arguments(
        &form.input("host", "Host names").hint("shop.example.com").required().value(),
        form,
        "HOST",
    );

    let mut processes = vec![""];
    processes.extend(context.app(&app).iter().flat_map(|it| &it.processes).map(|it| it.process.as_str()));
    let mut request = v1::DomainRequest { app: app.clone(), hosts, ..Default::default() };
    if processes.len() > 2 {
        request.process =
            form.input("process", "Process").hint("the main one").among(&processes).option("--process");
    }
    let field = form.input("tls", "HTTPS").hint("with an uploaded or else an automatic certificate");
    request.tls = field.among(&["", "auto", "manual", "off"]).option("--tls");
    request.options = Some(options(form));
    Ok(call(rpc::edits::ADD_DOMAIN, request, outcome))
}

fn remove_domain(form: &mut Form) -> Declared {
    let hosts = vec![form.subject("Remove", "host", "domain rm")];
    let request =
        v1::DomainRequest { app: form.app(), hosts, options: Some(options(form)), ..Default::default() };
    Ok(call(rpc::edits::REMOVE_DOMAIN, request, outcome))
}

async fn export(form: &mut Form) -> Declared {
    let context = form.context();
    let app = form.app();
    form.name("Export", &app, "app export");
    let request = v1::AppRequest { app: app.clone(), ..Default::default() };
    let reply = context.read(rpc::edits::EXPORT, request).await?;

    Ok(Work::View(Outcome::Dialog(html! { div class="fields" {
        h2 id="dialog-title" { "The manifest of " (app) " v" (reply.release) }
        pre class="output" id="manifest" tabindex="0" { (reply.manifest) }
        div class="dim" { (widgets::list(&reply.notes)) }
        (form.command())
        div class="actions" {
            button type="button" data-close data-focus { "Close" }
            button type="button" class="primary" data-download="nodectl.toml" { "Download" }
        }
    } })))
}
