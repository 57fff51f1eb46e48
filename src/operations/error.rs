//! The failure of an effect, of a step, or of a request to start or cancel an operation.

use nodectl_model::cluster::records::Unreadable;
use nodectl_model::command::Rejection;

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// A temporary failure. The step is attempted again until its deadline.
    #[error("{0}")]
    Unavailable(String),
    #[error("{0}")]
    Conflict(String),
    #[error("{0}")]
    NotFound(String),
    #[error("{0}")]
    Invalid(String),
    #[error("{0}")]
    TooLarge(String),
    #[error("{0}")]
    Internal(String),
    #[error("cancelled by {by}")]
    Cancelled { by: String },
    /// The effect was dropped after [`crate::Request::timeout`].
    #[error("it did not finish")]
    TimedOut,
    /// Returns from a step whose effect has yet to be performed. It never leaves this crate.
    #[error("an effect is pending")]
    Pending,
}

impl Error {
    /// Keeps the step from being attempted again.
    pub(crate) fn permanent(self) -> Self {
        match self {
            Error::Unavailable(cause) => Error::Conflict(cause),
            other => other,
        }
    }
}

impl From<Rejection> for Error {
    fn from(rejection: Rejection) -> Self {
        match rejection {
            Rejection::NotFound(text) => Error::NotFound(text),
            Rejection::Invalid(text) => Error::Invalid(text),
            Rejection::Conflict(text) => Error::Conflict(text),
        }
    }
}

impl From<Unreadable> for Error {
    fn from(unreadable: Unreadable) -> Self {
        Rejection::from(unreadable).into()
    }
}
