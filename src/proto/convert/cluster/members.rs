//! Protobuf conversions for tokens, operators and requested roles.

use crate::convert::{Error, Within, hex_u128, list, ms, timestamp};
use crate::v1;
use nodectl_model::cluster::members::{Operator, RequestedRole, Timing, Token, TokenKind};
use nodectl_model::tenant::self_service::Account;
use nodectl_model::tenant::trust::Trust;
use std::sync::Arc;

impl From<&Token> for v1::Token {
    fn from(token: &Token) -> Self {
        v1::Token {
            id: token.id.clone(),
            kind: v1::TokenKind::from(token.kind).into(),
            secret_hash: bytes::Bytes::copy_from_slice(&token.secret_hash),
            created_at_ms: ms(token.created_at),
            created_by: token.created_by.clone(),
            expires_at_ms: token.expires_at.map(ms),
            uses_left: token.uses_left,
            used: token.used,
            grant: token.grant.as_ref().map(Into::into),
            more_grants: token.more_grants.iter().map(Into::into).collect(),
            login_lifetime_s: token.login_lifetime.map(|lifetime| lifetime.as_secs()),
            sponsor: token.sponsor.map(|account| account.0),
            owners: owners_to_wire(&token.owners),
            ended_sessions: token.ended_sessions.clone(),
            is_personal: token.is_personal,
            ends_logins: token.ends_logins,
            trust: token.trust.as_deref().map(Into::into),
        }
    }
}

impl TryFrom<v1::Token> for Token {
    type Error = Error;
    fn try_from(token: v1::Token) -> Result<Self, Error> {
        Ok(Token {
            id: token.id,
            kind: token_kind(token.kind, "kind")?,
            secret_hash: hash(&token.secret_hash, "secret_hash")?,
            created_at: timestamp(token.created_at_ms),
            created_by: token.created_by,
            expires_at: token.expires_at_ms.map(timestamp),
            uses_left: token.uses_left,
            used: token.used,
            grant: token.grant.map(TryInto::try_into).transpose().within("grant")?,
            more_grants: list(token.more_grants, "more_grants")?,
            login_lifetime: token.login_lifetime_s.map(std::time::Duration::from_secs),
            sponsor: token.sponsor.map(Account),
            owners: owners_from_wire(&token.owners)?,
            ended_sessions: token.ended_sessions,
            is_personal: token.is_personal,
            ends_logins: token.ends_logins,
            trust: token.trust.map(|trust| Arc::new(trust.into())),
        })
    }
}

impl From<&Trust> for v1::Trust {
    fn from(trust: &Trust) -> Self {
        let Trust { issuer, audience, claims, ca_pem, is_issuer_exempt } = trust.clone();
        Self { issuer, audience, claims, ca_pem, is_issuer_exempt }
    }
}

impl From<v1::Trust> for Trust {
    fn from(trust: v1::Trust) -> Self {
        let v1::Trust { issuer, audience, claims, ca_pem, is_issuer_exempt } = trust;
        Self { issuer, audience, claims, ca_pem, is_issuer_exempt }
    }
}

impl v1::Trust {
    /// Its claims, each as `NAME=VALUE`.
    pub fn conditions(&self) -> Vec<String> {
        self.claims.iter().map(|(name, value)| format!("{name}={value}")).collect()
    }
}

pub(crate) fn owners_to_wire(owners: &[u128]) -> Vec<String> {
    owners.iter().map(|id| format!("{id:032x}")).collect()
}

pub(crate) fn owners_from_wire(owners: &[String]) -> Result<Vec<u128>, Error> {
    owners.iter().map(|id| hex_u128(id, "owners")).collect()
}

pub(crate) fn hash(bytes: &[u8], field: &str) -> Result<[u8; 32], Error> {
    bytes.try_into().map_err(|_| Error::new(field, "is not 32 bytes long"))
}

pub fn token_kind(value: i32, field: &str) -> Result<TokenKind, Error> {
    match crate::convert::known::<v1::TokenKind>(value, field)? {
        v1::TokenKind::Server => Ok(TokenKind::Server),
        v1::TokenKind::Worker => Ok(TokenKind::Worker),
        v1::TokenKind::Operator => Ok(TokenKind::Operator),
        v1::TokenKind::Metrics => Ok(TokenKind::Metrics),
        v1::TokenKind::Push => Ok(TokenKind::Push),
        v1::TokenKind::Unknown => Err(Error::new(field, "is missing")),
    }
}

impl From<TokenKind> for v1::TokenKind {
    fn from(kind: TokenKind) -> Self {
        match kind {
            TokenKind::Server => v1::TokenKind::Server,
            TokenKind::Worker => v1::TokenKind::Worker,
            TokenKind::Operator => v1::TokenKind::Operator,
            TokenKind::Metrics => v1::TokenKind::Metrics,
            TokenKind::Push => v1::TokenKind::Push,
        }
    }
}

impl From<&Operator> for v1::Operator {
    fn from(operator: &Operator) -> Self {
        v1::Operator {
            id: format!("{:032x}", operator.id),
            name: operator.name.clone(),
            token_id: operator.token.clone(),
            created_at_ms: ms(operator.created_at),
            memberships: operator
                .memberships
                .as_ref()
                .map(|all| v1::Memberships { items: all.iter().map(Into::into).collect() }),
            external: operator.external.as_ref().map(Into::into),
            ended_sessions: operator.ended_sessions.clone(),
            sponsor: operator.sponsor.map(|account| account.0),
            key: operator.key.map(Into::into),
            expires_at_ms: operator.expires_at.map(ms),
        }
    }
}

impl TryFrom<v1::Operator> for Operator {
    type Error = Error;
    fn try_from(operator: v1::Operator) -> Result<Self, Error> {
        Ok(Operator {
            id: hex_u128(&operator.id, "id")?,
            name: operator.name,
            token: operator.token_id,
            created_at: timestamp(operator.created_at_ms),
            memberships: operator.memberships.map(|all| list(all.items, "memberships")).transpose()?,
            external: operator.external.map(Into::into),
            ended_sessions: operator.ended_sessions,
            sponsor: operator.sponsor.map(Account),
            key: operator.key.map(TryInto::try_into).transpose()?,
            expires_at: operator.expires_at_ms.map(timestamp),
        })
    }
}

impl From<RequestedRole> for v1::Wish {
    fn from(requested_role: RequestedRole) -> Self {
        match requested_role {
            RequestedRole::Any => v1::Wish::Any,
            RequestedRole::Server => v1::Wish::Server,
            RequestedRole::Worker => v1::Wish::Worker,
        }
    }
}

impl From<v1::Wish> for RequestedRole {
    fn from(requested_role: v1::Wish) -> Self {
        match requested_role {
            v1::Wish::Any => RequestedRole::Any,
            v1::Wish::Server => RequestedRole::Server,
            v1::Wish::Worker => RequestedRole::Worker,
        }
    }
}

impl From<Timing> for v1::Timing {
    fn from(timing: Timing) -> Self {
        match timing {
            Timing::Lan => v1::Timing::Lan,
            Timing::Wan => v1::Timing::Wan,
        }
    }
}

impl From<v1::Timing> for Timing {
    fn from(timing: v1::Timing) -> Self {
        match timing {
            v1::Timing::Lan => Timing::Lan,
            v1::Timing::Wan => Timing::Wan,
        }
    }
}
