//! Sets and unsets an app's variables, and secrets.

use crate::actions::{Action, Declared, Form, Outcome, call};
use crate::identity::Right::{AppDeployer, Deployer};
use crate::states;
use nodectl_model::syntax::text::without_mark;
use nodectl_proto::{rpc, v1};
use std::collections::BTreeMap;
use tonic::Status;

pub(super) const ACTIONS: &[Action] = &[
    Action::reading("config-set", AppDeployer, |form| Box::pin(set(form))),
    Action::reading("config-unset", AppDeployer, |form| Box::pin(unset(form))).destructive(),
    Action::new("variables", AppDeployer, import),
    Action::new("app-secret", AppDeployer, set_app_secret),
    Action::new("secret-set", Deployer, set_secret),
];

/// A message counts more variables than these.
const NAMES_MAX: usize = 4;

async fn set(form: &mut Form) -> Declared {
    let context = form.context();
    let app = form.app();
    let name = form.parameter_or_input("name", "Name");
    form.name("Set", &format!("{name} of {app}"), "config set");

    let config = context.read(rpc::config::SHOW, v1::ShowConfigRequest { key: key(&app) }).await?;
    let current = config.values.iter().find(|it| it.variable == name);
    let current = current.and_then(|it| if it.is_secret { it.password.as_ref() } else { Some(&it.value) });
    let value = form.input("value", "Value").lines(3).initial(current.map_or("", String::as_str)).verbatim();
    form.argument(&format!("{name}={value}"));

    let message = format!("Changed {name}.");
    let set = BTreeMap::from([(name, value)]);
    let request = v1::ChangeConfigRequest { key: key(&app), set, roll: form.roll(), ..Default::default() };
    Ok(call(rpc::config::CHANGE, request, |reply| Outcome::changed(reply.changed, message, &reply.apps)))
}

async fn unset(form: &mut Form) -> Declared {
    let name = form.subject("Unset", "name", "config unset");
    let app = form.app();
    let message = format!("Unset {name}.");

    // The API unsets the deployed value too if it gets the name twice.
    let mut unset = vec![name.clone()];
    let label = "Return to the value that the app was deployed with";
    if covers_deployed_value(form, &app, &name).await? && !form.checkbox("reset", label, false) {
        form.argument(&name);
        unset.push(name);
    }
    let request = v1::ChangeConfigRequest { key: key(&app), unset, roll: form.roll(), ..Default::default() };
    Ok(call(rpc::config::CHANGE, request, |reply| Outcome::changed(reply.changed, message, &reply.apps)))
}

/// Whether the app's config overrides a value from its manifest, or from the form of New app.
async fn covers_deployed_value(form: &Form, app: &str, name: &str) -> Result<bool, Status> {
    let context = form.context();
    let spec = context.app(app).and_then(states::spec);
    let is_deployed = spec.is_some_and(|spec| match &spec.config {
        Some(config) => config.manifest.contains_key(name) || config.manifest_secrets.contains_key(name),
        None => spec.env.contains_key(name),
    });
    if !is_deployed {
        return Ok(false);
    }

    let config = context.read(rpc::config::SHOW, v1::ShowConfigRequest { key: key(app) }).await?;
    Ok(config.values.iter().any(|it| it.variable == name && it.origin == "config set"))
}

fn import(form: &mut Form) -> Declared {
    let app = form.app();
    let field = form.input("variables", "Variables").hint("KEY=value, one a line, or a JSON object");
    let text = field.lines(8).required().verbatim();
    let is_secret = form.checkbox("secret", "Store them as secrets: encrypted, and never shown again", true);
    form.name(
        "Add",
        &format!("variables to {app}"),
        if is_secret { "secret import" } else { "config import" },
    );
    form.argument(".env");
    let roll = form.roll();

    let mut variables = parse(&text)?;
    // Alone, it is refused with the reason.
    let skips_port = variables.len() > 1 && variables.remove("PORT").is_some();
    if skips_port {
        form.warn("skipping PORT, which is always the port of the process");
    }
    if variables.is_empty() {
        form.object("The text has no KEY=value line.".to_owned());
    }
    let outcome = move |names: Vec<String>, apps: Vec<v1::RolledApp>| {
        let set =
            if names.len() > NAMES_MAX { format!("{} variables", names.len()) } else { names.join(", ") };
        let note = if skips_port { "\nSkipped PORT." } else { "" };
        Outcome::changed(!names.is_empty(), format!("Set {set}.{note}"), &apps)
    };

    if is_secret {
        let request = v1::SetAppSecretRequest { app, variables, roll, ..Default::default() };
        return Ok(call(rpc::edits::SET_SECRET, request, move |it| outcome(it.changed_variables, it.apps)));
    }
    let request = v1::ChangeConfigRequest {
        key: key(&app),
        set: variables,
        roll,
        is_import: true,
        ..Default::default()
    };
    Ok(call(rpc::config::CHANGE, request, move |it| outcome(it.changed_variables, it.apps)))
}

