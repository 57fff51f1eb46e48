//! Handles joins, logins and certificate renewal.

use crate::auth::Credential;
use crate::public::workloads::storage::volume_warnings;
use crate::{Api, Fault};
use bytes::Bytes;
use nodectl_base::clock;
use nodectl_model::ClusterState;
use nodectl_model::cluster::node::NodeStatus;
use nodectl_model::cluster::servers::TWO_VOTERS_WARNING;
use nodectl_model::command::{Action, NodeFacts, Reply};
use nodectl_model::ids::NodeId;
use nodectl_model::time::Timestamp;
use nodectl_pki::mesh::Caller;
use nodectl_pki::{Authority, ClusterKey, Identity, KeySet, Role, hash_of_secret};
use nodectl_proto::v1;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;
use tonic::{Request, Response, Status};

/// The keys and settings that a server needs for joins and logins.
#[derive(Clone)]
pub struct Gatekeeper {
    pub authority: Arc<Authority>,
    pub cluster_key: ClusterKey,
    /// Lifetime of node and proxy certificates.
    pub node_life: Duration,
    pub operator_life: Duration,
}

impl Gatekeeper {
    pub(crate) fn key_set(&self) -> KeySet {
        KeySet { authority: self.authority.clone(), cluster_key: self.cluster_key.clone() }
    }
}

/// Concurrent unauthenticated token checks. A guessed token costs only a read of the state.
const STRANGERS_MAX: usize = 64;

pub(crate) fn unauthenticated_limit() -> Arc<Semaphore> {
    Arc::new(Semaphore::new(STRANGERS_MAX))
}

#[nodectl_macros::async_impl]
impl v1::join_preview_server::JoinPreview for Api {
    async fn replace(
        &self,
        request: Request<v1::JoinRequest>,
    ) -> Result<Response<v1::VolumeWarnings>, Status> {
        let message = request.into_inner();
        let _permit = self.unauthenticated.acquire().await.expect("never closed");
        self.check_token(&message.token_id, &hash_of_secret(&message.secret)).await?;

        // Only a token that could replace the node may learn what it holds. The join explains every refusal.
        let state = self.view(false).await?.state;
        let may_join =
            state.tokens.get(&message.token_id).is_some_and(|token| token.may_join(self.store.now()));
        let name = message.facts.unwrap_or_default().name;
        let replaced = state
            .nodes
            .values()
            .find(|node| may_join && node.name.as_str() == name && node.status == NodeStatus::Down);
        let warnings = replaced.map(|node| volume_warnings::stranded(&state, &node.name)).unwrap_or_default();
        Ok(Response::new(v1::VolumeWarnings { warnings }))
    }
}

impl Api {
    /// With the keys that are current now.
    pub(crate) fn gatekeeper(&self) -> Result<Gatekeeper, Fault> {
        let (first, keys) = self.gatekeeper.clone().zip(self.server_keys()).ok_or_else(|| {
            Fault::Conflict(
                "this is a standalone node (`nodectl dev`): create a cluster that others \
                 can join with `nodectl init`"
                    .into(),
            )
        })?;
        let KeySet { authority, cluster_key } = keys.current.clone();
        Ok(Gatekeeper { authority, cluster_key, ..first })
    }

    /// Checks that the token exists, before anything is written for an unauthenticated client.
    async fn check_token(&self, id: &str, secret_hash: &[u8; 32]) -> Result<(), Fault> {
        let known = |state: &ClusterState| {
            state.tokens.get(id).is_some_and(|token| token.secret_hash == *secret_hash)
        };
        if known(&self.store.view().state) || known(&self.view(false).await?.state) {
            return Ok(());
        }
        Err(Fault::Denied(
            "the token is unknown or was revoked: create another with `nodectl user token add`".into(),
        ))
    }

