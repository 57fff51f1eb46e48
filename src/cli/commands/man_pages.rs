//! `nodectl man-pages DIR`, a hidden command for packaging: one page for each command, made from its help.

use anyhow::Context;
use clap::{Args, Command};
use std::io;
use std::path::{Path, PathBuf};

#[derive(Args, Debug)]
pub struct ManPagesArguments {
    /// The directory to write them to
    pub dir: PathBuf,
}

pub fn run(args: ManPagesArguments) -> anyhow::Result<()> {
    let mut root = crate::args::command().disable_help_subcommand(true);
    root.build();

    std::fs::create_dir_all(&args.dir)
        .and_then(|()| write_pages(&root, &args.dir))
        .with_context(|| format!("could not write the man pages to {}", args.dir.display()))
}

fn write_pages(command: &Command, dir: &Path) -> io::Result<()> {
    let page = clap_mangen::Man::new(command.clone()).source(concat!("nodectl ", env!("CARGO_PKG_VERSION")));
    let mut roff = Vec::new();
    page.render(&mut roff)?;

    // The examples are laid out in lines, which roff would fill into one paragraph.
    let roff = String::from_utf8_lossy(&roff)
        .replace(".SH EXTRA\n", ".SH NOTES\n.nf\n")
        .replace(".SH VERSION\n", ".fi\n.SH VERSION\n");
    std::fs::write(dir.join(page.get_filename()), roff)?;

    command
        .get_subcommands()
        .filter(|inner| !inner.is_hide_set())
        .try_for_each(|inner| write_pages(inner, dir))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_visible_command_has_a_page() {
        let dir = tempfile::tempdir().unwrap();
        run(ManPagesArguments { dir: dir.path().to_owned() }).unwrap();

        let page = std::fs::read_to_string(dir.path().join("nodectl-node-add.1")).unwrap();
        assert!(page.contains("cloud\\-init") && page.contains(".nf\nExamples:"), "{page}");
        assert!(dir.path().join("nodectl.1").exists());
        assert!(dir.path().join("nodectl-init.1").exists());
        assert!(!dir.path().join("nodectl-man-pages.1").exists());
    }
}
