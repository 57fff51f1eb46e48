//! Protobuf conversions for command outcomes.

use super::{Error, node_id};
use crate::v1;
use nodectl_model::command::{Outcome, Rejection, Reply};
use nodectl_model::idempotency::Call;
use nodectl_model::ids::{DeploymentId, RaftId, ReleaseNumber};
use v1::outcome::Result as Wire;

impl From<&Call> for v1::Call {
    fn from(call: &Call) -> Self {
        v1::Call { caller: call.caller, number: call.number, settled: call.settled }
    }
}

impl From<v1::Call> for Call {
    fn from(call: v1::Call) -> Self {
        Call { caller: call.caller, number: call.number, settled: call.settled }
    }
}

/// Without what it touched.
impl From<&Outcome> for v1::Outcome {
    fn from(outcome: &Outcome) -> Self {
        let result = match (&outcome.result, &outcome.reply) {
            (Some(rejection), _) => {
                let (kind, message) = match rejection {
                    Rejection::Invalid(message) => (v1::RejectionKind::Invalid, message),
                    Rejection::NotFound(message) => (v1::RejectionKind::NotFound, message),
                    Rejection::Conflict(message) => (v1::RejectionKind::Conflict, message),
                };
                Wire::Rejected(v1::Rejected { kind: kind.into(), message: message.clone() })
            }
            (None, Reply::Done) => Wire::Done(v1::Nothing {}),
            (None, Reply::Unchanged) => Wire::Unchanged(v1::Nothing {}),
            (None, Reply::Forgotten) => Wire::Forgotten(v1::Nothing {}),
            (None, Reply::Deployed { release, deployment, reused }) => {
                Wire::Deployed(v1::Deployed { release: release.0, deployment: deployment.0, reused: *reused })
            }
            (None, Reply::Joined { node, raft_id }) => {
                Wire::Joined(v1::Joined { node_id: node.to_string(), raft_id: raft_id.map(|id| id.0) })
            }
        };

        v1::Outcome { refused: outcome.refused, result: Some(result) }
    }
}

impl TryFrom<v1::Outcome> for Outcome {
    type Error = Error;
    fn try_from(outcome: v1::Outcome) -> Result<Self, Error> {
        let mut made = Outcome { refused: outcome.refused, ..Outcome::default() };
        let unknown = || Error::unknown("outcome", "is of an unknown kind");
        match outcome.result.ok_or_else(unknown)? {
            Wire::Done(_) => {}
            Wire::Unchanged(_) => made.reply = Reply::Unchanged,
            Wire::Forgotten(_) => made.reply = Reply::Forgotten,
            Wire::Deployed(deployed) => {
                made.reply = Reply::Deployed {
                    release: ReleaseNumber(deployed.release),
                    deployment: DeploymentId(deployed.deployment),
                    reused: deployed.reused,
                };
            }
            Wire::Joined(joined) => {
                let node = node_id(&joined.node_id, "node_id")?;
                made.reply = Reply::Joined { node, raft_id: joined.raft_id.map(RaftId) };
            }
            Wire::Rejected(rejected) => {
                let message = rejected.message;
                let kind = v1::RejectionKind::try_from(rejected.kind).map_err(|_| unknown())?;
                made.result = Some(match kind {
                    v1::RejectionKind::Invalid => Rejection::Invalid(message),
                    v1::RejectionKind::NotFound => Rejection::NotFound(message),
                    v1::RejectionKind::Conflict => Rejection::Conflict(message),
                });
            }
        }

        Ok(made)
    }
}
