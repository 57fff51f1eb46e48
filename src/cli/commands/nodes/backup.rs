//! The disaster recovery commands: `backup` and `recover`.

use crate::client::{Client, request};
use crate::failure::{Failure, from_status};
use crate::output::partial_file::PartialFile;
use crate::output::{Out, OutputArguments, print_warnings, units};
use crate::views;
use anyhow::Context;
use clap::{ArgAction, Args, ValueHint};
use nodectl_proto::backup::{RecoveryKey, Sealed};
use nodectl_proto::v1;
use std::io::{self, Seek, Write};
use std::path::{Path, PathBuf};

#[derive(Args, Debug)]
pub struct BackupArguments {
    /// Output file, or - for standard output
    #[arg(value_hint = ValueHint::FilePath, required_unless_present = "new_key")]
    pub file: Option<PathBuf>,
    /// Overwrite an existing file
    #[arg(long)]
    pub force: bool,
    /// Include named images and those of current releases
    #[arg(long, conflicts_with = "new_key", value_name = "BOOL", action = ArgAction::Set, num_args = 0..=1,
        require_equals = true, default_value_t = true, default_missing_value = "true")]
    pub with_images: bool,
    /// Include the data of all volumes and databases
    #[arg(long, conflicts_with = "new_key", value_name = "BOOL", action = ArgAction::Set, num_args = 0..=1,
        require_equals = true, default_value_t = true, default_missing_value = "true")]
    pub with_volumes: bool,
    /// Leave out the volumes that are lost, out of reach or too busy to copy, instead of failing
    #[arg(long, conflicts_with = "new_key")]
    pub skip_missing: bool,
    /// Generate and print a new recovery key for future backups, without taking a backup
    #[arg(long, conflicts_with_all = ["file", "force"])]
    pub new_key: bool,
    #[command(flatten)]
    pub output: OutputArguments,
}

#[derive(Args, Debug)]
pub struct RecoverArguments {
    /// Data directory of the surviving server [default: same as `nodectl init`]
    #[arg(long, value_name = "DIR", value_hint = ValueHint::DirPath)]
    pub data_dir: Option<PathBuf>,
    /// Perform the recovery instead of a dry run
    #[arg(long)]
    pub yes: bool,
    #[command(flatten)]
    pub output: OutputArguments,
}

pub async fn run(args: BackupArguments, client: Client) -> anyhow::Result<()> {
    let out = Out::new(args.output);
    let contents = v1::BackupRequest {
        with_images: args.with_images,
        with_volumes: args.with_volumes,
        without_images: !args.with_images,
        without_volumes: !args.with_volumes,
        skip_missing: args.skip_missing,
    };
    match args.file {
        None => new_key(&out, client).await,
        Some(file) => backup(&out, &file, args.force, contents, client).await,
    }
}

async fn new_key(out: &Out, client: Client) -> anyhow::Result<()> {
    // Generated locally, so the private key is never sent. It is shown only after the cluster has stored the
    // public key; if the response is lost, the user runs the command again.
    let key = RecoveryKey::generate();
    let message = v1::SetRecoveryKeyRequest { key: key.recipient().0.to_vec().into() };
    let reply = client.cluster().await?.set_recovery_key(request(message)).await.map_err(from_status)?;
    let replaced = reply.into_inner().replaced;
    if out.is_json() {
        return out.json(&views::RecoveryKey { recovery_key: key.to_text(), replaced });
    }

    out.line(key.to_text())?;
    out.note(
        "this key is shown only once and is required to restore new backups; store it outside the cluster",
    );
    if replaced {
        out.note("earlier backups still need the previous key");
        out.note(
            "with a backup store, the previous key reveals its password, and this one works only after \
             `nodectl backups run`; after a leak, also run `nodectl cluster rotate-keys` and `nodectl backups \
             set --store NEW --new-key`",
        );
    }

    Ok(())
}

