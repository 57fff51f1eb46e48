//! `db mask`, and the `--mask` of forks and restores.

use super::archive::service;
use super::parse_name;
use crate::client::{Client, request};
use crate::failure::{Failure, from_status};
use crate::output::{Out, OutputArguments};
use anyhow::Context;
use clap::{Args, ValueEnum};
use nodectl_model::database::mask::{BYTES_MAX, Mask};
use nodectl_proto::v1::SetDatabaseMaskRequest;
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

#[derive(Args, Debug)]
pub struct MaskArguments {
    /// The database
    #[arg(value_parser = parse_name)]
    name: String,
    /// The SQL file
    #[arg(required_unless_present = "rm", conflicts_with = "rm")]
    file: Option<PathBuf>,
    /// The copies that it applies to
    #[arg(long = "for", value_enum, value_name = "COPIES")]
    used_for: Copies,
    /// Remove the mask, so that later copies have all the data
    #[arg(long)]
    rm: bool,
    #[command(flatten)]
    output: OutputArguments,
}

#[derive(ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
enum Copies {
    /// The copies of this database that previews get
    Previews,
    /// The data of another database that replaces this one's
    Refreshes,
}

pub async fn run(args: MaskArguments, client: &Client) -> anyhow::Result<()> {
    let out = Out::new(args.output);
    let name = &args.name;
    let message = SetDatabaseMaskRequest {
        name: name.clone(),
        mask: args.file.as_deref().map(read).transpose()?.unwrap_or_default(),
        for_previews: args.used_for == Copies::Previews,
        remove: args.rm,
        ..Default::default()
    };
    let reply = service(client).await?.set_mask(request(message)).await.map_err(from_status)?.into_inner();

    if out.is_json() {
        return out.json(&serde_json::json!({ "name": name, "changed": reply.changed }));
    }
    let copies = match args.used_for {
        Copies::Previews => "new previews' copies",
        Copies::Refreshes => "refreshes",
    };
    out.line(format!("{copies} of {name} {}", if args.rm { "are not masked" } else { "have this mask" }))
}

/// Reads the mask for a copy of the database `name`. Fails on a server that would ignore it, and so copy everything.
pub(super) async fn read_for_copy(
    client: &Client,
    name: &str,
    file: Option<&Path>,
) -> anyhow::Result<Option<String>> {
    let Some(file) = file else { return Ok(None) };
    let mask = read(file)?;

    let check = SetDatabaseMaskRequest {
        name: name.to_owned(),
        mask: mask.clone(),
        dry_run: true,
        ..Default::default()
    };
    service(client).await?.set_mask(request(check)).await.map_err(from_status)?;
    Ok(Some(mask))
}

fn read(path: &Path) -> anyhow::Result<String> {
    let mut bytes = Vec::new();
    // Even with CRLF and a byte order mark, a longer file is too long.
    let limit = 2 * BYTES_MAX as u64 + 8;
    let read = File::open(path).and_then(|file| file.take(limit).read_to_end(&mut bytes));
    read.with_context(|| format!("could not read {}", path.display()))?;

    let invalid = |problem: &str| Failure::usage(format!("{}: {problem}", path.display()));
    let text = match std::str::from_utf8(&bytes) {
        _ if bytes.len() as u64 == limit => return Err(invalid("the mask is longer than 64 KiB").into()),
        Ok(text) => text,
        Err(_) => return Err(invalid("the mask is not UTF-8: save it in that encoding").into()),
    };
    let mask = Mask::new(text).map_err(|problem| invalid(&problem.to_string()))?;
    Ok(mask.sql().to_owned())
}
