//! Creates, attaches, copies, upgrades and removes managed databases.

use crate::actions::{
    Action, Declared, Form, Outcome, Work, announce, call, number, operate, optional_number,
};
use crate::identity::Right::{AppDeployer, Deployer};
use crate::pages::restorable;
use crate::{log_search, states, widgets};
use maud::html;
use nodectl_model::syntax::quantity::parse_bytes;
use nodectl_proto::{rpc, v1};
use tonic::Status;

pub(super) const ACTIONS: &[Action] = &[
    Action::new("db-create", Deployer, create).without_dry_run(),
    Action::reading("db-attach", Deployer, |form| Box::pin(attach(form))),
    Action::new("db-detach", Deployer, detach).destructive(),
    Action::new("db-backup", AppDeployer, back_up).without_dry_run(),
    Action::new("db-fork", Deployer, fork).without_dry_run(),
    Action::reading("db-restore", AppDeployer, |form| Box::pin(restore(form))),
    Action::new("db-upgrade", AppDeployer, upgrade).destructive(),
    Action::new("db-password", AppDeployer, change_password),
    Action::new("db-kill", AppDeployer, end_session).destructive().urgent(),
    Action::new("db-remove", Deployer, remove).destructive(),
];

fn create(form: &mut Form) -> Declared {
    form.name("Create", "a database", "db add");
    let engine = form.input("engine", "Engine").among(&["postgres", "valkey"]).argument();
    let name = form.input("name", "Name").hint("main").required().argument();
    let memory = form.input("memory", "Memory").hint("such as 1GB").option("--memory");
    let members = form
        .input("members", "Members; 3 fail over")
        .hint("automatic")
        .among(&["", "1", "3"])
        .option("--members");
    let image = form.input("image", "Image").hint("the official one").option("--image");
    let label = "Start on the undeleted volumes of the removed database of this name";
    let reuse_volumes = form.consent("--reuse-volumes", label);

    let memory_bytes = (!memory.is_empty()).then(|| parse_bytes(&memory)).transpose();
    let outcome = moved(format!("Creating {name}."), &name);
    let request = v1::CreateDatabaseRequest {
        name,
        engine,
        image,
        reuse_volumes,
        members: optional_number("the number of members", &members)?,
        memory_bytes: memory_bytes
            .map_err(|problem| Status::invalid_argument(format!("invalid memory: {problem}")))?,
        ..Default::default()
    };
    Ok(call(rpc::databases::CREATE, request, |_| outcome))
}

fn moved(message: String, database: &str) -> Outcome {
    Outcome::Moved(message, format!("/ui/databases/{database}"))
}

async fn attach(form: &mut Form) -> Declared {
    let context = form.context();
    let name = if context.field("name").is_empty() {
        let names: Vec<String> = context.databases("").await?.into_iter().map(|it| it.name).collect();
        form.input("name", "Database").among(&names).value()
    } else {
        form.parameter("name")
    };
    form.name("Attach", if context.field("name").is_empty() { "a database" } else { &name }, "db attach");
    form.argument(&name);

    let apps = context.apps().iter().filter(|status| !status.is_database).map(states::app_name);
    let app = match context.field("app") {
        "" => form.input("app", "App, which need not be deployed yet").suggest(apps).required().option("-a"),
        _ => form.app(),
    };
    let request = v1::AttachDatabaseRequest {
        name: name.clone(),
        app: app.clone(),
        variable: form
            .input("variable", "Variable")
            .hint("DATABASE_URL, or REDIS_URL for Valkey")
            .option("--as"),
        replace: form.switch("--replace", "Detach the database that has this variable now"),
        roll: form.roll(),
        ..Default::default()
    };
    Ok(call(rpc::databases::ATTACH, request, move |reply| {
        Outcome::changed(
            reply.changed,
            format!("Attached {name} to {app} as {}.", reply.variable),
            &reply.apps,
        )
    }))
}

fn detach(form: &mut Form) -> Declared {
    let name = form.subject("Detach", "name", "db detach");
    let app = form.app();
    form.title = format!("Detach {name} from {app}");
    let message = format!("Detached {name} from {app}.");
    let request = v1::AttachDatabaseRequest { name, app, roll: form.roll(), ..Default::default() };
    Ok(call(rpc::databases::DETACH, request, |reply| Outcome::changed(reply.changed, message, &reply.apps)))
}

/// Listing a database's backups first uploads its newest WAL.
fn back_up(form: &mut Form) -> Declared {
    let name = form.subject("Back up", "name", "db backups");
    let request = v1::ListDatabaseArchivesRequest { name: name.clone(), ..Default::default() };
    Ok(call(rpc::database_archives::LIST, request, move |archives| {
        Outcome::Done(match archives.windows.last() {
            _ if !archives.problem.is_empty() => {
                format!("warning: {name} is not backed up: {}", archives.problem)
            }
            Some(window) => format!("{name} is backed up until {}.", widgets::rfc_3339(window.until_ms)),
            None => format!("warning: the first full backup of {name} has not finished"),
        })
    }))
}

