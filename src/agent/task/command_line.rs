//! Decides whether the only argument of `nodectl run` is a command line, such as `a && b`.
//!
//! It is not if the image has a program of that name, or if the entrypoint takes it as data, as `psql -c` does.

use nodectl_model::manifest::command_line_words;
use nodectl_runtime::{Container, Launch, launch};
use std::path::{Path, PathBuf};

/// Programs that run their arguments. `exec` stands for `bundle exec` and its like.
const WRAPPERS: [&str; 6] = ["catatonit", "dumb-init", "env", "exec", "tini", "tini-static"];
/// Programs that run the arguments after a user's name.
const USER_WRAPPERS: [&str; 3] = ["gosu", "setuidgid", "su-exec"];
const SCRIPT_BYTES_MAX: u64 = 64 << 10;

pub(super) struct CommandLine {
    line: String,
    words: Vec<String>,
    entrypoint: Vec<String>,
    search_path: String,
    working_dir: PathBuf,
}

impl CommandLine {
    /// `None` unless the command is one argument with spaces or shell syntax.
    pub fn of(launch: &Launch) -> Option<Self> {
        let command = launch.command.as_deref()?;
        let words = command_line_words(command)?;
        let mut entrypoint = launch::args(&launch.image, Some(command)).ok()?;
        let line = entrypoint.pop()?;

        let variables = launch::env(&launch.image, &launch.env).ok()?;
        let (_, search_path) = variables.into_iter().find(|(name, _)| name == "PATH")?;
        let working_dir = Path::new("/").join(launch.image.working_dir().as_deref().unwrap_or_default());
        Some(Self { line, words, entrypoint, search_path, working_dir })
    }

    /// The entrypoint and the words of the line; `None` if the argument is to stay as it is.
    pub async fn resolve(&self, container: &Container) -> Option<Vec<String>> {
        let runs_arguments = match self.entrypoint.iter().rfind(|word| !word.starts_with('-')) {
            None => true,
            Some(program) if WRAPPERS.contains(&file_name(program)) => true,
            Some(program) => script_runs_arguments(&self.read(container, program).await?),
        };
        let is_line = runs_arguments && self.read(container, &self.line).await.is_none();
        is_line.then(|| [&self.entrypoint[..], &self.words[..]].concat())
    }

    /// The start of the file that a shell would find for `program`.
    async fn read(&self, container: &Container, program: &str) -> Option<Vec<u8>> {
        let directories = if program.contains('/') { "" } else { self.search_path.as_str() };
        let paths: Vec<PathBuf> =
            directories.split(':').map(|directory| self.working_dir.join(directory).join(program)).collect();
        for path in paths {
            if let Ok(content) = container.read_file(path, SCRIPT_BYTES_MAX).await {
                return Some(content);
            }
        }
        None
    }
}

/// Whether a shell script has a line such as `exec "$@"`.
fn script_runs_arguments(content: &[u8]) -> bool {
    let script = String::from_utf8_lossy(content).replace(['"', '{', '}', ';'], "");
    let runs_arguments = |line: &str| {
        let is_arguments = |word: &&str| word.starts_with('$') && word.trim_end_matches(']').ends_with('@');
        let words: Vec<&str> = line.split_whitespace().collect();
        let Some(position) = words.iter().position(is_arguments) else { return false };

        let before = words[..position].iter().filter(|word| !word.starts_with('-'));
        match before.map(|word| file_name(word)).collect::<Vec<_>>()[..] {
            [] => position == 0,
            [.., program, _] if USER_WRAPPERS.contains(&program) => true,
            [.., program] => WRAPPERS.contains(&program),
        }
    };
    !script.contains('\0')
        && script.lines().filter(|line| !line.trim_start().starts_with('#')).any(runs_arguments)
}

fn file_name(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_script_is_a_wrapper_only_if_it_runs_its_arguments() {
        for (line, expected) in [
            (r#"exec "$@""#, true),
            (r#"exec "${@}""#, true),
            (r#"  "$@""#, true),
            (r#"migrate && bundle exec "$@";"#, true),
            (r#"exec "${command[@]}""#, true),
            (r#"exec /sbin/tini -g -- "$@""#, true),
            (r#"exec gosu app "$@""#, true),
            (r#"exec psql -c "$@""#, false),
            (r#"set -- node "$@""#, false),
            ("# exec $@", false),
            ("\0\nexec $@", false),
        ] {
            assert_eq!(script_runs_arguments(format!("#!/bin/sh\n{line}\n").as_bytes()), expected, "{line}");
        }
    }
}
