//! The entrypoint of an image from a builder. It passes every command to the lifecycle's launcher unchanged.
//!
//! | The launcher's arguments | What it does |
//! |---|---|
//! | `--` and words | Executes the words |
//! | One word | Loads the profile scripts, and runs the word as a bash script |
//! | Several words | Loads the profile scripts, and expands each word once more |
//!
//! The last form would corrupt `sh -c 'migrate; exit $?'`, so only a buildpack's own process may use it, and the
//! commands without a shell of an app that has relied on it since before 0.6.

use nodectl_project::build_plan::{LAUNCHER, without_launcher};

/// `$0` is the launcher. Quoting, unlike `--`, keeps the profile scripts.
const SCRIPT: &str =
    r#"case $1 in --) ;; "$0") shift;; *) (($# > 1)) && set -- "exec ${*@Q}";; esac; exec "$0" "$@""#;
/// As [`SCRIPT`], but quotes only a command that has a shell of its own.
const EXPANDING_SCRIPT: &str = r#"case $1 in --) ;; "$0") shift;; *) (($# > 1)) && [[ " $*" =~ [\ /](ba|da|z)?sh\ - ]] && set -- "exec ${*@Q}";; esac; exec "$0" "$@""#;

pub(super) struct Launcher {
    /// Without bash, only the first form works.
    pub has_bash: bool,
    pub expands_lists: bool,
}

impl Launcher {
    pub fn entrypoint(&self) -> Vec<&'static str> {
        let script = if self.expands_lists { EXPANDING_SCRIPT } else { SCRIPT };
        if self.has_bash { vec!["/bin/bash", "-c", script, LAUNCHER] } else { vec![LAUNCHER, "--"] }
    }

    /// The command with which the entrypoint gives the launcher exactly these arguments.
    pub fn command(&self, arguments: &[String]) -> Vec<String> {
        match arguments {
            _ if !self.has_bash => without_launcher(arguments).to_vec(),
            [first, _, ..] if first != "--" => [&[LAUNCHER.to_owned()], arguments].concat(),
            _ => arguments.to_vec(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_app_that_relies_on_expansion_keeps_it_except_in_a_shell() {
        if !crate::skipped::has_programs(&["bash"]) {
            return;
        }
        for (command, expected) in [
            (["serve", "-b", ":$PORT"], "serve -b :$PORT"),
            (["/bin/sh", "-c", "exit $?"], "exec '/bin/sh' '-c' 'exit $?'"),
        ] {
            let script = Launcher { has_bash: true, expands_lists: true }.entrypoint()[2];
            let output = std::process::Command::new("bash")
                .args(["-c", script, "echo"])
                .args(command)
                .output()
                .unwrap();
            assert_eq!(String::from_utf8_lossy(&output.stdout).trim(), expected);
        }
    }

    #[test]
    fn only_a_buildpacks_own_process_is_expanded_again() {
        if !crate::skipped::has_programs(&["bash"]) {
            return;
        }
        let words = |text: &str| text.split('|').map(str::to_owned).collect::<Vec<_>>();
        let launcher = Launcher { has_bash: true, expands_lists: false };
        for (command, expected) in [
            (words("sh|-c|exit $?|"), "exec 'sh' '-c' 'exit $?' ''"),
            (words("a && b"), "a && b"),
            (launcher.command(&words("--|serve|$PORT")), "-- serve $PORT"),
            (launcher.command(&words("serve|$PORT")), "serve $PORT"),
        ] {
            let arguments =
                launcher.entrypoint().into_iter().skip(1).chain(command.iter().map(String::as_str));
            let arguments = arguments.map(|word| word.replace(LAUNCHER, "echo"));
            let output = std::process::Command::new("bash").args(arguments).output().unwrap();
            assert_eq!(String::from_utf8_lossy(&output.stdout).trim(), expected);
        }
    }
}
