//! CLI errors with exit codes and hints, and the translation of gRPC statuses into them.

use super::advice::qualify;
use super::json_failure;
use super::output::{fold, stderr_width};
use nodectl_model::finding::Finding;
use nodectl_proto::{EXIT_STATUS_KEY, UNAUTHENTICATED_KEY};
use std::fmt;
use std::io::{self, Write};
use std::process::ExitCode;
use tonic::{Code, Status};

/// A user-facing error: the message, a hint, and the exit status.
#[derive(Debug)]
pub struct Failure {
    pub code: u8,
    /// The class of the failure, for JSON output.
    pub kind: Code,
    pub message: String,
    pub hint: Option<String>,
    /// Those of a refused deploy, for JSON output.
    pub findings: Vec<Finding>,
}

impl Failure {
    /// The operation failed: exit status 1.
    pub fn new(message: impl Into<String>) -> Self {
        Self { code: 1, kind: Code::Unknown, message: message.into(), hint: None, findings: Vec::new() }
    }

    /// A usage error: exit status 2.
    pub fn usage(message: impl Into<String>) -> Self {
        Self {
            code: 2,
            kind: Code::InvalidArgument,
            message: message.into(),
            hint: None,
            findings: Vec::new(),
        }
    }

    /// The errors of a manifest, one on each line.
    pub(super) fn of_manifest(errors: Vec<nodectl_model::manifest::ManifestError>) -> Self {
        Self::new(errors.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n"))
            .kind(Code::InvalidArgument)
    }

    pub fn kind(self, kind: Code) -> Self {
        Self { kind, ..self }
    }

    /// Adds a hint about what to try next.
    pub fn hint(mut self, hint: impl Into<String>) -> Self {
        self.hint = Some(hint.into());
        self
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for Failure {}

/// Prints the error to standard error and returns the exit status.
pub fn report(error: &anyhow::Error) -> ExitCode {
    // `nodectl logs | head`: the reader has what it wanted.
    if is_broken_pipe(error) {
        return ExitCode::SUCCESS;
    }

    let (code, kind, hint) = match error.downcast_ref::<Failure>() {
        Some(failure) => (failure.code, failure.kind, failure.hint.as_deref()),
        None => (1, error.downcast_ref::<Status>().map_or(Code::Unknown, Status::code), None),
    };
    let mut stderr = io::stderr().lock();

    // Indent further lines, such as a manifest's other errors, to align with the first.
    let text = format!("error: {}", format!("{error:#}").replace('\n', "\n       "));
    _ = writeln!(stderr, "{}", fold(&qualify(&text), stderr_width(), 2));

    if let Some(hint) = hint {
        for line in qualify(hint).lines() {
            _ = writeln!(stderr, "  {line}");
        }
    }

    json_failure::print(&Failure {
        code,
        kind,
        message: format!("{error:#}"),
        hint: hint.map(str::to_owned),
        findings: error.downcast_ref::<Failure>().map(|failure| failure.findings.clone()).unwrap_or_default(),
    });
    ExitCode::from(code)
}

/// The error with its causes, and its hint on further lines.
pub fn with_hint(error: &anyhow::Error) -> String {
    match error.downcast_ref::<Failure>().and_then(|failure| failure.hint.as_ref()) {
        Some(hint) => format!("{error:#}\n{hint}"),
        None => format!("{error:#}"),
    }
}

/// Whether the reader of the output has closed the pipe.
pub fn is_broken_pipe(error: &anyhow::Error) -> bool {
    error
        .chain()
        .filter_map(|cause| cause.downcast_ref::<io::Error>())
        .any(|cause| cause.kind() == io::ErrorKind::BrokenPipe)
}

/// Whether the caller's role does not allow the request. A plan then goes on without its result.
pub fn is_denied(error: &anyhow::Error) -> bool {
    error.downcast_ref::<Failure>().is_some_and(|failure| failure.kind == Code::PermissionDenied)
}

/// Converts a gRPC status to a [`Failure`]. Server messages are written for users, and are shown unchanged if
/// the status code shows that they concern the request.
pub fn from_status(status: Status) -> anyhow::Error {
    if has_transport_source(&status) || (status.code() == Code::Unavailable && status.message().is_empty()) {
        return Failure::new("the connection to the node was lost")
            .kind(Code::Unavailable)
            .hint("the request may or may not have been applied; check with `nodectl status`")
            .into();
    }

    let message = status.message().trim_end().to_owned();
    let failure = match status.code() {
        Code::DeadlineExceeded | Code::Cancelled if message.is_empty() || message == "Timeout expired" => {
            Failure::new("timed out waiting for the node").kind(Code::DeadlineExceeded)
                .hint("try again, or check that there is a leader with `nodectl cluster show`")
        }
        // The CLI always presents its login's certificate.
        Code::Unauthenticated if status.metadata().contains_key(UNAUTHENTICATED_KEY) => {
            Failure::new("your login was removed from the cluster, or its token was revoked").hint(
                "ask for a new invitation, then run `nodectl login ADDR --token …` or `nodectl login HOST --oidc`",
            )
        }
        Code::Unimplemented => Failure::new("the node does not support this request")
            .hint("it may be running an older version: check `nodectl version`"),
        Code::Internal | Code::Unknown | Code::DataLoss => {
            Failure::new(format!("the node failed: {message}")).hint("see the node's log for details")
        }
        code if message.is_empty() => {
            Failure::new(format!("the node rejected the request: {}", code.description()))
        }
        _ => Failure::new(message),
    };

    // A command that cannot be run gets the same exit status as in a shell.
    let exit_status = status.metadata().get(EXIT_STATUS_KEY).and_then(|value| value.to_str().ok());
    let code = exit_status.and_then(|text| text.parse().ok()).unwrap_or(failure.code);
    let kind = if failure.kind == Code::Unknown { status.code() } else { failure.kind };
    Failure { code, kind, ..failure }.into()
}

/// Whether a stream may be retried: the transport failed, or the node is shutting down or has no leader.
pub fn may_pass(status: &Status) -> bool {
    status.code() == Code::Unavailable || has_transport_source(status)
}

/// Detects a broken connection. Its status code varies, but it has a transport error as its source, which a
/// status sent by the server does not.
fn has_transport_source(status: &Status) -> bool {
    let mut cause = std::error::Error::source(status);
    while let Some(error) = cause {
        if error.is::<io::Error>() || error.is::<hyper::Error>() || error.is::<tonic::transport::Error>() {
            return true;
        }
        cause = error.source();
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn server_error_message_is_shown_verbatim() {
        let error = from_status(Status::not_found("there is no app \"shop\""));
        assert_eq!(error.to_string(), "there is no app \"shop\"");
    }

    #[test]
    fn unavailable_is_retryable_but_internal_and_precondition_errors_are_not() {
        assert!(may_pass(&Status::unavailable("stopping")));
        assert!(!may_pass(&Status::internal("a bug")));
        assert!(!may_pass(&Status::failed_precondition("no")));
    }

    #[test]
    fn broken_pipe_is_detected_through_error_context() {
        let error = anyhow::Error::new(io::Error::from(io::ErrorKind::BrokenPipe)).context("writing");
        assert!(is_broken_pipe(&error));
    }
}
