//! Changes to a running app's settings, domains and visibility, and its exported manifest.

use crate::actions::{Action, Declared, Form, Outcome, Work, call, consents, view, words};
use crate::identity::Right::AppDeployer;
use crate::states;
use crate::widgets::{self, Bytes};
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

/// An edit that follows another at once waits for that rollout instead of failing.
const ROLLOUT_WAIT_MS: u64 = 15_000;

fn change_settings(form: &mut Form) -> Declared {
    let app = form.app();
    let process = form.parameter("process");

    let mut set = Vec::new();
    let mut unset = Vec::new();
    let context = form.context();
    if let Some(spec) = context.app(&app).and_then(states::spec).and_then(|spec| spec.processes.get(&process))
    {
        for (key, label, present) in process_keys(spec) {
            let key = format!("{process}.{key}");
            match form.input(&format!("key.{key}"), label).initial(&present).hint("the default").changed() {
                Some(value) if value.is_empty() => unset.push(key),
                Some(value) => set.push(format!("{key}={value}")),
                None => {}
            }
        }
    }
    let label = if process.is_empty() {
        "Settings, one KEY=VALUE a line"
    } else {
        "Other settings, one KEY=VALUE a line"
    };
    let text = form.input("set", label).lines(2).hint("web.stop.grace=30s").value();
    let lines = text.lines().map(str::trim);
    set.extend(lines.filter(|line| !line.is_empty() && !line.starts_with('#')).map(str::to_owned));

    let subcommand = match (set.is_empty(), unset.is_empty()) {
        (_, true) => "app set",
        (true, false) => "app unset",
        // No single command does both.
        (false, false) => "",
    };
    form.name("Change", format!("{app}/{process}").trim_end_matches('/'), subcommand);
    for argument in set.iter().chain(&unset) {
        form.argument(argument);
    }
    if set.is_empty() && unset.is_empty() {
        form.argument("KEY=VALUE");
        form.object("Change a setting.".to_owned());
    }
    Ok(edit(form, v1::EditRequest { app, set, unset, ..Default::default() }))
}

/// The keys that have a field of their own in a process's dialog, with a label and the present value.
fn process_keys(spec: &v1::ProcessSpec) -> [(&'static str, &'static str, String); 5] {
    let health = match spec.health.as_ref().and_then(|health| health.check.as_ref()) {
        Some(v1::health::Check::Http(check)) => check.path.clone(),
        _ => String::new(),
    };
    let command = spec.command.iter().flat_map(|command| &command.items).map(|word| widgets::quote(word));
    [
        ("memory", "Memory", Bytes(spec.memory_bytes).to_string()),
        ("cpu", "Reserved CPU, in cores", (spec.cpu_milli as f64 / 1000.0).to_string()),
        ("port", "Port", spec.port.map(|port| port.to_string()).unwrap_or_default()),
        ("health", "Health check path", health),
        ("command", "Command", Vec::from_iter(command).join(" ")),
    ]
}

fn unset_settings(form: &mut Form) -> Declared {
    let app = form.app();
    form.name("Reset", &format!("settings of {app}"), "app unset");
    let context = form.context();
    let edits = context.app(&app).into_iter().flat_map(|status| &status.edits);
    let field = form.input("unset", "Keys to return to their defaults").hint("such as web.cpu_max");
    let field = field.suggest(edits.filter_map(|edit| edit.split(' ').next()));
    let unset = arguments(&field.required().value(), form, "KEY");
    Ok(edit(form, v1::EditRequest { app, unset, ..Default::default() }))
}

fn change_visibility(form: &mut Form) -> Declared {
    let app = form.app();
    let is_public = !form.parameter("public").is_empty();
    let word = if is_public { "public" } else { "private" };
    form.name(&format!("Make {word}"), &app, "app set");
    form.title = format!("Make {app} {word}");

    form.summary(match is_public {
        true => format!("Gives {app} a public address."),
        false => format!("Removes the public address of {app}, so that only other apps reach it."),
    });
    form.undo("visibility", &[("app", app.as_str()), ("public", if is_public { "" } else { "on" })]);

    let assignment = format!("public={is_public}");
    form.argument(&assignment);
    Ok(edit(form, v1::EditRequest { app, set: vec![assignment], ..Default::default() }))
}

fn edit(form: &mut Form, request: v1::EditRequest) -> Work {
    let options = options(form);
    call(rpc::edits::SET, v1::EditRequest { options: Some(options), ..request }, outcome)
}

fn options(form: &mut Form) -> v1::EditOptions {
    let mut options =
        v1::EditOptions { wait_ms: ROLLOUT_WAIT_MS, force: form.supersede(), ..Default::default() };
    for id in consents::accepted_with(form, "--yes") {
        options.accept(&id);
    }
    options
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
    let modes = [
        ("", "With an uploaded certificate, or else an automatic one"),
        ("auto", "With an automatic certificate"),
        ("manual", "With an uploaded certificate"),
        ("off", "Off"),
    ];
    request.tls = form.input("tls", "HTTPS").choices(&modes).option("--tls");
    if let [host] = request.hosts.as_slice() {
        form.undo("domain-remove", &[("app", app.as_str()), ("host", host.as_str())]);
    }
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
        div class="dim" { (view::message(&context, &reply.notes.join("\n"))) }
        (view::details(&form.command()))
        div class="actions" {
            button type="button" data-close data-focus { "Close" }
            button type="button" class="primary" data-download="nodectl.toml" { "Download" }
        }
    } })))
}
