//! Creates, attaches, copies, upgrades and removes managed databases.

use crate::actions::{
    Action, Declared, Form, Outcome, Work, announce, call, number, operate, optional_number, respond,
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
        .input("members", "Copies")
        .choices(&[
            ("", "3 if the cluster has three nodes, or else 1"),
            ("1", "1"),
            ("3", "3, which fail over"),
        ])
        .option("--members");
    let image = form.input("image", "Image").hint("the official one").option("--image");
    let kind = if engine == "valkey" { "Valkey" } else { "Postgres" };
    form.summary(format!("Creates an empty {kind} database, which you then attach to apps."));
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
    let databases = context.databases("").await?;
    let server = if context.field("name").is_empty() {
        let names: Vec<&str> = databases.iter().map(|it| it.name.as_str()).collect();
        form.input("name", "Database").among(&names).value()
    } else {
        form.parameter("name")
    };
    form.name("Attach", if context.field("name").is_empty() { "a database" } else { &server }, "db attach");

    let apps = context.apps().iter().filter(|status| !status.is_database).map(states::app_name);
    let app = match context.field("app") {
        "" => form.input("app", "App, which need not be deployed yet").suggest(apps).required().option("-a"),
        _ => form.app(),
    };

    let is_postgres = databases.iter().any(|it| it.name == server && it.engine == "postgres");
    let mut own = String::new();
    if is_postgres {
        own = form
            .input("own", "A database of its own on this server")
            .hint("none: it shares the main one")
            .value();
    }
    let name = if own.is_empty() { server } else { format!("{server}/{own}") };
    form.argument(&name);

    let has_database = databases.iter().flat_map(|it| &it.attachments).any(|it| it.app == app);
    let request = v1::AttachDatabaseRequest {
        name: name.clone(),
        app: app.clone(),
        variable: form
            .input("variable", "Variable")
            .hint("DATABASE_URL, or REDIS_URL for Valkey")
            .option("--as"),
        replace: form.switch_if(has_database, "--replace", "Detach the database that has this variable now"),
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
    form.summary(format!("Uploads the newest commits of {name} to the backup store."));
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
    let context = form.context();
    let name = form.subject("Fork", "name", "db fork");
    let new_name = form.input("new", "New database").initial(&format!("{name}-copy")).required().argument();
    form.summary(format!("Copies the present data of {name} into a new database."));

    let mut mask = None;
    if form.checkbox("is_masked", "Mask personal data in the copy", false) {
        let field = form.input("mask", "SQL that runs first, in a temporary copy");
        mask =
            Some(field.hint("UPDATE users SET email = id || '@example.com';").lines(4).required().verbatim());
        form.option("--mask", "mask.sql");
    }

    let request = v1::CopyDatabaseRequest { name, new_name, mask, ..Default::default() };
    Ok(Work::Steps(Box::pin(async move {
        let v1::CopyDatabaseRequest { name, new_name, mask, .. } = request.clone();
        if let Some(mask) = mask {
            // A server that knows no masks would copy everything.
            let check =
                v1::SetDatabaseMaskRequest { name: name.clone(), mask, dry_run: true, ..Default::default() };
            context.client.write(rpc::database_archives::SET_MASK, check).await?;
        }
        let reply = context.client.write(rpc::database_archives::FORK, request).await?;
        let outcome = moved(format!("Forking {name} into {new_name}."), &new_name);
        Ok(respond(&context, outcome.with_remarks(&context, &reply.notes, "")))
    })))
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

    let replaced = declare_target(form, &name);
    if form.flag("--keep-name", !replaced.is_empty()) {
        let new_name = if replaced == name { String::new() } else { replaced };
        form.option("--name", &new_name);
        let request = v1::CopyDatabaseRequest { replaces_new: !new_name.is_empty(), new_name, ..request };
        return Ok(operate(rpc::database_admin::RESTORE, request, "Started"));
    }

    // A removed database can have its name back.
    let initial = if context.is_database(&name) { format!("{name}-restored") } else { name.clone() };
    let new_name = form.input("new", "New database").initial(&initial).required().value();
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

/// Returns the database whose data the backups of `source` replace, or nothing for a new one.
fn declare_target(form: &mut Form, source: &str) -> String {
    let context = form.context();
    let mut choices = vec![(String::new(), "A new database".to_owned())];
    for name in context.apps().iter().filter(|status| states::is_postgres(status)).map(states::app_name) {
        choices.push((name.to_owned(), format!("{name}, in place of its present data")));
    }

    // The link of a `db restore --keep-name` names it as `new`.
    let initial = match context.field("new") {
        _ if !context.is_checked("keep_name") => "",
        "" => source,
        other => other,
    };
    form.tie("--keep-name", "change", "Restore into");
    form.input("replace", "Restore into").choices(&choices).initial(initial).value()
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
