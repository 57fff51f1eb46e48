//! Warns of the arguments of the built Dockerfile that the app has only as variables.

use super::{Deploy, Unused};
use crate::dockerfile::ARGUMENT_PREFIX;
use crate::label::some_of;

/// A Dockerfile may store an argument's value in the image, so no variable becomes one by itself.
pub(super) fn check(deploy: &Deploy) -> Option<Unused> {
    let file = deploy.dockerfile()?;
    let revisions = file.revision_arguments();
    let mut names = Vec::new();
    let mut advice = Vec::new();
    for (name, default) in file.arguments() {
        advice.push(match deploy.variables.get(&name) {
            _ if deploy.build.args.contains_key(&name) || revisions.contains(&name) => continue,
            _ if deploy.build.secrets.contains_key(&format!("{ARGUMENT_PREFIX}{name}")) => continue,
            Some(Some(value)) if *value != default => {
                format!("{name}: deploy with --build-arg {name}=VALUE, or set args.{name} in [build] of nodectl.toml")
            }
            Some(None) => format!(
                "{name} is a secret, and does not become an argument: set secrets.{name} = \"{name}\" in [build] of \
                 nodectl.toml, and read it with RUN --mount=type=secret,id={name},env={name}"
            ),
            _ => continue,
        });
        names.push(name);
    }

    let summary = format!("the app's variables do not reach ARG {} in {}", some_of(&names), file.path);
    (!names.is_empty()).then(|| Unused { file: file.path.clone(), summary, advice, is_warning: true })
}