    async fn let_in(&self, message: v1::JoinRequest) -> Result<v1::JoinReply, Fault> {
        let _permit = self.unauthenticated.acquire().await.expect("never closed");
        let gate = self.gatekeeper()?;
        let secret_hash = hash_of_secret(&message.secret);
        self.check_token(&message.token_id, &secret_hash).await?;
        check_same_mode(message.is_trial)?;

        // Derive the id from the certificate request, which is as random as its key. A node that missed the
        // response retries with the same request and gets the same id.
        let hash = hash_of_secret(&message.certificate_request);
        let id = NodeId(u128::from_be_bytes(*hash.first_chunk().expect("it has 32 bytes")));
        let mut facts = message.facts.ok_or_else(|| Fault::Invalid("node facts are missing".into()))?;
        facts.id = id.to_string();
        facts.raft_id = None;

        let mut facts = NodeFacts::try_from(facts).map_err(|error| Fault::Invalid(error.to_string()))?;
        let requested_role = v1::Wish::try_from(message.wish)
            .map_err(|_| Fault::Invalid("unknown role in field `wish`".into()))?
            .into();

        // Validate the certificate request first, so that an invalid one does not use up the token.
        let identity = Identity { cluster: self.cluster_id(), role: Role::Worker, id: id.0 };
        gate.authority
            .issue(&message.certificate_request, identity, self.store.now(), gate.node_life)
            .map_err(|error| Fault::Invalid(error.to_string()))?;

        let state = self.view(false).await?.state;
        facts.name =
            crate::peer::identity::joining_name(&state, &facts, message.replace, message.may_rename)?;

        let is_retry = state.nodes.contains_key(&id);
        if !is_retry {
            self.check_rotation_readable(&state)?;
        }
        let requested_role = if message.wraps_keys || is_retry {
            requested_role
        } else {
            let allowed = state.role_for_plain_keys(&message.token_id, requested_role);
            allowed.map_err(|refusal| Fault::Conflict(refusal.to_string()))?
        };
        let stranded = if is_retry { Vec::new() } else { volume_warnings::stranded(&state, &facts.name) };
        let action = Action::Join {
            token: message.token_id,
            secret_hash,
            wish: requested_role,
            facts,
            may_rename: message.may_rename,
        };
        let Reply::Joined { node, raft_id } = self.store.propose("join", action).await? else {
            return Err(Fault::Internal("unexpected reply from the store to a join".into()));
        };

        // The node reports this too once it runs; until then it would count as one with plain keys.
        if message.wraps_keys
            && let Err(error) = self.record_keys_wrapped(node, true).await
        {
            tracing::debug!(%error, "could not record that a new node wraps its keys");
        }

        let role = if raft_id.is_some() { Role::Server } else { Role::Worker };
        let identity = Identity { role, ..identity };
        let certificate = gate
            .authority
            .issue(&message.certificate_request, identity, self.store.now(), gate.node_life)
            .map_err(|error| Fault::Internal(error.to_string()))?;
        let state = self.store.view().state;
        let known = state.nodes.get(&node);
        let known = known.ok_or_else(|| {
            Fault::Internal("the join was accepted but has not reached this server yet".into())
        })?;

        let warning = if message.is_listening { self.check_joiner(&state, known).await } else { None };
        let two_voters =
            (raft_id.is_some() && state.servers().count() == 2).then(|| TWO_VOTERS_WARNING.to_owned());
        let keys =
            raft_id.is_some().then(|| (gate.authority.key_der().to_vec(), gate.cluster_key.0.to_vec()));
        let (authority_key, cluster_key) = keys.unwrap_or_default();

        Ok(v1::JoinReply {
            node_id: node.to_string(),
            name: known.name.to_string(),
            warnings: stranded.into_iter().chain(warning).chain(two_voters).collect(),
            raft_id: raft_id.map(|id| id.0),
            certificate: Bytes::copy_from_slice(&certificate),
            authority: Bytes::copy_from_slice(gate.authority.certificate()),
            authority_key: authority_key.into(),
            cluster_key: cluster_key.into(),
            timing: v1::Timing::from(state.timing).into(),
            is_trial: message.is_trial,
            servers: servers(&state),
        })
    }

    async fn log_in(&self, message: v1::LoginRequest) -> Result<v1::LoginReply, Fault> {
        let (secret_hash, name) = if message.id_token.is_empty() {
            (hash_of_secret(&message.secret), message.name)
        } else {
            let job = Box::pin(self.verify_job(&message.token_id, &message.id_token)).await?;
            (job.secret_hash, job.name)
        };

        let _permit = self.unauthenticated.acquire().await.expect("never closed");
        let gate = self.gatekeeper()?;
        self.check_token(&message.token_id, &secret_hash).await?;

        let operator = clock::random_u128();
        let state = self.store.view().state;
        let is_cluster_wide = state.tokens.get(&message.token_id).is_some_and(|token| token.grant.is_none());
        let role = if is_cluster_wide { Role::Operator } else { Role::User };
        let identity = Identity { cluster: self.cluster_id(), role, id: operator };
        let certificate = gate
            .authority
            .issue(&message.certificate_request, identity, self.store.now(), gate.operator_life)
            .map_err(|error| Fault::Invalid(error.to_string()))?;

        let name: String = name.chars().filter(|c| !c.is_control()).take(64).collect();
        let name = if name.is_empty() { "operator".to_owned() } else { name };
        let action = Action::Login { token: message.token_id, secret_hash, operator, name: name.clone() };
        self.store.propose(&name, action).await?;
        self.register_login_key(operator, &message.certificate_request).await;

        Ok(v1::LoginReply {
            certificate: Bytes::copy_from_slice(&certificate),
            authority: Bytes::copy_from_slice(gate.authority.certificate()),
            servers: servers(&self.store.view().state),
        })
    }

