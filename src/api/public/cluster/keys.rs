//! Starts and shows a key rotation, and carries logins over it. `controller::keys` does the rotation.

use super::members::check_may_renew;
use crate::{Api, Fault};
use bytes::Bytes;
use nodectl_model::ClusterState;
use nodectl_model::cluster::Maintenance;
use nodectl_model::cluster::keys::key_rotation::{KeyChange, LoginKey, Phase};
use nodectl_model::cluster::members::{Operator, TokenKind};
use nodectl_model::command::Action;
use nodectl_pki::{Identity, RENEWABLE, Role, ServerKeys};
use nodectl_proto::v1;
use std::sync::Arc;
use tonic::{Request, Response, Status};

#[nodectl_macros::async_impl]
impl v1::keys_server::Keys for Api {
    async fn rotate(
        &self,
        _: Request<v1::RotateKeysRequest>,
    ) -> Result<Response<v1::KeyRotationView>, Status> {
        Ok(Response::new(self.start_rotation().await?))
    }

    async fn get_rotation(
        &self,
        _: Request<v1::GetKeyRotationRequest>,
    ) -> Result<Response<v1::KeyRotationView>, Status> {
        Ok(Response::new(self.rotation_view(&self.view(false).await?.state)?))
    }
}

#[nodectl_macros::async_impl]
impl v1::login_keys_server::LoginKeys for Api {
    async fn renew(&self, request: Request<v1::RenewRequest>) -> Result<Response<v1::RenewReply>, Status> {
        Ok(Response::new(self.renew_by_key(&request.get_ref().certificate_request).await?))
    }
}

impl Api {
    /// This server's keys as they are now. `None` on a standalone node.
    pub(crate) fn server_keys(&self) -> Option<Arc<ServerKeys>> {
        let first = self.gatekeeper.as_ref()?;
        let shared = self.vault.as_ref().and_then(|vault| vault.server_keys());
        Some(shared.unwrap_or_else(|| Arc::new(first.key_set().into())))
    }

    async fn start_rotation(&self) -> Result<v1::KeyRotationView, Fault> {
        self.gatekeeper()?;
        let state = self.view(false).await?.state;
        state.check_outside_effect("replace its keys")?;
        state.read_key_rotation()?;

        self.change_keys(&self.by(), KeyChange::Start).await?;
        self.rotation_view(&self.store.view().state)
    }

    fn rotation_view(&self, state: &ClusterState) -> Result<v1::KeyRotationView, Fault> {
        let rotation = state.read_key_rotation()?;
        let phase = rotation.as_ref().map(|rotation| v1::KeyRotationPhase::from(rotation.phase));
        let rotation = rotation.unwrap_or_default();

        let now = self.store.now();
        let renewable_ms = (self.gatekeeper()?.operator_life + RENEWABLE).as_secs() * 1000;
        let is_unusable = |key: LoginKey| {
            key.expires_at <= now || rotation.outdates(key.expires_at.unix_ms.saturating_sub(renewable_ms))
        };
        // A user of the identity provider signs in again at the end of each session anyway.
        let unrenewable = state
            .operators
            .values()
            .filter(|login| login.key.is_none_or(is_unusable) && login.external.is_none());
        let unrenewable_logins = unrenewable.map(|login| login.label()).collect();

        let outdated = state.tokens.values().filter(|token| {
            let is_valid = token.expires_at.is_none_or(|at| now < at) && token.uses_left != Some(0);
            token.kind == TokenKind::Operator && is_valid && rotation.outdates(token.created_at.unix_ms)
        });
        let outdated_tokens = outdated.map(|token| token.id.clone()).collect();

        let host_key = crate::git::ssh::host_key(self.vault()?);
        Ok(v1::KeyRotationView {
            phase: phase.unwrap_or_default().into(),
            started_at_ms: rotation.started_at_ms,
            finished_at_ms: rotation.finished_at_ms,
            waiting: rotation.waiting,
            revoked_tokens: rotation.revoked_tokens,
            unrenewable_logins,
            outdated_tokens,
            authority_pem: self.gatekeeper()?.authority.certificate_pem(),
            ssh_host_key: crate::git::keys::fingerprint(host_key.public_key()),
            has_backup_store: state.backup_store().is_some_and(|store| !store.is_built_in()),
        })
    }