fn fork(form: &mut Form) -> Declared {
    let name = form.subject("Fork", "name", "db fork");
    let new_name = form.input("new", "New database").initial(&format!("{name}-copy")).required().argument();
    let outcome = moved(format!("Forking {name} into {new_name}."), &new_name);
    let request = v1::CopyDatabaseRequest { name, new_name, ..Default::default() };
    Ok(call(rpc::database_archives::FORK, request, |_| outcome))
}

async fn restore(form: &mut Form) -> Declared {
    let context = form.context();
    let name = form.subject("Restore", "name", "db restore");
    if !form.is_posted {
        let request = v1::ListDatabaseArchivesRequest { name: name.clone(), ..Default::default() };
        // It reads the store, which may take longer than a page waits.
        let archives = context.client.write(rpc::database_archives::LIST, request).await?;
        if archives.windows.is_empty() && (!name.is_empty() || archives.names.is_empty()) {
            return Err(Status::not_found(format!(
                "There is no backup to restore yet. {}",
                archives.problem
            )));
        }
        if name.is_empty() {
            let choices = html! { @for name in &archives.names {
                p { (context.button(name, "db-restore", &[("name", name.as_str())])) }
            } };
            return Ok(Work::View(Outcome::report("Restore the backups of", choices)));
        }
        form.show(html! {
            @if !archives.problem.is_empty() { p class="banner" { (widgets::prose(&archives.problem)) } }
            @for it in &archives.windows {
                p class="dim" { (restorable(it.from_ms, Some(it.until_ms))) }
            }
        });
    }

    let at = form.input("at", "Your local time, or empty for the latest").local_time().value();
    let at_ms = log_search::time_ms(&at, context.field("zone"))?;
    form.option("--at", &at_ms.map(widgets::rfc_3339).unwrap_or_default());
    form.tie("--at", "change", "Your local time");
    let request = v1::CopyDatabaseRequest {
        name: name.clone(),
        at_us: at_ms.map(|at_ms| at_ms * 1000),
        accept_data_loss: form.consent("--accept-data-loss", "Stop at a gap in the backups"),
        ..Default::default()
    };

    let initial = if context.is_database(&name) { format!("{name}-restored") } else { String::new() };
    let field =
        form.input("new", "New database").initial(&initial).hint("the same name, if that was removed");
    let new_name = Some(field.value()).filter(|new| !new.is_empty()).unwrap_or_else(|| name.clone());

    let mut choices = vec![""];
    choices.extend(context.apps().iter().filter(|status| status.is_database).map(states::app_name));
    let replaced = form.input("replace", "Or replace the data of").hint("none").among(&choices).value();
    if form.flag("--keep-name", !replaced.is_empty()) {
        let new_name = if replaced == name { String::new() } else { replaced };
        form.option("--name", &new_name);
        let request = v1::CopyDatabaseRequest { replaces_new: !new_name.is_empty(), new_name, ..request };
        return Ok(operate(rpc::database_admin::RESTORE, request, "Started"));
    }

    form.option("--name", &new_name);
    form.tie("--name", "change", "New database");
    let request = v1::CopyDatabaseRequest { new_name: new_name.clone(), ..request };
    Ok(call(rpc::database_archives::RESTORE, request, move |reply| {
        moved(
            format!("Restoring {name} as of {} into {new_name}.", widgets::rfc_3339(reply.as_of_ms)),
            &new_name,
        )
    }))
}

fn upgrade(form: &mut Form) -> Declared {
    let name = form.subject("Upgrade", "name", "db upgrade");
    let image = form.input("image", "Image").hint("such as postgres:19").required().option("--image");
    let new_name = form.input("new", "New name").hint("empty keeps the name").option("--into");
    let keep_name = form.flag("--keep-name", new_name.is_empty());
    let request = v1::UpgradeDatabaseRequest { tenant: String::new(), name, image, new_name, keep_name };
    Ok(operate(rpc::database_admin::UPGRADE, request, "Started"))
}

fn change_password(form: &mut Form) -> Declared {
    let name = form.subject("Change", "name", "db password");
    form.title = format!("Change the password of {name}");
    let now = form.switch("--now", "Revoke the old password first");
    let request = v1::ChangeDatabasePasswordRequest { name, now, ..Default::default() };
    Ok(operate(rpc::database_admin::CHANGE_PASSWORD, request, "Started"))
}

fn end_session(form: &mut Form) -> Declared {
    let name = form.subject("End session", "name", "db kill");
    let pid = form.subject("End session", "pid", "db kill");
    let message = format!("Ended session {pid} of {name}.");
    let request =
        v1::EndDatabaseSessionRequest { tenant: String::new(), name, pid: number("the session", &pid)? };
    Ok(announce(rpc::databases::END_SESSION, request, message))
}

fn remove(form: &mut Form) -> Declared {
    let name = form.subject("Remove", "name", "db rm");
    form.confirm_by_typing(&name);
    let outcome = Outcome::Moved(format!("Removing {name}."), widgets::url("databases", &[]));
    Ok(call(rpc::databases::REMOVE, v1::RemoveDatabaseRequest { name, ..Default::default() }, |_| outcome))
}
