//! `nodectl backups`: scheduled backups to a store. `store.rs` sets them up, `list.rs` shows them, and
//! `operations.rs` runs, verifies, restores and deletes them.

mod credentials;
mod drill;
mod list;
pub(crate) mod operations;
pub(crate) mod store;

pub(crate) use list::{Overview, describe_overview};

use crate::client::{Channel, Client};
use crate::output::{OutputArguments, OutputOnly};
use crate::target::parse_app;
use clap::{Args, Subcommand};
use nodectl_proto::v1::backups_client::BackupsClient;
use std::process::ExitCode;

type Backups = BackupsClient<Channel>;

#[derive(Subcommand, Debug)]
pub enum Verb {
    /// Turn backups on, or change their store, credentials or defaults
    #[command(
        after_help = "Examples:\n  nodectl backups set --store s3://acme-backups/prod --region eu-central-1\n  \
        nodectl backups set --store s3://backups/prod --endpoint https://s3.example.com --credentials keys.env\n  \
        nodectl backups set --store /mnt/nfs/backups\n  nodectl backups set --schedule hourly --retention 90d"
    )]
    Set(Box<store::SetArguments>),
    /// Show each volume's last backup, and what is failing
    #[command(after_help = "Examples:\n  nodectl backups show\n  nodectl backups show shop")]
    Show(list::ListArguments),
    /// List backups
    #[command(alias = "list", after_help = "Examples:\n  nodectl backups ls\n  nodectl backups ls shop/data")]
    Ls(list::ListFromArguments),
    /// Back up now, and wait for the result
    #[command(after_help = "Examples:\n  nodectl backups run\n  nodectl backups run shop/data")]
    Run(operations::RunArguments),
    /// Read all data in the store, and report damaged backups
    #[command(after_help = "Examples:\n  nodectl backups verify\n  nodectl backups verify shop/data")]
    Verify(operations::RunArguments),
    /// Replace a volume with a backup; the replaced data moves to the trash
    #[command(after_help = "Examples:\n  nodectl backups restore shop/data\n  \
        nodectl backups restore shop/data --at 'yesterday 18:00'\n  \
        nodectl backups restore shop/data --to shop-staging/data\n  nodectl backups restore --lost node-2")]
    Restore(operations::RestoreArguments),
    /// Start an app on its newest backups in a scratch instance without a network, and check it
    #[command(after_help = "Examples:\n  nodectl backups drill db\n  nodectl backups drill db --last")]
    Drill(drill::DrillArguments),
    /// Delete a volume's backups from the store
    #[command(
        after_help = "Examples:\n  nodectl backups rm shop/data --id 5f3a09c1\n  nodectl backups rm old/data --all"
    )]
    Rm(operations::RemoveArguments),
    /// Print the password that opens the backups with restic
    #[command(after_help = "Example:\n  export RESTIC_PASSWORD=$(nodectl backups password)")]
    Password(OutputOnly),
    /// Stop making and expiring backups; existing ones can still be restored
    #[command(after_help = "Example:\n  nodectl backups off")]
    Off(OutputOnly),
    /// Write an encrypted backup of the cluster's state and keys
    #[command(after_help = "Examples:\n  nodectl backups export shop-2026-11.nodectl-backup\n  \
        nodectl backups export - | ssh vault 'cat > today.nodectl-backup'\n  nodectl backups export --new-key")]
    Export(crate::commands::nodes::backup::BackupArguments),
}

#[derive(Args, Debug)]
pub struct Selection {
    /// APP, APP/NAME, or APP/NAME.N for a single instance's volume
    #[arg(value_name = "VOLUME")]
    volume: Option<String>,
    /// App name (alternative to the APP/ prefix)
    #[arg(short, long, value_parser = parse_app)]
    app: Option<String>,
    #[command(flatten)]
    output: OutputArguments,
}

impl Selection {
    /// Empty if nothing is named.
    fn qualified(&self) -> String {
        match (&self.app, &self.volume) {
            (Some(app), Some(volume)) if !volume.starts_with(&format!("{app}/")) => format!("{app}/{volume}"),
            (app, volume) => volume.clone().or_else(|| app.clone()).unwrap_or_default(),
        }
    }
}

pub async fn run(verb: Verb, client: Client) -> anyhow::Result<ExitCode> {
    match verb {
        Verb::Set(args) => store::set(*args, &client).await?,
        Verb::Password(args) => store::password(args, &client).await?,
        Verb::Off(args) => store::turn_off(args, &client).await?,
        Verb::Show(args) => list::status(args, &client).await?,
        Verb::Ls(args) => list::list(args, &client).await?,
        Verb::Run(args) => return operations::run(args, &client).await,
        Verb::Verify(args) => return operations::verify(args, &client).await,
        Verb::Restore(args) => return operations::restore(args, &client).await,
        Verb::Drill(args) => return drill::run(args, client).await,
        Verb::Export(args) => crate::commands::nodes::backup::run(args, client).await?,
        Verb::Rm(args) => return operations::remove(args, &client).await,
    }
    Ok(ExitCode::SUCCESS)
}

async fn connect(client: &Client) -> anyhow::Result<Backups> {
    Ok(BackupsClient::new(client.channel().await?))
}

/// `shop/data.1`, after its tenant unless that is the default one.
fn with_tenant(tenant: &str, name: &str) -> String {
    if matches!(tenant, "" | "default") { name.to_owned() } else { format!("{tenant}/{name}") }
}
