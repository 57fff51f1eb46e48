//! The commands and records of a key rotation.

use crate::convert::{Error, hex_u128, ms, node_id, required, timestamp};
use crate::v1;
use crate::v1::key_change::Kind as Wire;
use bytes::Bytes;
use nodectl_model::cluster::keys::key_rotation::{Certificate, KeyChange, LoginKey, Phase, Successor};

impl From<&KeyChange> for v1::KeyChange {
    fn from(change: &KeyChange) -> Self {
        let der = |certificate: &Certificate| Bytes::copy_from_slice(&certificate.0);
        let kind = match change {
            KeyChange::Start => Wire::Start(true),
            KeyChange::Publish { step, successor } => Wire::Publish(v1::PublishKeys {
                step: *step,
                authority: der(&successor.authority),
                endorsement: der(&successor.endorsement),
                predecessor: der(&successor.predecessor),
            }),
            KeyChange::Report { step, confirmed, waiting } => Wire::Report(v1::ReportKeys {
                step: *step,
                confirmed_node_ids: confirmed.iter().map(ToString::to_string).collect(),
                waiting: waiting.iter().map(|(node, reason)| (node.to_string(), reason.clone())).collect(),
            }),
            KeyChange::RegisterLogin { operator, key } => Wire::RegisterLogin(v1::RegisterLoginKey {
                operator_id: format!("{operator:032x}"),
                key: Some((*key).into()),
            }),
        };
        Self { kind: Some(kind) }
    }
}

impl TryFrom<v1::KeyChange> for KeyChange {
    type Error = Error;
    fn try_from(change: v1::KeyChange) -> Result<Self, Error> {
        Ok(match change.kind.ok_or_else(|| Error::unknown("kind", "is unknown to this version"))? {
            Wire::Start(_) => Self::Start,
            Wire::Publish(keys) => Self::Publish {
                step: keys.step,
                successor: Successor {
                    authority: Certificate(keys.authority.to_vec()),
                    endorsement: Certificate(keys.endorsement.to_vec()),
                    predecessor: Certificate(keys.predecessor.to_vec()),
                },
            },
            Wire::Report(report) => {
                let confirmed = report.confirmed_node_ids.iter().map(|id| node_id(id, "confirmed_node_ids"));
                let waiting =
                    report.waiting.into_iter().map(|(id, reason)| Ok((node_id(&id, "waiting")?, reason)));
                Self::Report {
                    step: report.step,
                    confirmed: confirmed.collect::<Result<_, Error>>()?,
                    waiting: waiting.collect::<Result<_, Error>>()?,
                }
            }
            Wire::RegisterLogin(login) => Self::RegisterLogin {
                operator: hex_u128(&login.operator_id, "operator_id")?,
                key: required(login.key, "key")?,
            },
        })
    }
}

impl From<LoginKey> for v1::LoginKey {
    fn from(key: LoginKey) -> Self {
        Self { hash: Bytes::copy_from_slice(&key.hash), expires_at_ms: ms(key.expires_at) }
    }
}

impl TryFrom<v1::LoginKey> for LoginKey {
    type Error = Error;
    fn try_from(key: v1::LoginKey) -> Result<Self, Error> {
        let hash = key.hash[..].try_into().map_err(|_| Error::new("hash", "is not 32 bytes long"))?;
        Ok(Self { hash, expires_at: timestamp(key.expires_at_ms) })
    }
}

impl From<Phase> for v1::KeyRotationPhase {
    fn from(phase: Phase) -> Self {
        match phase {
            Phase::Trust => Self::Trust,
            Phase::Reissue => Self::Reissue,
            Phase::Reencrypt => Self::Reencrypt,
            Phase::Retire => Self::Retire,
            Phase::Done => Self::Done,
        }
    }
}
