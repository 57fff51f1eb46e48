//! Takes the credentials out of a repository's `config` before it is uploaded to a build.
//!
//! CI systems put a token there, in a remote's URL or as a header. Only the sections that describe the repository stay.

use std::path::Path;

const KEPT_SECTIONS: [&str; 7] = ["core", "extensions", "index", "remote", "branch", "submodule", "user"];

/// Whether a relative path is the config of a repository, or of one of its submodules or worktrees.
pub fn is_config(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default();
    let below_git: Vec<_> = path.iter().skip_while(|part| *part != ".git").skip(1).collect();
    // A branch may be named `config`.
    let is_reference = below_git.iter().any(|part| *part == "refs");
    (name == "config" || name == "config.worktree") && !below_git.is_empty() && !is_reference
}

pub fn without_credentials(text: &str) -> String {
    let mut kept = String::new();
    let mut is_kept = false;
    for line in text.split_inclusive('\n') {
        let trimmed = line.trim_start();
        if let Some(header) = trimmed.strip_prefix('[') {
            let section = header.split(|c: char| !c.is_ascii_alphanumeric()).next().unwrap_or_default();
            is_kept = KEPT_SECTIONS.iter().any(|known| known.eq_ignore_ascii_case(section));
        }
        if is_kept && !trimmed.starts_with(['#', ';']) {
            kept.push_str(&without_login(line));
        }
    }
    kept
}

/// A token may also be the user's name, except in SSH.
fn without_login(line: &str) -> String {
    let Some((start, rest)) = line.split_once("://") else { return line.to_owned() };
    let (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
    match authority.rsplit_once('@') {
        Some((login, host)) if login.contains(':') || !start.ends_with("ssh") => {
            format!("{start}://{host}{path}")
        }
        _ => line.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_description_of_the_repository_stays() {
        let text = "[core]\n\tbare = false\n\
            [remote \"origin\"]\n\turl = https://ci:hush@git.test/a@b.git\n\tpushurl = ssh://git@git.test/a.git\n\
            \t# url = https://hush@git.test/old.git\n\
            [http \"https://git.test/\"]\n\textraheader = AUTHORIZATION: basic hush\n\
            [url \"https://hush@git.test/\"]\n\tinsteadOf = git@git.test:\n\
            [submodule \"lib\"]\n\turl = https://hush@git.test/lib.git\n";
        let expected = "[core]\n\tbare = false\n\
            [remote \"origin\"]\n\turl = https://git.test/a@b.git\n\tpushurl = ssh://git@git.test/a.git\n\
            [submodule \"lib\"]\n\turl = https://git.test/lib.git\n";
        assert_eq!(without_credentials(text), expected);
    }

    #[test]
    fn config_is_found_in_every_repository() {
        let paths =
            [".git/config", "lib/.git/config", ".git/modules/lib/config", ".git/refs/heads/config", "config"];
        assert_eq!(paths.map(|path| is_config(Path::new(path))), [true, true, true, false, false]);
    }
}
