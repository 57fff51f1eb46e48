//! The failure of a user's request, for `api` and the crates that serve requests for it, and its conversion to
//! `tonic::Status`. The code is for programs, the message for users.

use crate::store::StoreError;
use nodectl_images::registry;
use nodectl_model::cluster::records::Unreadable;
use nodectl_model::command::Rejection;
use nodectl_model::manifest::{ManifestError, edit};
use nodectl_proto::EXIT_STATUS_KEY;
use tonic::{Code, Status};

/// Why a call failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Fault {
    #[error("{0}")]
    NotFound(String),
    #[error("{0}")]
    Invalid(String),
    /// Manifest errors, displayed one per line.
    #[error("{}", lines(.0))]
    Manifest(Vec<ManifestError>),
    /// The cluster is in a state that forbids it.
    #[error("{0}")]
    Conflict(String),
    /// The caller lacks permission.
    #[error("{0}")]
    Denied(String),
    #[error("{0}")]
    TooLarge(String),
    #[error("{0}")]
    Unavailable(String),
    #[error("{0}")]
    Internal(String),
    /// A command is missing or not executable; `exec` exits with `exit_status`.
    #[error("{text}")]
    Command { text: String, exit_status: u8 },
}

/// A failed host operation. Each message says what to try next.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HostError {
    #[error("{0}")]
    NotFound(String),
    /// Invalid input, such as a malicious archive or a bad command.
    #[error("{0}")]
    Invalid(String),
    /// A precondition is not met: the instance is not running, or the kernel lacks a feature.
    #[error("{0}")]
    Unable(String),
    /// Disk full, a limit reached.
    #[error("{0}")]
    Exhausted(String),
    #[error("{0}")]
    Failed(String),
    /// A command that the instance does not have (127) or can't execute (126).
    #[error("{text}")]
    Command { text: String, exit_status: u8 },
}

impl From<nodectl_images::Error> for HostError {
    fn from(error: nodectl_images::Error) -> Self {
        use nodectl_images::Error;

        let text = error.to_string();
        match error {
            Error::Refused { .. } | Error::WrongPlatform { .. } => HostError::Invalid(text),
            Error::NotFound(_) => HostError::NotFound(text),
            Error::NoSource { .. } | Error::NeedsRoot { .. } | Error::InUse { .. } => HostError::Unable(text),
            Error::DiskFull { .. } => HostError::Exhausted(text),
            Error::Damaged { .. } => HostError::Failed(text),
            Error::Io { source, .. } => HostError::Failed(format!("{text}: {source}")),
        }
    }
}

fn lines(errors: &[ManifestError]) -> String {
    errors.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n")
}

impl From<Rejection> for Fault {
    fn from(rejection: Rejection) -> Self {
        match rejection {
            Rejection::NotFound(text) => Fault::NotFound(text),
            Rejection::Invalid(text) => Fault::Invalid(text),
            Rejection::Conflict(text) => Fault::Conflict(text),
        }
    }
}

impl From<Unreadable> for Fault {
    fn from(unreadable: Unreadable) -> Self {
        Rejection::from(unreadable).into()
    }
}

impl From<nodectl_operations::Error> for Fault {
    fn from(error: nodectl_operations::Error) -> Self {
        use nodectl_operations::Error;
        match error {
            Error::Unavailable(text) => Fault::Unavailable(text),
            Error::Conflict(text) => Fault::Conflict(text),
            Error::NotFound(text) => Fault::NotFound(text),
            Error::Invalid(text) => Fault::Invalid(text),
            Error::TooLarge(text) => Fault::TooLarge(text),
            Error::Internal(text) => Fault::Internal(text),
            Error::Cancelled { .. } => Fault::Conflict(error.to_string()),
            Error::TimedOut | Error::Pending => Fault::Unavailable(error.to_string()),
        }
    }
}

impl From<Fault> for nodectl_operations::Error {
    fn from(fault: Fault) -> Self {
        match fault {
            Fault::Unavailable(text) => Self::Unavailable(text),
            Fault::Conflict(text) => Self::Conflict(text),
            Fault::NotFound(text) => Self::NotFound(text),
            Fault::Invalid(text) => Self::Invalid(text),
            Fault::TooLarge(text) => Self::TooLarge(text),
            Fault::Internal(text) => Self::Internal(text),
            Fault::Manifest(_) | Fault::Denied(_) | Fault::Command { .. } => Self::Invalid(fault.to_string()),
        }
    }
}

impl From<StoreError> for Fault {
    fn from(error: StoreError) -> Self {
        let text = error.to_string();
        match error {
            StoreError::Rejected(rejection) => rejection.into(),
            StoreError::NoLeader(_) | StoreError::ShuttingDown => Fault::Unavailable(text),
            StoreError::FeatureLevel(rejection) => rejection.into(),
            StoreError::TooLarge(_) => Fault::TooLarge(text),
            StoreError::Failed(_) => Fault::Internal(text),
        }
    }
}

