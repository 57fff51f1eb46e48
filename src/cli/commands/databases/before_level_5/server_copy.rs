//! Copies a whole Postgres server into a new one: its roles, and all its databases with their settings.

use crate::client::Client;
use crate::commands::databases::session::Primary;
use crate::failure::Failure;
use crate::output::{Out, plain};
use nodectl_model::database::admin::{
    self, COUNT_ROWS, DATABASES, LogicalDatabase, MAINTENANCE, OTHER_SETTINGS,
};

pub(super) async fn list_databases(
    client: &Client,
    server: &Primary,
) -> anyhow::Result<Vec<LogicalDatabase>> {
    Ok(serde_json::from_str(&server.script(client, MAINTENANCE, DATABASES).await?)?)
}

/// `old` must be closed. Fails unless every table has as many rows in `new`.
pub(super) async fn copy(
    out: &Out,
    client: &Client,
    (old, new): (&Primary, &Primary),
    databases: &[LogicalDatabase],
) -> anyhow::Result<()> {
    copy_roles(client, old, new).await?;
    let existing = list_databases(client, new).await?;

    for database in databases {
        let name = &database.name;
        out.note(format!("copying database {}", plain(name)));
        if let Some(script) = database.drop_from(&existing) {
            new.script(client, MAINTENANCE, &script).await?;
        }
        old.pipe(client, database.dump_command(), new, database.load_command()).await?;

        let copied = new.script(client, name, &format!("ANALYZE; {COUNT_ROWS}")).await?;
        admin::compare(name, &old.script(client, name, COUNT_ROWS).await?, &copied)
            .map_err(|problem| Failure::new(plain(&problem)))?;
    }

    new.script(client, MAINTENANCE, &old.script(client, MAINTENANCE, OTHER_SETTINGS).await?).await?;
    let subscriptions = new.script(client, MAINTENANCE, admin::SUBSCRIPTIONS).await?;
    if !subscriptions.is_empty() {
        out.note(format!("warning: these subscriptions are disabled in the copy: {}", plain(&subscriptions)));
    }
    new.script(client, MAINTENANCE, &admin::open(databases)).await.map(drop)
}

async fn copy_roles(client: &Client, old: &Primary, new: &Primary) -> anyhow::Result<()> {
    let mut dump = Vec::new();
    if old.run(client, admin::dump_roles_command(), drop, &mut dump).await? != 0 {
        return Err(Failure::new("could not dump the roles; the cause is above").into());
    }

    let existing = new.script(client, MAINTENANCE, admin::ROLES).await?;
    let script = admin::adapt_roles(&String::from_utf8_lossy(&dump), &existing.lines().collect());
    new.script(client, MAINTENANCE, &script).await.map(drop)
}
