//! `nodectl import compose`: writes the manifests of a compose file and reports on every key. Needs no cluster.

use crate::failure::Failure;
use crate::output::{Out, OutputArguments, Tone, plain};
use anyhow::Context;
use clap::{Args, Subcommand};
use nodectl_project::compose::{self, Import, KeyReport, Manifest, Outcome};
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;

#[derive(Subcommand, Debug)]
pub enum ImportVerb {
    /// Write SERVICE.nodectl.toml beside a Docker Compose file, for each of its services
    #[command(after_help = "Example:\n  nodectl import compose compose.yaml")]
    Compose(ComposeArguments),
}

#[derive(Args, Debug)]
pub struct ComposeArguments {
    /// The compose file
    file: PathBuf,
    /// Overwrite existing manifests
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    output: OutputArguments,
}

pub fn run(ImportVerb::Compose(args): ImportVerb) -> anyhow::Result<()> {
    let import = compose::read(&args.file)?;
    if let Some(existing) = import.manifests.iter().find(|manifest| !args.force && manifest.path.exists()) {
        return Err(Failure::new(format!("{} exists", existing.path.display()))
            .hint("nothing was written; --force overwrites it")
            .into());
    }

    for Manifest { path, text, .. } in &import.manifests {
        // Private, since the environment often includes passwords.
        let file = std::fs::File::options().write(true).create(true).truncate(true).mode(0o600).open(path);
        file.and_then(|mut file| file.write_all(text.as_bytes()))
            .with_context(|| format!("could not write {}", path.display()))?;
    }

    show(&Out::new(args.output), &import)
}

fn show(out: &Out, import: &Import) -> anyhow::Result<()> {
    if out.is_json() {
        return out.json(import);
    }

    for KeyReport { key, outcome } in &import.keys {
        let (tone, word, text) = match outcome {
            Outcome::Kept => (Tone::Dim, "kept", key.clone()),
            Outcome::Changed(detail) => (Tone::Warn, "changed", format!("{key}: {detail}")),
            Outcome::Unsupported(detail) => (Tone::Bad, "unsupported", format!("{key}: {detail}")),
        };
        out.line(format!("{} {}", out.paint.paint(tone, &format!("{word:<11}")), plain(&text)))?;
    }

    out.line("\nCheck the manifests for passwords before you commit them. Deploy in this order:")?;
    for manifest in &import.manifests {
        out.line(format!("  nodectl deploy -f {}", shlex::try_quote(&manifest.path.to_string_lossy())?))?;
    }

    Ok(())
}
