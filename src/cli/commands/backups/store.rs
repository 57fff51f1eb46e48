//! `nodectl backups set`, `off` and `password`.

use super::connect;
use super::credentials::Settings;
use crate::client::{Client, request, request_within};
use crate::confirm;
use crate::failure::{Failure, from_status};
use crate::input::{CREDENTIAL_BYTES_MAX, read_text};
use crate::output::{Out, OutputArguments, OutputOnly, plain};
use anyhow::Context;
use clap::{Args, ValueHint};
use nodectl_model::app::backup::format_period;
use nodectl_model::backup::built_in;
use nodectl_proto::backup::RecoveryKey;
use nodectl_proto::v1;
use serde_json::{Value, json};
use std::path::PathBuf;
use std::time::Duration;

/// Every node tries the store, and retries one that does not answer.
pub(crate) const SET_WITHIN: Duration = Duration::from_secs(600);

/// The way to reach an S3 store.
#[derive(Args, Debug, Default, PartialEq)]
pub struct StoreArguments {
    /// Address of an S3-compatible service [default: $AWS_ENDPOINT_URL, or AWS]
    #[arg(long, value_name = "URL", alias = "endpoint-url")]
    endpoint: Option<String>,
    /// Region of the bucket [default: $AWS_REGION, or us-east-1]
    #[arg(long)]
    region: Option<String>,
    /// CA certificates of the endpoint, in PEM format [default: $AWS_CA_BUNDLE]
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath, alias = "ca-file")]
    ca: Option<PathBuf>,
    /// Name the bucket in the path instead of the host name [default: true with an endpoint]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
    path_style: Option<bool>,
    /// AWS credentials file, file of AWS_* variables, or - for standard input [default: $AWS_ACCESS_KEY_ID and
    /// $AWS_SECRET_ACCESS_KEY]
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath, alias = "credentials-file")]
    credentials: Option<PathBuf>,
    /// Use no keys: each node gets credentials for its machine's role from the EC2 instance metadata service
    #[arg(long, conflicts_with = "credentials")]
    machine_role: bool,
}

impl StoreArguments {
    /// Describes the store at `url`. Flags come first, then the credentials file, then the environment, which is
    /// read only if `url` names a bucket.
    pub fn request(&self, url: &str) -> anyhow::Result<v1::SetBackupStoreRequest> {
        let is_bucket = url.get(..5).is_some_and(|scheme| scheme.eq_ignore_ascii_case("s3://"));
        let url = match url.is_empty() || url == built_in::URL || url.contains(':') || url.starts_with('/') {
            true => url.to_owned(),
            false => std::fs::canonicalize(url).or_else(|_| std::path::absolute(url))?.display().to_string(),
        };

        let environment = if is_bucket { Settings::of_environment() } else { Settings::default() };
        let file = self.credentials.as_deref().map(Settings::read).transpose()?;
        let keys = file.as_ref().unwrap_or(&environment);
        let setting = |names: &[&str]| keys.get(names).or_else(|| environment.get(names));

        let bundle = setting(&["ca_bundle"]).map(PathBuf::from).filter(|path| !is_system_bundle(path));
        let ca = self.ca.clone().or(bundle);
        let ca_pem = ca.map(|path| {
            read_text(&path, CREDENTIAL_BYTES_MAX)
                .with_context(|| format!("could not read {}", path.display()))
        });
        let [access_key_id, secret_access_key, session_token] =
            if self.machine_role { Default::default() } else { keys.credentials() };
        Ok(v1::SetBackupStoreRequest {
            url,
            endpoint: self
                .endpoint
                .clone()
                .or_else(|| setting(&["endpoint_url_s3", "endpoint_url", "endpoint"])),
            region: self.region.clone().or_else(|| setting(&["region", "default_region"])),
            ca_pem: ca_pem.transpose()?,
            path_style: self.path_style,
            access_key_id,
            secret_access_key,
            session_token,
            uses_machine_role: self.machine_role,
            ..Default::default()
        })
    }
}

/// Another store to read from.
#[derive(Args, Debug)]
pub struct SourceArguments {
    /// Read from this earlier store of the cluster, without changing it (administrators only)
    #[arg(long, value_name = "STORE", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    from: Option<String>,
    #[command(flatten)]
    connection: StoreArguments,
}

impl SourceArguments {
    /// The id of the source; empty for the cluster's own store.
    pub async fn open(&self, client: &Client) -> anyhow::Result<String> {
        let Some(url) = &self.from else {
            if self.connection != StoreArguments::default() {
                return Err(
                    Failure::usage("the address and the credentials of a store need --from STORE").into()
                );
            }
            return Ok(String::new());
        };

        let mut sources = v1::backup_sources_client::BackupSourcesClient::new(client.channel().await?);
        let reply = sources.open(request_within(self.connection.request(url)?, SET_WITHIN)).await;
        Ok(reply.map_err(from_status)?.into_inner().id)
    }
}

