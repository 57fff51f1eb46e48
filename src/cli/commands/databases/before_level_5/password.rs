//! `db password`: replaces the password of the app's role, and rolls its apps out.
//!
//! ```text
//! create a temporary role ─► roll the apps to it ─► change the password ─► roll them back ─► drop the role
//! ```
//! Every run has a role of its own, so an interrupted one leaves all apps with a login that works.

use crate::client::{Client, request};
use crate::commands::databases::session::Primary;
use crate::commands::databases::{follow_apps, service};
use crate::failure::{Failure, from_status};
use crate::output::Out;
use anyhow::Context;
use nodectl_base::clock;
use nodectl_model::database::admin::MAINTENANCE;
use nodectl_model::database::login::{self, TEMPORARY_USER_PREFIX};
use nodectl_model::database::{APP_DATABASE, APP_USER, admin};
use nodectl_proto::v1::{DatabaseLogin, RolledApp, SetDatabaseLoginRequest};

pub async fn run(out: &Out, client: &Client, name: &str, now: bool) -> anyhow::Result<()> {
    let new = new_login(APP_USER.to_owned());
    set_login(client, name, &new, true).await?;

    if !now {
        let temporary =
            new_login(format!("{TEMPORARY_USER_PREFIX}{}", hex::encode(clock::random_bytes::<4>())));
        execute(client, name, admin::create_temporary_role(&temporary.user, &temporary.password)).await?;
        out.note("moving the apps to a temporary login");
        roll_out(out, client, name, &temporary, "the old password still works").await?;
    }

    let changed_at =
        execute(client, name, format!("{} SELECT now();", login::apply(APP_USER, &new.password))).await?;
    if now {
        end_sessions(out, client, name, &admin::opened_before(&changed_at)).await?;
    }

    out.note("moving the apps to the new password");
    roll_out(out, client, name, &new, "the old password no longer works").await?;
    let old = format!("usename ~ '^{TEMPORARY_USER_PREFIX}' OR {}", admin::opened_before(&changed_at));
    end_sessions(out, client, name, &old).await?;
    execute(client, name, admin::drop_roles(TEMPORARY_USER_PREFIX)).await?;
    Ok(())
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
    Ok(service(client).await?.set_login(request(message)).await.map_err(from_status)?.into_inner().apps)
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

async fn end_sessions(out: &Out, client: &Client, name: &str, condition: &str) -> anyhow::Result<()> {
    let ended = end_sessions_on_members(out, client, &Primary::find(client, name).await?, condition).await;
    ended.with_context(|| format!("could not end the old sessions; run `nodectl db password {name}` again"))
}

async fn execute(client: &Client, name: &str, script: String) -> anyhow::Result<String> {
    let output = Primary::find(client, name).await?.script(client, APP_DATABASE, &script).await;
    output.with_context(|| {
        format!("could not change the roles of {name}; run `nodectl db password {name}` again")
    })
}

/// Ends the sessions on all members that meet a condition on `pg_stat_activity`.
async fn end_sessions_on_members(
    out: &Out,
    client: &Client,
    primary: &Primary,
    condition: &str,
) -> anyhow::Result<()> {
    let script = admin::end_sessions(condition);
    primary.script(client, MAINTENANCE, &script).await?;

    // One that is unreachable must not keep a password from being revoked.
    for standby in primary.standbys() {
        if let Err(error) = standby.script(client, MAINTENANCE, &script).await {
            out.note(format!("warning: old sessions on a standby may still be open: {error}"));
        }
    }
    Ok(())
}