async fn backup(
    out: &Out,
    file: &Path,
    force: bool,
    contents: v1::BackupRequest,
    client: Client,
) -> anyhow::Result<()> {
    let is_stdout = file == Path::new("-");
    if is_stdout && out.is_terminal {
        return Err(Failure::usage(
            "cannot write a backup to a terminal: specify a file or redirect the output",
        )
        .into());
    }
    if !is_stdout && !force && file.exists() {
        let description = format!("{} already exists", file.display());
        return Err(Failure::new(description)
            .hint("choose another file, or overwrite it with --force")
            .into());
    }

    let pieces = client.cluster().await?.backup(request(contents)).await.map_err(from_status)?.into_inner();
    if is_stdout {
        let report = receive(pieces, io::stdout(), "could not write the backup").await?;
        warn_of_gaps(report.as_ref());
        return Ok(());
    }

    let context = || format!("could not write {}", file.display());
    let mut partial = PartialFile::create(file).with_context(context)?;
    let report = receive(pieces, &partial.file, &context()).await?;

    // Verify that the file is readable, as far as that is possible without the key.
    partial.file.rewind().with_context(context)?;
    let header = Sealed::read(&partial.file)?.header;
    let size_bytes = partial.persist().with_context(context)?;

    warn_of_gaps(report.as_ref());
    print_summary(out, file, size_bytes, header, report)
}

/// Writes the backup to `to`, and returns the server's report on its volumes.
async fn receive(
    mut pieces: tonic::Streaming<v1::BackupPiece>,
    mut to: impl Write,
    context: &str,
) -> anyhow::Result<Option<v1::BackupReport>> {
    let mut report = None;
    while let Some(piece) = pieces.message().await.map_err(from_status)? {
        to.write_all(&piece.data).with_context(|| context.to_owned())?;
        report = piece.report.or(report);
    }

    to.flush().with_context(|| context.to_owned())?;
    Ok(report)
}

fn warn_of_gaps(report: Option<&v1::BackupReport>) {
    if let Some(report) = report {
        print_warnings(&report.warnings);
    }
}

fn print_summary(
    out: &Out,
    file: &Path,
    size_bytes: u64,
    header: v1::BackupHeader,
    report: Option<v1::BackupReport>,
) -> anyhow::Result<()> {
    if out.is_json() {
        return out.json(&views::Backup {
            file: file.display().to_string(),
            size_bytes,
            cluster_id: header.cluster_id,
            index: header.index,
            incarnation: header.incarnation,
            nodes: header.nodes,
            apps: header.apps,
            report: report.map(Into::into),
        });
    }
    out.line(format!(
        "{}: {}, with {} and {} as of index {}",
        file.display(),
        units::bytes(size_bytes),
        counted(header.apps, "app"),
        counted(header.nodes, "node"),
        header.index
    ))?;

    let report = report.unwrap_or_default();
    for volume in &report.volumes {
        out.line(format!("  {}: {}", volume.name, units::bytes(volume.size_bytes)))?;
    }
    for name in &report.missing {
        out.line(format!("  {name}: not included"))?;
    }

    out.note(match (header.with_images, header.with_volumes) {
        (true, true) if !report.missing.is_empty() => "it includes images, but not all data",
        (false, true) if !report.missing.is_empty() => "it includes neither images nor all data",
        (false, false) => "the backup does not include images or volume data",
        (true, false) => "it includes images, but not the data of volumes",
        (false, true) => "it includes the data of volumes, but not images",
        (true, true) => "it includes images and the data of volumes",
    });
    out.next(format!(
        "to restore, run nodectl cluster restore {} --recovery-key-file FILE on an empty machine",
        file.display()
    ));
    Ok(())
}

fn counted(count: u32, description: &str) -> String {
    format!("{count} {description}{}", if count == 1 { "" } else { "s" })
}

/// The options of `recover`.
#[derive(Debug, Clone, Copy)]
pub struct RecoverOptions {
    pub yes: bool,
    output: OutputArguments,
}

