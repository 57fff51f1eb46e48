//! `nodectl cluster restore`, from a backup file or from a backup store. `node` does the work.

use super::enrol::{How, MemberArguments, MemberOptions, member};
use crate::commands::backups::store::StoreArguments;
use crate::failure::Failure;
use crate::output::{Out, OutputArguments};
use crate::time::{At, Purpose};
use anyhow::Context;
use clap::{Args, ValueHint};
use nodectl_model::backup::{Credentials, Store};
use nodectl_proto::backup::RecoveryKey;
use std::path::{Path, PathBuf};
use std::sync::Arc;

#[derive(Args, Debug)]
pub struct RestoreArguments {
    /// File from `nodectl backups export`, or from `backups` in a server's data directory
    #[arg(value_hint = ValueHint::FilePath, required_unless_present = "from", conflicts_with = "StoreArguments")]
    pub file: Option<PathBuf>,
    /// Store of scheduled backups, as given to `nodectl backups set`: s3://BUCKET/PREFIX or a directory
    #[arg(long, value_name = "STORE", conflicts_with = "file")]
    pub from: Option<String>,
    /// File containing the recovery key from `nodectl init`, or - for standard input
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub recovery_key_file: PathBuf,
    /// File containing an earlier recovery key, for backups from before `backups export --new-key` (repeatable)
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath, conflicts_with = "file")]
    pub previous_key_file: Vec<PathBuf>,
    /// Restore the cluster and its data as of this time: "2h ago", "yesterday 18:00" or 2026-03-01T14:30:00Z
    /// [default: the newest backups]
    #[arg(long, value_name = "TIME", conflicts_with = "file", allow_hyphen_values = true,
        value_parser = |text: &str| Purpose::Cluster.parse(text))]
    pub at: Option<At>,
    /// Rehearse: only read the store, run no jobs, block the apps' egress, and leave DNS, addresses, forges, alerts
    /// and log sinks alone
    #[arg(long)]
    pub read_only: bool,
    /// Take the store even if the cluster that owns it is running, whose backups then fail
    #[arg(long, conflicts_with = "read_only")]
    pub take_over: bool,
    /// If a database's archive has a hole, restore the commits before it instead of failing
    #[arg(long, conflicts_with = "file")]
    pub accept_data_loss: bool,
    #[command(flatten)]
    pub connection: StoreArguments,
    #[command(flatten)]
    pub member: MemberArguments,
}

/// Where the backup is.
pub enum RestoreSource {
    File(PathBuf),
    Store(Box<StoreSource>),
}

/// The store of `cluster restore --from`.
pub struct StoreSource {
    /// Only its address is set.
    pub store: Store,
    pub credentials: Credentials,
    /// `None` for the newest backups.
    pub at_ms: Option<u64>,
    pub accepts_data_loss: bool,
    pub previous_keys: Vec<RecoveryKey>,
}

pub fn options(args: RestoreArguments) -> anyhow::Result<MemberOptions> {
    if let Some(url) = args.file.as_ref().and_then(|file| file.to_str()).filter(|it| it.starts_with("s3://"))
    {
        return Err(Failure::usage(format!("{url} is a store, not a file: use --from {url}")).into());
    }

    let key = read_key(&args.recovery_key_file)?;
    let source = match args.file {
        Some(file) => RestoreSource::File(std::path::absolute(file)?),
        None => {
            At::explain(args.at, "--at", &Out::new(OutputArguments::default()));
            let located = locate(&args.from.unwrap_or_default(), &args.connection, args.at.map(At::ms))?;
            let previous_keys =
                args.previous_key_file.iter().map(|file| read_key(file)).collect::<anyhow::Result<_>>()?;
            let located = StoreSource { accepts_data_loss: args.accept_data_loss, previous_keys, ..located };
            RestoreSource::Store(Box::new(located))
        }
    };
    member(
        args.member,
        How::Restore { source, key: Arc::new(key), is_rehearsal: args.read_only, takes_over: args.take_over },
    )
}

/// The key is never an argument: any local user can read those for as long as the node runs.
fn read_key(file: &Path) -> anyhow::Result<RecoveryKey> {
    let text = crate::input::read_text(file, crate::input::CREDENTIAL_BYTES_MAX)
        .with_context(|| format!("could not read {}", file.display()))?;
    Ok(text.parse::<RecoveryKey>().map_err(|error| Failure::usage(error.to_string()))?)
}

fn locate(url: &str, connection: &StoreArguments, at_ms: Option<u64>) -> anyhow::Result<StoreSource> {
    let given = connection.request(url)?;
    let mut store = Store::locate(&given.url, given.endpoint(), given.region(), given.ca_pem())
        .map_err(Failure::usage)?;
    store.path_style = given.path_style;

    let credentials = Credentials {
        access_key_id: given.access_key_id.clone(),
        secret_access_key: given.secret_access_key.clone(),
        session_token: given.session_token.clone(),
        uses_machine_role: given.uses_machine_role,
    };
    if !store.is_directory()
        && !credentials.uses_machine_role
        && (credentials.access_key_id.is_empty() || credentials.secret_access_key.is_empty())
    {
        let hint = "give --credentials FILE or --machine-role, or set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY; sudo drops them \
                    unless it is run with -E";
        return Err(Failure::usage("the bucket's credentials are missing").hint(hint).into());
    }

    Ok(StoreSource { store, credentials, at_ms, accepts_data_loss: false, previous_keys: Vec::new() })
}