    async fn renew_for(
        &self,
        caller: Caller,
        request: Request<v1::RenewRequest>,
    ) -> Result<v1::RenewReply, Fault> {
        let proof =
            request.metadata().get_bin(crate::RENEWAL_PROOF_KEY).and_then(|proof| proof.to_bytes().ok());
        let message = request.into_inner();
        let gate = self.gatekeeper()?;
        let Caller::Member(peer) = caller else {
            return Err(Fault::Denied("only members have certificates".into()));
        };

        let state = self.view(false).await?.state;
        let member = peer.identity;
        check_may_renew(&state, &member, self.store.now())?;
        self.check_renewal_in_rotation(
            &state,
            &member,
            &message.certificate_request,
            &proof.unwrap_or_default(),
        )?;

        let (role, lifetime) = match member.role {
            Role::Operator | Role::User if message.proxy => {
                return Err(Fault::Denied("an operator has no proxy".into()));
            }
            Role::Operator | Role::User => (member.role, gate.operator_life),
            _ if message.proxy => (Role::Proxy, gate.node_life),
            role => (role, gate.node_life),
        };

        let identity = Identity { role, ..member };
        let certificate = gate
            .authority
            .issue(&message.certificate_request, identity, self.store.now(), lifetime)
            .map_err(|error| Fault::Invalid(error.to_string()))?;
        if role.is_login() {
            self.register_login_key(member.id, &message.certificate_request).await;
        }
        Ok(v1::RenewReply {
            certificate: Bytes::copy_from_slice(&certificate),
            authority: Bytes::copy_from_slice(gate.authority.certificate()),
        })
    }

    fn cluster_id(&self) -> u128 {
        self.store.view().state.cluster_id
    }
}

/// Compares a joining node with this server, because a new cluster may not have recorded its mode yet.
fn check_same_mode(is_trial: bool) -> Result<(), Fault> {
    match (nodectl_base::trial::is_enabled(), is_trial) {
        (true, false) => Err(Fault::Conflict("this cluster is in trial mode: join it with --trial".into())),
        (false, true) => {
            Err(Fault::Conflict("this cluster runs containers: join it as root, without --trial".into()))
        }
        _ => Ok(()),
    }
}

pub(super) fn check_may_renew(state: &ClusterState, member: &Identity, now: Timestamp) -> Result<(), Fault> {
    if !is_member(state, member) {
        return Err(Fault::Denied("you are no longer a member of the cluster: join or log in again".into()));
    }
    if member.role.is_login() && Credential::Login(member.id).rights(state, now).is_none() {
        return Err(Fault::Denied("your login has expired: log in again, with a new token".into()));
    }
    Ok(())
}

/// Whether the identity is still a member of the cluster.
pub fn is_member(state: &ClusterState, identity: &Identity) -> bool {
    if identity.cluster != state.cluster_id {
        return false;
    }
    match identity.role {
        Role::Operator | Role::User => state.operators.contains_key(&identity.id),
        Role::Server => state.nodes.get(&NodeId(identity.id)).is_some_and(|node| node.raft_id.is_some()),
        Role::Worker | Role::Proxy => state.nodes.contains_key(&NodeId(identity.id)),
    }
}

/// Returns the servers' addresses, with servers that are up first.
pub(crate) fn servers(state: &ClusterState) -> Vec<v1::ServerHint> {
    use nodectl_model::cluster::node::NodeStatus;
    let mut servers: Vec<_> = state.servers().collect();
    servers.sort_by_key(|node| (node.status != NodeStatus::Up, node.id));
    let hint = |node: &&Arc<nodectl_model::cluster::node::Node>| v1::ServerHint {
        node_id: node.id.to_string(),
        addresses: node.mesh_addresses(),
    };
    servers.iter().map(hint).collect()
}

fn caller<T>(request: &Request<T>) -> Caller {
    request.extensions().get::<Caller>().copied().unwrap_or(Caller::Stranger)
}

#[nodectl_macros::async_impl]
impl v1::access_server::Access for Api {
    async fn join(&self, request: Request<v1::JoinRequest>) -> Result<Response<v1::JoinReply>, Status> {
        Ok(Response::new(self.let_in(request.into_inner()).await?))
    }

    async fn login(&self, request: Request<v1::LoginRequest>) -> Result<Response<v1::LoginReply>, Status> {
        Ok(Response::new(self.log_in(request.into_inner()).await?))
    }

    async fn renew(&self, request: Request<v1::RenewRequest>) -> Result<Response<v1::RenewReply>, Status> {
        let caller = caller(&request);
        Ok(Response::new(self.renew_for(caller, request).await?))
    }
}