/// Returns the data directory and the options for `recover`.
pub fn recover(args: RecoverArguments) -> anyhow::Result<(PathBuf, RecoverOptions)> {
    let data_dir = match args.data_dir {
        Some(data_dir) => data_dir,
        None => crate::client::address::default_data_dir()?,
    };
    Ok((std::path::absolute(data_dir)?, RecoverOptions { yes: args.yes, output: args.output }))
}

/// The contents of a stopped server's store.
#[derive(Debug)]
pub struct RecoveryReport {
    pub node: String,
    pub last_index: u64,
    pub last_term: u64,
    pub committed_index: u64,
    pub as_of_ms: u64,
    pub apps: usize,
    pub instances: usize,
    /// Name, address, and whether it is this one.
    pub voters: Vec<(String, String, bool)>,
    /// Volumes whose data is on a node that recovery removes, each with that node.
    pub volumes_out: Vec<(String, String)>,
}

/// Prints the server's contents, the data that may be lost, and the outcome or next step.
///
/// # Errors
/// The output cannot be written.
pub fn held(options: RecoverOptions, data_dir: &Path, held: &RecoveryReport) -> anyhow::Result<()> {
    let out = Out::new(options.output);
    if out.is_json() {
        return out.json(&views::Recovery {
            node: held.node.clone(),
            last_index: held.last_index,
            last_term: held.last_term,
            committed_index: held.committed_index,
            as_of: units::rfc3339(held.as_of_ms),
            apps: held.apps,
            instances: held.instances,
            voters: held
                .voters
                .iter()
                .map(|(name, address, is_here)| views::Voter {
                    name: name.clone(),
                    address: address.clone(),
                    is_here: *is_here,
                })
                .collect(),
            volumes_out: held
                .volumes_out
                .iter()
                .map(|(volume, node)| views::VolumeOut { volume: volume.clone(), node: node.clone() })
                .collect(),
            recovered: options.yes,
        });
    }

    let line = |label: &str, text: String| out.line(format!("{label:<11}{text}"));
    line("server", format!("{} (term {}, index {})", held.node, held.last_term, held.last_index))?;
    line("as of", units::rfc3339(held.as_of_ms))?;

    let count = |n: usize| u32::try_from(n).unwrap_or(u32::MAX);
    let holds = [counted(count(held.apps), "app"), counted(count(held.instances), "instance")];
    line("holds", holds.join(", "))?;

    let others: Vec<String> = held
        .voters
        .iter()
        .filter(|(_, _, is_here)| !is_here)
        .map(|(name, address, _)| format!("{name} ({address})"))
        .collect();
    line("others", if others.is_empty() { "none".to_owned() } else { others.join(", ") })?;
    out.line("")?;

    let open = held.last_index.saturating_sub(held.committed_index);
    if open > 0 {
        out.line(format!(
            "keeping the last {open} log entries, which are not known to be committed and \
             may never have been acknowledged"
        ))?;
    }

    if others.is_empty() {
        out.line("this server is the only voter and needs no recovery; start it with `nodectl node run`")?;
        return Ok(());
    }

    let lost = if options.yes { "lost" } else { "would be lost" };
    out.line(format!(
        "{lost}: any writes that the other servers acknowledged after index {}",
        held.last_index
    ))?;

    if !held.volumes_out.is_empty() {
        let out_there = if options.yes { "out" } else { "would be removed" };
        out.line(format!("{out_there}: the data of these volumes, along with their nodes"))?;
        for (volume, node) in &held.volumes_out {
            out.line(format!("  {volume} on {node}"))?;
        }
    }

    if options.yes {
        out.line(format!("{} is now the only server; its old store is kept next to the new one", held.node))?;
        out.next(format!("nodectl node run --data-dir {}", data_dir.display()));
        out.note(
            "the other servers and their instances were removed: move their data \
             directories away and join them again",
        );
    } else {
        out.note(
            "dry run: nothing was written. Run this on every surviving server and recover the \
         one with the highest term, then the highest index",
        );
        out.note("stop the other servers first, or they could regain quorum and run as a second cluster");
        out.next(format!("nodectl cluster recover --data-dir {} --yes", data_dir.display()));
    }

    Ok(())
}