/// `AWS_CA_BUNDLE` often names all of the system's certificates. They are too many to store, and nodes trust
/// their own system's anyway.
fn is_system_bundle(path: &std::path::Path) -> bool {
    const STORED_BYTES_MAX: u64 = 32 << 10;
    std::fs::metadata(path).is_ok_and(|file| file.len() > STORED_BYTES_MAX)
}

#[derive(Args, Debug)]
pub struct SetArguments {
    /// s3://BUCKET/PREFIX, a directory that every node has mounted, or built-in [default: the current store]
    #[arg(long, value_name = "STORE")]
    store: Option<String>,
    #[command(flatten)]
    connection: StoreArguments,
    /// When to back up, unless a manifest says otherwise: hourly, daily, 6h or a cron expression, in UTC
    /// [default: daily]
    #[arg(long)]
    schedule: Option<String>,
    /// How long to keep new backups, unless a manifest says otherwise [default: 30d, or 7d in the built-in store]
    #[arg(long, value_name = "PERIOD")]
    retention: Option<String>,
    /// Take the store from another copy of this cluster, whose backups then fail; makes a rehearsal production
    #[arg(long)]
    take_over: bool,
    /// Make a rehearsal production although the store has newer backups than its data
    #[arg(long, requires = "take_over")]
    accept_data_loss: bool,
    /// Encrypt future backups under a new key and password; the store must be a new, empty one
    #[arg(long)]
    new_key: bool,
    #[command(flatten)]
    output: OutputArguments,
}

pub async fn set(args: SetArguments, client: &Client) -> anyhow::Result<()> {
    let out = Out::new(args.output);
    if args.store.as_deref() == Some("") {
        return Err(Failure::usage("--store is empty: give s3://BUCKET/PREFIX or a directory").into());
    }

    // Generated here, so that the private key is never sent. The cluster takes it only if it has none.
    let key = RecoveryKey::generate();
    let message = v1::SetBackupStoreRequest {
        schedule: args.schedule,
        retention: args.retention,
        take_over: args.take_over,
        accept_data_loss: args.accept_data_loss,
        new_key: args.new_key,
        recovery_key: key.recipient().0.to_vec(),
        ..args.connection.request(args.store.as_deref().unwrap_or_default())?
    };
    let reply = connect(client).await?.set_store(request_within(message, SET_WITHIN)).await;
    let store = reply.map_err(from_status)?.into_inner();

    confirm::warn(&store.notes);
    let new_key = store.has_new_recovery_key.then(|| key.to_text());
    if out.is_json() {
        return out.json(&json!({ "store": to_json(&store), "recovery_key": new_key }));
    }

    out.line(format!("backups are {}", describe(&store)))?;
    if store.has_new_key {
        out.line("the store has a new key; the old one still opens every backup in the former store")?;
        out.note("`nodectl backups password` prints the new password");
    }
    if let Some(key) = new_key {
        out.line(format!("recovery key: {key}"))?;
        out.note(
            "the cluster had no recovery key; this one is shown only once, so store it outside the cluster",
        );
    }
    out.next("nodectl backups show");
    Ok(())
}

pub async fn turn_off(args: OutputOnly, client: &Client) -> anyhow::Result<()> {
    let out = Out::new(args.output);
    let reply = connect(client).await?.turn_off(request(v1::TurnOffBackupsRequest {})).await;
    let changed = reply.map_err(from_status)?.into_inner().changed;

    if out.is_json() {
        return out.json(&json!({ "changed": changed }));
    }
    out.line(if changed {
        "backups are off; existing ones stay in the store"
    } else {
        "backups are already off"
    })?;
    out.note("`nodectl backups set` turns them on");
    Ok(())
}

pub async fn password(args: OutputOnly, client: &Client) -> anyhow::Result<()> {
    let out = Out::new(args.output);
    let reply = connect(client).await?.get_password(request(v1::GetBackupPasswordRequest {})).await;
    let password = reply.map_err(from_status)?.into_inner().password;
    if out.is_json() { out.json(&json!({ "password": password })) } else { out.line(password) }
}

/// `on: s3://bucket/prefix, @daily, kept for 30d`.
pub(super) fn describe(store: &v1::BackupStoreView) -> String {
    let endpoint = if store.endpoint.is_empty() { String::new() } else { format!(" at {}", store.endpoint) };
    let retention = format_period(Duration::from_millis(store.retention_ms));
    let role = if store.uses_machine_role { " with the machine's role" } else { "" };
    plain(&match store.is_on {
        true => format!("on: {}{endpoint}{role}, {}, kept for {retention}", store.url, store.schedule),
        false if store.url.is_empty() => "off: there is no store".to_owned(),
        false => format!("off: earlier ones are in {}{endpoint}", store.url),
    })
}

pub(super) fn to_json(store: &v1::BackupStoreView) -> Value {
    let text = |text: &String| (!text.is_empty()).then(|| text.clone());
    json!({
        "url": store.url,
        "endpoint": text(&store.endpoint),
        "region": text(&store.region),
        "machine_role": store.uses_machine_role,
        "on": store.is_on,
        "schedule": store.schedule,
        "retention_seconds": store.retention_ms / 1000,
        "restic_prefix": store.restic_prefix,
    })
}
