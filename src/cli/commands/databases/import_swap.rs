//! `db import -- --clean`: feeds the dump to the server's operation, which loads it beside the database and swaps.

use super::operation::{admin_service, follow_to_end};
use super::session::Primary;
use crate::client::operation::{self, Follower};
use crate::client::{Client, request, request_within};
use crate::commands::deployments::deploy::DEPLOY_WITHIN;
use crate::failure::{Failure, from_status};
use crate::output::{Out, plain};
use nodectl_model::operation::Step;
use nodectl_proto::v1::{CancelOperationRequest, OperationRequest, StartDatabaseImportRequest};

const IN_PLACE: &str =
    "with --no-backup, --clean needs no second server, and drops only the dump's own objects";
/// The options of pg_restore that choose a part of a dump. The rest of the database must then stay.
const SELECTING_LETTERS: &str = "aILnNPstT";
const SELECTING_OPTIONS: [&str; 12] = [
    "data-only",
    "exclude-schema",
    "filter",
    "function",
    "index",
    "no-data",
    "no-schema",
    "schema-only",
    "section",
    "table",
    "trigger",
    "use-list",
];

/// The other arguments, if these ask to replace the whole database. pg_restore accepts abbreviated and combined options.
pub(super) fn without_clean(arguments: &[String]) -> Option<Vec<String>> {
    let mut has_clean = false;
    let mut others = Vec::new();
    for argument in arguments {
        if let Some(long) = argument.strip_prefix("--") {
            let name = long.split_once('=').map_or(long, |(name, _)| name);
            if SELECTING_OPTIONS.iter().any(|option| option.starts_with(name)) {
                return None;
            }
            if name.len() > 1 && "clean".starts_with(name) {
                has_clean = true;
            } else if !"if-exists".starts_with(name) {
                others.push(argument.clone());
            }
        } else if let Some(letters) = argument.strip_prefix('-') {
            // The first option with a value ends the options.
            let (flags, value) =
                letters.split_at(letters.find(|it| "dfFhjpSU".contains(it)).unwrap_or(letters.len()));
            if flags.contains(|letter| SELECTING_LETTERS.contains(letter)) {
                return None;
            }
            has_clean |= flags.contains('c');
            let rest = flags.replace('c', "") + value;
            others.extend((!rest.is_empty()).then(|| format!("-{rest}")));
        } else {
            others.push(argument.clone());
        }
    }
    has_clean.then_some(others)
}

/// Returns the result of `load`, and the name of the database that has the previous data.
pub(super) async fn replace<T>(
    out: &Out,
    client: &Client,
    name: &str,
    load: impl AsyncFnOnce(&Primary) -> anyhow::Result<T>,
) -> anyhow::Result<(T, String)> {
    let message = StartDatabaseImportRequest { tenant: String::new(), name: name.to_owned() };
    let started = admin_service(client).await?.start_import(request_within(message, DEPLOY_WITHIN)).await;
    let started = started.map_err(|status| unchanged(name, &from_status(status).to_string()))?.into_inner();
    let id = started.id.clone();
    let previous = started.destination.clone();

    let mut follower = Follower::new(out, client, started);
    let feed = async {
        while follower.operation.step != Step::RestoreData.to_string() {
            if !follower.update().await? {
                return Err(unchanged(name, &follower.operation.error).into());
            }
        }
        let loaded = load(&Primary::find(client, &previous).await?).await?;
        let message = OperationRequest { tenant: String::new(), id: id.clone() };
        admin_service(client).await?.finish_import(request(message)).await.map_err(from_status)?;
        anyhow::Ok(loaded)
    };
    let fed = tokio::select! {
        fed = Box::pin(feed) => fed,
        _ = tokio::signal::ctrl_c() => Err(Failure::new(format!("interrupted: {name} is unchanged")).into()),
    };

    // If this fails, the server undoes the operation after a minute.
    if fed.is_err() && operation::is_advancing(&follower.operation) {
        let message = CancelOperationRequest { tenant: String::new(), id, abandon: false };
        if operation::service(client).await?.cancel(request(message)).await.is_ok() {
            follower.until_over().await?;
        }
    }
    let loaded = fed?;

    follow_to_end(out, client, follower.announced()).await?;
    Ok((loaded, previous))
}

fn unchanged(name: &str, cause: &str) -> Failure {
    Failure::new(format!("nothing was imported into {name}: {}", plain(cause))).hint(IN_PLACE)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn others(arguments: &str) -> Option<String> {
        without_clean(&Vec::from_iter(arguments.split(' ').map(str::to_owned))).map(|others| others.join(" "))
    }

    #[test]
    fn clean_replaces_the_database_and_keeps_the_other_options() {
        for (arguments, expected) in [
            ("--clean", ""),
            ("--clean --if-exists --no-owner", "--no-owner"),
            ("--cl --if", ""),
            ("-cvO", "-vO"),
            ("-c -Fc", "-Fc"),
        ] {
            assert_eq!(others(arguments).as_deref(), Some(expected), "{arguments}");
        }
    }

    #[test]
    fn part_of_a_dump_never_replaces_the_database() {
        for arguments in
            ["-v", "-Fc", "-c -t orders", "-ctorders", "--clean --schema=shop", "--clean --data-only"]
        {
            assert_eq!(others(arguments), None, "{arguments}");
        }
    }
}
