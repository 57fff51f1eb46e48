//! Tests of valid and invalid manifests.

mod bad;
mod docker;
mod edits;
mod export;
mod good;
mod merge;
mod plans;
mod projects;
mod routes;
mod sidecars;

use super::*;

/// The errors of a manifest, one per line.
fn faults(text: &str) -> String {
    match parse("nodectl.toml", text) {
        Ok(manifest) => panic!("accepted: {text}\n{manifest:?}"),
        Err(errors) => errors.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n"),
    }
}

fn read(text: &str) -> Manifest {
    parse("nodectl.toml", text).unwrap_or_else(|errors| {
        let errors: Vec<String> = errors.iter().map(ToString::to_string).collect();
        panic!("refused: {text}\n{}", errors.join("\n"))
    })
}