fn set_app_secret(form: &mut Form) -> Declared {
    let app = form.app();
    let (variable, value) = secret_fields(form);
    let message = format!("Changed {variable}.");
    let request = v1::SetAppSecretRequest { app, variable, value, roll: form.roll(), ..Default::default() };
    Ok(call(rpc::edits::SET_SECRET, request, |reply| Outcome::changed(reply.changed, message, &reply.apps)))
}

fn set_secret(form: &mut Form) -> Declared {
    let (name, value) = secret_fields(form);
    let deploy = form.switch("--deploy", "Deploy the apps that use it");
    form.flag("--detach", deploy);
    let when = if deploy { "now" } else { "with their next deploy" };
    form.summary(format!("Sets the secret {name}. The apps that use it get it {when}."));
    let roll = Some(v1::RollRequest { deploy, force: form.supersede(), ..Default::default() });

    let request = v1::SetSecretRequest { tenant: String::new(), name: name.clone(), value, roll };
    Ok(call(rpc::secrets::SET, request, move |reply| {
        Outcome::changed(true, format!("Secret {name} is at version {}.", reply.version), &reply.apps)
    }))
}

/// A secret's name and value. As in the CLI, one trailing newline is not part of the value.
fn secret_fields(form: &mut Form) -> (String, Vec<u8>) {
    let name = form.parameter_or_input("name", "Name");
    form.name("Set", &format!("secret {name}"), "secret set");
    form.argument_or(&name, "NAME");

    let field = form.input("value", "Value").hint("stored encrypted, and never shown again");
    let value = field.lines(3).secret().required().verbatim();
    (name, value.strip_suffix('\n').unwrap_or(&value).as_bytes().to_vec())
}

fn key(app: &str) -> Option<v1::ConfigKey> {
    Some(v1::ConfigKey { tenant: String::new(), owner: Some(v1::config_key::Owner::App(app.to_owned())) })
}

/// Reads a .env file, or the object that `heroku config --json` prints.
pub(in crate::actions) fn parse(text: &str) -> Result<BTreeMap<String, String>, Status> {
    let text = without_mark(text).replace("\r\n", "\n");
    let parsed = if text.trim_start().starts_with('{') {
        // The error's own text may quote a value.
        serde_json::from_str(&text)
            .map_err(|error| (error.line(), "expected a JSON object whose values are strings".to_owned()))
    } else {
        nodectl_project::dotenv::parse(&text)
    };
    parsed.map_err(|(line, problem)| {
        Status::invalid_argument(format!("line {line} of the variables: {problem}"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variables_are_read_like_a_dotenv_file() {
        let read = parse("# note\r\nexport URL=\"postgres://db/x\"\r\nA=b\r\n").unwrap();
        assert_eq!((read["URL"].as_str(), read["A"].as_str()), ("postgres://db/x", "b"));
        assert!(parse("A=b\nnot an assignment").unwrap_err().message().starts_with("line 2 "));
    }

    #[test]
    fn a_json_object_is_read_and_its_error_quotes_no_value() {
        assert_eq!(parse(" {\"A\": \"b\"}").unwrap()["A"], "b");
        assert_eq!(
            parse("{\n\"PIN\": 1234}").unwrap_err().message(),
            "line 2 of the variables: expected a JSON object whose values are strings"
        );
    }
}
