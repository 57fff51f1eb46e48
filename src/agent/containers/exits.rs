//! Describes the runtime's exits and start failures for an app's author.

use nodectl_model::instance::Exit;
use nodectl_model::reason::{Message, Reason};

/// Follows `killed: `.
const UNCONFIRMED: &str = "its exclusive lease expired: no server renewed it for 15 s";

pub(super) fn exit_of(exit: nodectl_runtime::Exit) -> Exit {
    match exit {
        nodectl_runtime::Exit::Code(code) => Exit::Code(code),
        nodectl_runtime::Exit::Signal { number } => Exit::Signal(number),
        nodectl_runtime::Exit::OutOfMemory { limit_bytes: 0 } => Exit::Unhealthy(Message::new(
            Reason::MemoryPressure,
            "memory pressure on its node; it was below its own limit",
        )),
        nodectl_runtime::Exit::OutOfMemory { limit_bytes } => Exit::OutOfMemory { limit_bytes },
        nodectl_runtime::Exit::ShimLost => Exit::ShimLost,
        nodectl_runtime::Exit::Unconfirmed => Exit::Unhealthy(UNCONFIRMED.into()),
        nodectl_runtime::Exit::StartFailed(reason) => Exit::StartFailed(reason),
    }
}

/// Why a container did not start, to follow `could not start: `.
pub(super) fn start_failure(error: nodectl_runtime::Error) -> String {
    match error {
        nodectl_runtime::Error::Container { why: reason, .. } => plain_cause(&reason),
        other => format!("{:#}", anyhow::Error::new(other)),
    }
}

/// Rewrites libcontainer's errors about a program it cannot execute for the app's author. It has no typed
/// errors for these, so this matches on text. Other causes pass through.
fn plain_cause(reason: &str) -> String {
    let program = |before: &str| {
        let (_, rest) = reason.split_once(before)?;
        rest.split_once('\'').map(|(program, after)| (program.to_owned(), after))
    };
    match program("executable '") {
        Some((name, after)) if after.starts_with(" not found") => {
            format!("its image has no program `{name}`; {TO_CHECK}")
        }
        Some((name, _)) => format!("`{name}` in its image is not executable; {TO_CHECK}"),
        None => reason.to_owned(),
    }
}

const TO_CHECK: &str = "check the image's entrypoint and command (`nodectl image show`), and `entrypoint` and `command` in the manifest";

#[cfg(test)]
mod tests {
    use super::plain_cause;

    #[test]
    fn missing_or_non_executable_program_gets_a_short_error() {
        let long = "could not create the container: failed to create container: exec process failed with \
                    error error in executing process : executable ";
        for (reason, expected_message) in [
            (
                format!("{long}'/app/server' not found in $PATH"),
                "its image has no program `/app/server`; check",
            ),
            (
                format!("{long}'x' at path '\"/bin/x\"' does not have correct permissions"),
                "`x` in its image is not executable; check",
            ),
            ("could not mount".into(), "could not mount"),
        ] {
            assert!(plain_cause(&reason).starts_with(expected_message), "{}", plain_cause(&reason));
        }
    }
}
