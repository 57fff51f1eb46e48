//! The driver's view of its caller: a connection, a place for events, and someone to ask.

use crate::{Answers, Risk};
use futures_util::future::BoxFuture;
use nodectl_model::command::Rejection;
use nodectl_model::finding::Finding;
use nodectl_proto::raw::RawClient;
use nodectl_proto::v1::{self, DeployReply, PlanReply};
use tonic::{Code, Status};

/// The CLI or the dashboard. It words the events and the errors, and decides nothing.
pub trait Frontend {
    type Error;

    fn connect(&self) -> BoxFuture<'_, Result<RawClient, Self::Error>>;

    fn show(&self, event: Event<'_>) -> Result<(), Self::Error>;

    /// Whether a person can answer [`Self::ask`].
    fn can_ask(&self) -> bool;

    /// Returns whether to deploy in spite of the `risks`.
    fn ask(&self, risks: &[Risk]) -> Result<bool, Self::Error>;

    /// Converts an error. Its advice may depend on the `answers` that the deploy had.
    fn fail(&self, error: Error, answers: &Answers) -> Self::Error;
}

pub enum Event<'a> {
    /// A plan is taking long, as it does when the server pulls an image.
    SlowPlan,
    /// The warnings and the open consents of a deploy that is about to be refused.
    Findings(&'a [Finding]),
    Planned {
        plan: &'a PlanReply,
        /// Those of the source, and then those of the plan.
        notes: &'a [String],
    },
    Started {
        reply: &'a DeployReply,
        /// Those that the plan lacked. They come from concurrent changes.
        notes: &'a [String],
    },
    /// Replaces a request that would change something.
    DryRun {
        /// It has neither warnings nor a reply.
        dry_run: v1::DryRun,
        warnings: Vec<String>,
    },
}

/// Nothing was changed, unless it is a [`Error::Call`].
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{}", .0.message())]
    Call(Status),
    #[error("{rejection}")]
    Refused {
        rejection: Rejection,
        /// All findings of all plans, so that the next attempt meets nothing new.
        findings: Vec<Finding>,
        /// Those among them that also lack a consent.
        open: Vec<Finding>,
    },
    /// Nobody can be asked about these findings.
    #[error("not deployed: it needs consent")]
    NeedsConsent(Vec<Finding>),
    /// The reasons that instances cannot be placed.
    #[error("not deployed: {}", .0.join("; "))]
    Unplaced(Vec<String>),
    #[error("nothing was changed")]
    Declined,
    /// The registry did not answer for an app that has no other change. The last line is advice.
    #[error("{0}")]
    UncheckedTag(String),
    #[error("another release of {app} is being deployed")]
    OtherRollout { app: String },
    /// The error of one app among several.
    #[error("{app}: {error}")]
    OfApp { app: String, error: Box<Error> },
}

impl Error {
    /// The status code of the same error from the API.
    pub fn code(&self) -> Code {
        match self {
            Self::Call(status) => status.code(),
            Self::Refused { rejection: Rejection::Invalid(_), .. } => Code::InvalidArgument,
            Self::Refused { rejection: Rejection::NotFound(_), .. } => Code::NotFound,
            Self::OfApp { error, .. } => error.code(),
            _ => Code::FailedPrecondition,
        }
    }
}
