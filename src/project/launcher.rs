//! Recognizes the entrypoints of buildpack images, which only set up the environment and start no server.

use crate::build_plan::LAUNCHER;

/// The entrypoint of an image from Heroku's buildpacks.
const HEROKU_LAUNCHER: &str = "/usr/local/bin/nodectl-launch";

/// The entrypoint that runs a command in a buildpack's image. `None` for any other image.
pub fn of_entrypoint(entrypoint: &[String]) -> Option<Vec<String>> {
    if entrypoint.iter().any(|word| word == LAUNCHER || word == HEROKU_LAUNCHER) {
        return Some(entrypoint.to_vec());
    }
    // An image from `pack build` names the process that the launcher starts.
    entrypoint.first()?.starts_with("/cnb/process/").then(|| vec![LAUNCHER.to_owned()])
}

#[cfg(test)]
mod tests {
    use super::of_entrypoint;

    #[test]
    fn only_a_buildpacks_entrypoint_is_a_launcher() {
        for (entrypoint, expected) in [
            ("/usr/local/bin/nodectl-launch", Some("/usr/local/bin/nodectl-launch")),
            (
                "/bin/bash -c SCRIPT /cnb/lifecycle/launcher",
                Some("/bin/bash -c SCRIPT /cnb/lifecycle/launcher"),
            ),
            ("/cnb/process/web", Some("/cnb/lifecycle/launcher")),
            ("/init", None),
            ("", None),
        ] {
            let words: Vec<String> = entrypoint.split_whitespace().map(str::to_owned).collect();
            assert_eq!(of_entrypoint(&words).map(|it| it.join(" ")).as_deref(), expected);
        }
    }
}
