//! `db password`: replaces the password of the app's role, and rolls its apps out.
//!
//! ```text
//! create a temporary role ─► roll the apps to it ─► change the password ─► roll them back ─► drop the role
//! ```
//! Every run has a role of its own, so an interrupted one leaves all apps with a login that works.

use super::session::Primary;
use super::{failure, follow_apps, parse_name, service, users};
use crate::client::{Client, request};
use crate::failure::Failure;
use crate::output::{Out, OutputArguments};
use anyhow::Context;
use clap::Args;
use nodectl_base::clock;
use nodectl_model::database::login::{self, TEMPORARY_USER_PREFIX};
use nodectl_model::database::{APP_DATABASE, APP_USER};
use nodectl_proto::v1::{DatabaseLogin, RolledApp, SetDatabaseLoginRequest};
use std::process::ExitCode;

#[derive(Args, Debug)]
pub struct PasswordArguments {
    /// The database
    #[arg(value_parser = parse_name)]
    name: String,
    /// Revoke the old password at once; apps cannot open connections until they are rolled out
    #[arg(long)]
    now: bool,
    /// Replace the password of this `db user` instead, at once, and print its URL
    #[arg(long, value_parser = users::parse_user)]
    user: Option<String>,
    #[command(flatten)]
    output: OutputArguments,
}

pub async fn run(args: PasswordArguments, client: &Client) -> anyhow::Result<ExitCode> {
    let (out, name) = (Out::new(args.output).surviving_reader(), &args.name);
    if let Some(user) = &args.user {
        return users::replace_password(&out, client, name, user).await.map(|()| ExitCode::SUCCESS);
    }

    let new = new_login(APP_USER.to_owned());
    set_login(client, name, &new, true).await?;

    if !args.now {
        let temporary =
            new_login(format!("{TEMPORARY_USER_PREFIX}{}", hex::encode(clock::random_bytes::<4>())));
        execute(client, name, create_role(&temporary)).await?;
        out.note("moving the apps to a temporary login");
        roll_out(&out, client, name, &temporary, "the old password still works").await?;
    }

    let changed_at =
        execute(client, name, format!("{} SELECT now();", login::apply(APP_USER, &new.password))).await?;
    if args.now {
        end_sessions(&out, client, name, &opened_before(&changed_at)).await?;
    }

    out.note("moving the apps to the new password");
    roll_out(&out, client, name, &new, "the old password no longer works").await?;
    let old = format!("usename ~ '^{TEMPORARY_USER_PREFIX}' OR {}", opened_before(&changed_at));
    end_sessions(&out, client, name, &old).await?;
    execute(client, name, drop_temporary_roles()).await?;

    match out.is_json() {
        true => out.json_line(&serde_json::json!({ "name": name, "changed": true }))?,
        false => out.line(format!("{name} has a new password"))?,
    }
    Ok(ExitCode::SUCCESS)
}

fn new_login(user: String) -> DatabaseLogin {
    DatabaseLogin { user, password: hex::encode(clock::random_bytes::<16>()) }
}

async fn set_login(
    client: &Client,
    name: &str,
    login: &DatabaseLogin,
    dry_run: bool,
) -> anyhow::Result<Vec<RolledApp>> {
    let (name, login) = (name.to_owned(), Some(login.clone()));
    let message = SetDatabaseLoginRequest { tenant: String::new(), name, login, dry_run };
    Ok(service(client).await?.set_login(request(message)).await.map_err(failure)?.into_inner().apps)
}

/// `status` describes the database if this fails.
async fn roll_out(
    out: &Out,
    client: &Client,
    name: &str,
    login: &DatabaseLogin,
    status: &str,
) -> anyhow::Result<()> {
    let apps = set_login(client, name, login, false).await?;
    if follow_apps(out, client, &apps).await? {
        return Ok(());
    }
    let hint = format!("correct the cause, and run `nodectl db password {name}` again");
    Err(Failure::new(format!("not all apps of {name} were rolled out, and {status}")).hint(hint).into())
}

fn create_role(DatabaseLogin { user, password }: &DatabaseLogin) -> String {
    format!("BEGIN; {} {} COMMIT;", create_app_alias(user), login::apply(user, password))
}

/// Creates a role whose sessions act as the app's role and have its settings, so that role owns what they create.
pub(super) fn create_app_alias(role: &str) -> String {
    format!(
        "CREATE ROLE {role} IN ROLE {APP_USER};
         INSERT INTO pg_db_role_setting SELECT setdatabase, '{role}'::regrole, setconfig
             FROM pg_db_role_setting WHERE setrole = '{APP_USER}'::regrole;
         ALTER ROLE {role} SET role = {APP_USER};"
    )
}

/// The condition for the sessions that the old password has opened.
fn opened_before(changed_at: &str) -> String {
    format!("usename = '{APP_USER}' AND client_port > 0 AND backend_start < '{changed_at}'")
}

async fn end_sessions(out: &Out, client: &Client, name: &str, condition: &str) -> anyhow::Result<()> {
    let ended = users::end_sessions(out, client, &Primary::find(client, name).await?, condition).await;
    ended.with_context(|| format!("could not end the old sessions; run `nodectl db password {name}` again"))
}

/// Includes those of interrupted runs.
fn drop_temporary_roles() -> String {
    format!(
        "SELECT format('ALTER ROLE %I NOLOGIN', rolname),
             format('REASSIGN OWNED BY %1$I TO {APP_USER}; DROP OWNED BY %1$I; DROP ROLE %1$I', rolname)
             FROM pg_roles WHERE rolname ~ '^{TEMPORARY_USER_PREFIX}' \\gexec"
    )
}

async fn execute(client: &Client, name: &str, script: String) -> anyhow::Result<String> {
    let output = Primary::find(client, name).await?.script(client, APP_DATABASE, &script).await;
    output.with_context(|| {
        format!("could not change the roles of {name}; run `nodectl db password {name}` again")
    })
}
