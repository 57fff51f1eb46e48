//! `db user`, through commands in the primary's container.

use crate::client::Client;
use crate::commands::databases::session::Primary;
use crate::failure::Failure;
use crate::output::Out;
use nodectl_base::clock;
use nodectl_model::database::Engine;
use nodectl_model::database::admin::{self, MAINTENANCE};
use nodectl_model::database::users::{Catalog, Statement, User, UserChange};
use nodectl_proto::v1::DatabaseUserReply;

pub async fn list(client: &Client, name: &str) -> anyhow::Result<Vec<User>> {
    Ok(read_catalog(client, name).await?.1.users)
}

pub async fn change(
    out: &Out,
    client: &Client,
    name: &str,
    user: &str,
    change: UserChange,
) -> anyhow::Result<DatabaseUserReply> {
    let (primary, catalog) = read_catalog(client, name).await?;
    let password = hex::encode(clock::random_bytes::<16>());
    for statement in catalog.plan(name, user, change, &password)? {
        match statement {
            Statement::Script { database, sql } => drop(primary.script(client, &database, &sql).await?),
            Statement::EndSessions(condition) => end_sessions(out, client, &primary, &condition).await?,
        }
    }

    let url = |host: &str| Engine::Postgres.url_of(user, host, &password);
    Ok(DatabaseUserReply {
        url: url(&primary.host),
        replica_url: url(&primary.replica_host),
        warnings: Vec::new(),
    })
}

async fn read_catalog(client: &Client, name: &str) -> anyhow::Result<(Primary, Catalog)> {
    let primary = Primary::find(client, name).await?;
    if primary.engine != Engine::Postgres {
        return Err(Failure::usage(format!("{name} is a Valkey database, which has only one login")).into());
    }
    let catalog = serde_json::from_str(&primary.script(client, MAINTENANCE, &Catalog::query()).await?)?;
    Ok((primary, catalog))
}

/// Ends the sessions on all members that meet a condition on `pg_stat_activity`.
pub(super) async fn end_sessions(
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