impl From<HostError> for Fault {
    fn from(error: HostError) -> Self {
        let text = error.to_string();
        match error {
            HostError::NotFound(_) => Fault::NotFound(text),
            HostError::Invalid(_) => Fault::Invalid(text),
            HostError::Unable(_) => Fault::Conflict(text),
            HostError::Exhausted(_) => Fault::TooLarge(text),
            HostError::Failed(_) => Fault::Internal(text),
            HostError::Command { exit_status, .. } => Fault::Command { text, exit_status },
        }
    }
}

impl From<nodectl_images::Error> for Fault {
    fn from(error: nodectl_images::Error) -> Self {
        HostError::from(error).into()
    }
}

impl From<nodectl_images::pull::Error> for Fault {
    fn from(error: nodectl_images::pull::Error) -> Self {
        use nodectl_images::pull::Error;
        match error {
            Error::Store(error) => error.into(),
            Error::NotFound(text) => Fault::NotFound(text),
            // Clients would take `Denied` and `Unavailable` as statements about this cluster.
            Error::Denied(_) | Error::Registry(_) | Error::Cancelled => Fault::Conflict(error.to_string()),
        }
    }
}

impl From<edit::Error> for Fault {
    fn from(error: edit::Error) -> Self {
        Fault::Invalid(error.0)
    }
}

impl From<Fault> for registry::Error {
    fn from(fault: Fault) -> Self {
        let code = match fault {
            // The store calls a record invalid only for its size.
            Fault::TooLarge(_) | Fault::Invalid(_) => registry::Code::TooLarge,
            Fault::Denied(_) => registry::Code::Denied,
            _ => registry::Code::Unavailable,
        };
        code.error(fault.to_string())
    }
}

impl From<Fault> for Status {
    fn from(fault: Fault) -> Self {
        let code = match &fault {
            Fault::NotFound(_) => Code::NotFound,
            Fault::Invalid(_) | Fault::Manifest(_) => Code::InvalidArgument,
            Fault::Conflict(_) | Fault::Command { .. } => Code::FailedPrecondition,
            Fault::Denied(_) => Code::PermissionDenied,
            Fault::TooLarge(_) => Code::ResourceExhausted,
            Fault::Unavailable(_) => Code::Unavailable,
            Fault::Internal(_) => Code::Internal,
        };

        let mut status = Status::new(code, fit(&fault.to_string()));
        if let Fault::Command { exit_status, .. } = fault {
            status.metadata_mut().insert(EXIT_STATUS_KEY, u32::from(exit_status).into());
        }

        status
    }
}

/// The message travels percent-encoded in a header, and clients take 16 KiB of headers
/// (hyper's default): a longer one would reach them as a broken connection.
const MESSAGE_BYTES_MAX: usize = 12 * 1024;

/// Truncates the message after the last line that fits, and appends the number of omitted lines.
fn fit(message: &str) -> String {
    if encoded_len(message) <= MESSAGE_BYTES_MAX {
        return message.to_owned();
    }

    let lines: Vec<&str> = message.lines().collect();
    let mut kept = String::new();
    for (at, line) in lines.iter().enumerate() {
        if encoded_len(&kept) + encoded_len(line) > MESSAGE_BYTES_MAX - 100 {
            if kept.is_empty() {
                return line.chars().take(MESSAGE_BYTES_MAX / 12).collect::<String>() + " …";
            }
            return format!("{kept}… and {} more", lines.len() - at);
        }
        kept.push_str(line);
        kept.push('\n');
    }

    kept
}

/// An upper bound on the percent-encoded length: three bytes for each non-alphanumeric byte.
fn encoded_len(text: &str) -> usize {
    text.bytes().map(|b| if b.is_ascii_alphanumeric() { 1 } else { 3 }).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oversized_error_message_is_truncated_at_a_line_boundary() {
        let errors = (1..=500).map(|line| ManifestError {
            file: "nodectl.toml".into(),
            line,
            key: String::new(),
            message: "unknown key \"cout\" in [process.web]: did you mean \"count\"?".into(),
        });
        let status = Status::from(Fault::Manifest(errors.collect()));
        assert_eq!(status.code(), Code::InvalidArgument);
        assert!(encoded_len(status.message()) <= MESSAGE_BYTES_MAX);

        let lines: Vec<&str> = status.message().lines().collect();
        let (last, earlier) = lines.split_last().expect("lines");
        assert_eq!(*last, format!("… and {} more", 500 - earlier.len()));
        assert!(earlier[earlier.len() - 1].ends_with("did you mean \"count\"?"), "{earlier:?}");
    }

    #[test]
    fn oversized_single_line_error_is_truncated() {
        let status = Status::from(Fault::Internal("é".repeat(100_000)));
        assert!(encoded_len(status.message()) <= MESSAGE_BYTES_MAX);
        assert!(status.message().ends_with("é …"));
    }
}
