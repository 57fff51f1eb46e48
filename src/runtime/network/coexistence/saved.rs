//! Finds a node's tables in the firewall files that the host loads at boot.
//!
//! `nft list ruleset` prints them, and `nft` can load that at a boot, except in two cases. The direct path's chains
//! hook into veths, which do not exist yet, and an older kernel such as Debian 12's refuses such a chain. And while a
//! node or a container runs, the kernel lets no other program write the isolation table, so a reload fails. A file is
//! one transaction, so the host's own rules are then not loaded either.

use super::foreign::Warning;
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};

/// The files of the nftables service, below /etc: on Debian and Arch, Fedora, Alpine and openSUSE.
const BOOT_FILES: [&str; 4] =
    ["nftables.conf", "sysconfig/nftables.conf", "nftables.nft", "nftables/rules/main.nft"];
const REMOVE_TABLES: &str = "/^table [a-z]* nodectl-/,/^}/d";

/// A warning for each boot file, or file that one includes, with a node's tables. Skips unreadable files.
pub fn inspect() -> Vec<Warning> {
    inspect_below(Path::new("/etc"))
}

fn inspect_below(etc: &Path) -> Vec<Warning> {
    let mut pending = Vec::from(BOOT_FILES.map(|name| etc.join(name)));
    let mut seen = BTreeSet::new();
    let mut affected = BTreeSet::new();
    while let Some(path) = pending.pop() {
        let Ok(path) = path.canonicalize() else { continue };
        if !path.is_file() || !seen.insert(path.clone()) {
            continue;
        }
        let Ok(file) = File::open(&path) else { continue };

        for line in BufReader::new(file).split(b'\n').map_while(Result::ok) {
            let line = String::from_utf8_lossy(&line);
            let mut words = line.split_whitespace();
            match words.next() {
                Some("table") if words.any(|word| word.starts_with("nodectl-")) => {
                    _ = affected.insert(path.clone())
                }
                Some("include") => {
                    pending.extend(line.split('"').nth(1).into_iter().flat_map(|name| expand(etc.join(name))))
                }
                _ => {}
            }
        }
    }

    let warning = |path: PathBuf| Warning {
        message: format!(
            "{0} has nodectl's tables, so nft cannot load it while nodectl runs, and an older kernel may boot \
             without the firewall; remove them with: sed -i '{REMOVE_TABLES}' '{0}'",
            path.display()
        ),
    };
    affected.into_iter().map(warning).collect()
}

/// The files that match a path with at most one `*`, in its last part.
fn expand(pattern: PathBuf) -> Vec<PathBuf> {
    let Some((prefix, suffix)) = pattern.file_name().and_then(|name| name.to_str()?.split_once('*')) else {
        return vec![pattern];
    };
    let is_match = |name: &str| !name.starts_with('.') && name.starts_with(prefix) && name.ends_with(suffix);
    let entries = fs::read_dir(pattern.with_file_name("")).into_iter().flatten().flatten();
    entries
        .filter(|entry| entry.file_name().to_str().is_some_and(is_match))
        .map(|entry| entry.path())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn included_tables_are_found_and_the_advice_removes_only_them() {
        let etc = tempfile::tempdir().unwrap();
        let own = "table inet host {\n\tchain input {\n\t}\n}\n# table inet nodectl-old\n";
        let saved = format!("table inet nodectl-a {{ # progname nodectl\n\tchain c {{\n\t}}\n}}\n{own}");
        fs::write(etc.path().join("nftables.conf"), "include \"nftables.conf\"\ninclude \"*.nft\"\n")
            .unwrap();
        fs::write(etc.path().join("saved.nft"), &saved).unwrap();
        fs::write(etc.path().join("saved.bak"), &saved).unwrap();

        let [warning] = &inspect_below(etc.path())[..] else { panic!("expected one warning") };
        let (_, advice) = warning.message.split_once("with: ").unwrap();
        assert!(std::process::Command::new("sh").args(["-c", advice]).status().unwrap().success());
        assert_eq!(fs::read_to_string(etc.path().join("saved.nft")).unwrap(), own);
        assert_eq!(inspect_below(etc.path()), []);
    }
}