    /// Records the key of a login that was just given a certificate. A failure only costs the login its renewal
    /// after a rotation, so it does not fail the call.
    pub(super) async fn register_login_key(&self, operator: u128, request: &[u8]) {
        let (Ok(gate), Ok(hash)) = (self.gatekeeper(), nodectl_pki::Request::key_hash(request)) else {
            return;
        };
        let state = self.store.view().state;
        let Some(login) = state.operators.get(&operator) else { return };

        let now = self.store.now();
        let key = match login.key {
            // A login keeps its key. Accepting another one would let a forger register one too.
            Some(known) if known.hash != hash => LoginKey { expires_at: known.expires_at.min(now), ..known },
            _ => LoginKey { hash, expires_at: now.saturating_add(gate.operator_life + RENEWABLE) },
        };
        if let Err(error) = self.change_keys(&login.label(), KeyChange::RegisterLogin { operator, key }).await
        {
            tracing::warn!(%error, "could not record the key of a login");
        }
    }

    async fn renew_by_key(&self, request: &[u8]) -> Result<v1::RenewReply, Fault> {
        let _permit = self.unauthenticated.acquire().await.expect("never closed");
        let invalid = |error: nodectl_pki::Error| Fault::Invalid(error.to_string());
        let hash = nodectl_pki::Request::key_hash(request).map_err(invalid)?;
        let (state, now) = (self.view(false).await?.state, self.store.now());

        let has_key =
            |login: &&Arc<Operator>| login.key.is_some_and(|key| key.hash == hash && now < key.expires_at);
        let login = state.operators.values().find(has_key).ok_or_else(|| {
            Fault::Denied(
                "the cluster's keys were replaced, and this login cannot be renewed: log in again".into(),
            )
        })?;
        let role = if login.memberships.is_none() { Role::Operator } else { Role::User };
        let identity = Identity { cluster: state.cluster_id, role, id: login.id };
        check_may_renew(&state, &identity, now)?;

        let gate = self.gatekeeper()?;
        let certificate =
            gate.authority.issue(request, identity, now, gate.operator_life).map_err(invalid)?;
        self.register_login_key(login.id, request).await;
        Ok(v1::RenewReply {
            certificate: Bytes::copy_from_slice(&certificate),
            authority: Bytes::copy_from_slice(gate.authority.certificate()),
        })
    }

    /// While the new CA issues and the old one is still trusted, a renewal would turn a forged certificate into a
    /// lasting one. Servers issue their own, a login has a registered key, and a worker has its `proof`.
    pub(super) fn check_renewal_in_rotation(
        &self,
        state: &ClusterState,
        member: &Identity,
        request: &[u8],
        proof: &[u8],
    ) -> Result<(), Fault> {
        self.check_rotation_readable(state)?;
        let rotation = state.key_rotation().filter(|it| !matches!(it.phase, Phase::Trust | Phase::Done));
        let Some(rotation) = rotation else { return Ok(()) };

        let is_genuine = if member.role.is_login() {
            let registered = state.operators.get(&member.id).and_then(|login| login.key);
            registered
                .is_some_and(|key| nodectl_pki::Request::key_hash(request).is_ok_and(|hash| hash == key.hash))
        } else {
            let (keys, successor) = (self.server_keys(), rotation.successor);
            let new = keys.as_ref().zip(successor).and_then(|(keys, it)| keys.find(&it.authority.0));
            // A `Hash` is compared in constant time.
            new.is_some_and(|new| blake3::Hash::from(new.renewal_proof(member.id)) == *proof)
        };
        match is_genuine {
            true => Ok(()),
            false => Err(Fault::Denied(
                "the cluster's keys are being replaced, and this certificate cannot be renewed".into(),
            )),
        }
    }

    /// With one set of keys no rotation is under way, so an unreadable record need not stop renewals or joins.
    pub(super) fn check_rotation_readable(&self, state: &ClusterState) -> Result<(), Fault> {
        if self.server_keys().is_some_and(|keys| !keys.others.is_empty()) {
            state.read_key_rotation()?;
        }
        Ok(())
    }

    async fn change_keys(&self, by: &str, change: KeyChange) -> Result<(), Fault> {
        self.store.propose(by, Action::Maintain(Maintenance::ChangeKeys(change))).await?;
        Ok(())
    }
}
