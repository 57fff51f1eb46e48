//! Cluster membership: tokens, operators, joins and removals. Only hashes of token secrets are
//! stored.

use super::features::LEVEL_5;
use super::node::{Node, NodeStatus};
use crate::app::placement::EXCLUSIVE_DEADLINE;
use crate::apply::Effects;
use crate::command::{NodeFacts, Rejection, Reply};
use crate::event::EventKind;
use crate::ids::{NodeId, NodeName, ProcessKey, RaftId};
use crate::resources::Resources;
use crate::sign_in::External;
use crate::state::ClusterState;
use crate::tenant::rights::{Grant, Membership};
use crate::tenant::self_service::Account;
use crate::tenant::trust::Trust;
use crate::time::Timestamp;
use std::sync::Arc;
use std::time::Duration;

/// A default join creates a server until there are this many, or more if they are in too few zones.
/// `SERVERS_MAX` is the hard limit.
pub const SERVERS_WANTED: usize = 5;
pub const SERVERS_MAX: usize = 9;

/// Owners create tokens, and every server keeps them in memory.
const TENANT_TOKENS_MAX: usize = 1000;

/// The access that a token grants.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum TokenKind {
    Server,
    Worker,
    Operator,
    /// Reads metrics, any number of times; cannot join or log in.
    Metrics,
    /// Pushes and pulls over HTTPS, any number of times.
    Push,
}

impl TokenKind {
    pub fn as_str(self) -> &'static str {
        match self {
            TokenKind::Server => "server",
            TokenKind::Worker => "worker",
            TokenKind::Operator => "operator",
            TokenKind::Metrics => "metrics",
            TokenKind::Push => "push",
        }
    }
}

/// The stored record of a token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Token {
    pub id: String,
    pub kind: TokenKind,
    pub secret_hash: [u8; 32],
    pub created_at: Timestamp,
    pub created_by: String,
    /// `None`: never.
    pub expires_at: Option<Timestamp>,
    /// `None`: any number.
    pub uses_left: Option<u32>,
    pub used: u32,
    /// Limits an operator or push token to one tenant. `None` is the whole cluster.
    pub grant: Option<Grant>,
    /// Further roles, in the tenant of `grant`.
    pub more_grants: Vec<Grant>,
    /// How long each login that the token gives lasts.
    pub login_lifetime: Option<Duration>,
    /// The account of the member who created it. `None` for an administrator's token.
    pub sponsor: Option<Account>,
    /// The logins whose removal revokes it: its creator, and the owners of the token that the creator used. Empty for
    /// a token from the Unix socket, or from before level 8.
    pub owners: Vec<u128>,
    /// As [`Operator::ended_sessions`].
    pub ended_sessions: Vec<u64>,
    /// It is no invitation, although its uses are limited.
    pub is_personal: bool,
    /// Its logins end at `expires_at`, unless it has a `login_lifetime`.
    pub ends_logins: bool,
    /// Set if ID tokens take the place of the secret, which nobody has then.
    pub trust: Option<Arc<Trust>>,
}

impl Token {
    /// Whether a node can join with this token at `now`.
    pub fn may_join(&self, now: Timestamp) -> bool {
        matches!(self.kind, TokenKind::Server | TokenKind::Worker)
            && self.expires_at.is_none_or(|at| now < at)
            && self.uses_left != Some(0)
    }

    /// Empty for a cluster-wide token.
    pub fn grants(&self) -> Vec<Grant> {
        self.grant.iter().chain(&self.more_grants).cloned().collect()
    }

    /// The end of a login that is made at `now`. `None` if it lasts.
    fn login_end(&self, now: Timestamp) -> Option<Timestamp> {
        match self.login_lifetime {
            Some(lifetime) if self.trust.is_some() => {
                self.expires_at.into_iter().chain([now.saturating_add(lifetime)]).min()
            }
            Some(lifetime) => Some(now.saturating_add(lifetime)),
            None if self.ends_logins => self.expires_at,
            None => None,
        }
    }

    /// The memberships of a user who redeems the token at `now`. `None` for a cluster-wide token.
    pub(crate) fn memberships(&self, now: Timestamp) -> Option<Vec<Membership>> {
        let expires_at = self.login_end(now);
        let membership =
            |grant| Membership { grant, token: self.id.clone(), expires_at, adds_to_groups: false };
        self.grant.is_some().then(|| self.grants().into_iter().map(membership).collect())
    }
}

/// A logged-in user or program.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Operator {
    /// The id in the operator's certificate.
    pub id: u128,
    pub name: String,
    /// The id of the token used to log in. Revoking the token revokes the login.
    pub token: String,
    pub created_at: Timestamp,
    /// `None` for an administrator.
    pub memberships: Option<Vec<Membership>>,
    /// Set for a user of the identity provider.
    pub external: Option<External>,
    /// The browser sessions that the user has ended. A session is known by the time at which it expires.
    pub ended_sessions: Vec<u64>,
    /// That of its token, which it may outlast.
    pub sponsor: Option<Account>,
    pub key: Option<super::keys::key_rotation::LoginKey>,
    /// The end of an administrator's login. Those of a member are in `memberships`.
    pub expires_at: Option<Timestamp>,
}

/// The role that a joining node asks for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum RequestedRole {
    /// A server while the cluster needs more, otherwise a worker.
    #[default]
    Any,
    Server,
    Worker,
}

/// The latency profile of the cluster's network.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Timing {
    #[default]
    Lan,
    Wan,
}

/// The gap left in instance and deployment ids on recovery: more than any server can lag behind.
const LEAP: u64 = 1 << 24;
/// The same for Raft ids.
const LEAP_OF_SERVERS: u64 = 1000;

impl ClusterState {
    pub fn servers(&self) -> impl Iterator<Item = &Arc<Node>> {
        self.nodes.values().filter(|node| node.raft_id.is_some())
    }

    pub(crate) fn create_token(&mut self, fx: &mut Effects<'_>, token: &Token) -> Result<Reply, Rejection> {
        if self.tokens.contains_key(&token.id) {
            return Err(Rejection::Conflict(format!("there is a token {} already", token.id)));
        }

        if let Some(Grant { tenant, .. }) = &token.grant {
            let grants = self.tokens.values().filter_map(|token| token.grant.as_ref());
            if grants.filter(|grant| grant.tenant == *tenant).count() >= TENANT_TOKENS_MAX {
                return Err(Rejection::Conflict(format!(
                    "tenant {tenant} has reached the limit of {TENANT_TOKENS_MAX} tokens: revoke unused ones \
                     (see `nodectl user token ls`)"
                )));
            }
        }

        let token = Token {
            created_at: fx.command.at,
            created_by: fx.command.by.clone(),
            used: 0,
            ..Token::clone(token)
        };

        let message = format!("{} token {} created", token.kind.as_str(), token.id);
        fx.event(EventKind::AccessChanged, None, token.id.clone(), message);
        self.tokens.insert(token.id.clone(), Arc::new(token));
        fx.touched.members = true;

        Ok(Reply::Done)
    }

    /// Also removes the logins and memberships that the token gave.
    pub(crate) fn revoke_token(&mut self, fx: &mut Effects<'_>, id: &str) -> Result<Reply, Rejection> {
        let with_it: Vec<_> = self.operators.values().filter(|o| o.depends_on_token(id)).cloned().collect();
        let was = self.tokens.remove(id);
        if was.is_none() && with_it.is_empty() {
            return Err(Rejection::NotFound(format!("there is no token {id}: see `nodectl user token ls`")));
        }
        for administrator in with_it.iter().filter(|operator| operator.memberships.is_none()) {
            self.operators.remove(&administrator.id);
        }

        self.end_memberships(|_, membership| membership.token == id);
        let message = match with_it.len() {
            0 => format!("token {id} revoked"),
            n => format!("token {id} revoked, along with {n} operator logins"),
        };
        fx.event(EventKind::AccessChanged, None, id.to_owned(), message);
        fx.touched.members = true;

        Ok(Reply::Done)
    }

    /// The token, if it is valid for one of `kinds` now.
    pub(crate) fn usable_token(
        &self,
        id: &str,
        secret_hash: &[u8; 32],
        kinds: &[TokenKind],
    ) -> Result<&Token, Rejection> {
        let fresh = "make another with `nodectl user token add`";
        let token =
            self.tokens.get(id).filter(|token| token.secret_hash == *secret_hash).ok_or_else(|| {
                Rejection::Invalid(format!("the token is not known here, or was revoked: {fresh}"))
            })?;
        if token.expires_at.is_some_and(|at| at <= self.now) {
            return Err(Rejection::Invalid(format!("the token {id} has expired: {fresh}")));
        }
        if token.uses_left == Some(0) {
            return Err(Rejection::Invalid(format!("the token {id} has been used up: {fresh}")));
        }
        if !kinds.contains(&token.kind) {
            return Err(Rejection::Invalid(format!(
                "the token {id} is for a {}, not for a {}: create the right kind with `nodectl user token add`",
                token.kind.as_str(),
                kinds[0].as_str()
            )));
        }

        Ok(token.as_ref())
    }

    /// Takes one use of a valid token.
    pub(crate) fn use_token(
        &mut self,
        id: &str,
        secret_hash: &[u8; 32],
        kinds: &[TokenKind],
    ) -> Result<TokenKind, Rejection> {
        let mut token = self.usable_token(id, secret_hash, kinds)?.clone();
        token.uses_left = token.uses_left.map(|left| left - 1);
        token.used += 1;
        let kind = token.kind;
        self.tokens.insert(id.to_owned(), Arc::new(token));
        Ok(kind)
    }

    pub(crate) fn join(
        &mut self,
        fx: &mut Effects<'_>,
        token: &str,
        secret_hash: &[u8; 32],
        requested_role: RequestedRole,
        facts: &NodeFacts,
        may_rename: bool,
    ) -> Result<Reply, Rejection> {
        // Roll back a join that fails partway. Cloning the state is cheap.
        let before = self.clone();
        let joined = self.try_join(fx, token, secret_hash, requested_role, facts, may_rename);
        if joined.is_err() {
            *self = before;
            fx.touched = crate::command::Touched::default();
        }
        joined
    }

    fn try_join(
        &mut self,
        fx: &mut Effects<'_>,
        token: &str,
        secret_hash: &[u8; 32],
        requested_role: RequestedRole,
        facts: &NodeFacts,
        may_rename: bool,
    ) -> Result<Reply, Rejection> {
        let kinds: &[TokenKind] = match requested_role {
            RequestedRole::Server => &[TokenKind::Server],
            RequestedRole::Any | RequestedRole::Worker => &[TokenKind::Worker, TokenKind::Server],
        };
        let is_known = self.tokens.get(token).is_some_and(|token| token.secret_hash == *secret_hash);
        if let Some(node) = self.nodes.get(&facts.id).filter(|_| is_known) {
            // A retry: the node missed the response to its join.
            return Ok(Reply::Joined { node: node.id, raft_id: node.raft_id });
        }

        let kind = self.use_token(token, secret_hash, kinds)?;
        self.check_keys_allow_join()?;
        let mut facts = facts.clone();
        let mut replaced = None;
        if let Some(other) = self.nodes.values().find(|node| node.name == facts.name).cloned() {
            if other.status == NodeStatus::Down {
                // The same machine with an empty disk, or its successor.
                replaced = Some(other);
            } else if may_rename {
                facts.name = self.free_name(&facts.name)?;
            } else {
                return Err(Rejection::Conflict(format!(
                    "another node is named {}: choose another name with --name",
                    facts.name
                )));
            }
        }

        if let Some(old) = &replaced {
            self.forget_node(fx, old, "it was replaced by a node that joined with the same name");
        }

        let servers = self.servers().count();
        let server = match requested_role {
            RequestedRole::Worker => false,
            RequestedRole::Server => true,
            RequestedRole::Any => kind == TokenKind::Server && self.needs_server_in(&facts.zone, self.now),
        };
        if server && servers >= SERVERS_MAX {
            return Err(Rejection::Invalid(format!(
                "the cluster has {SERVERS_MAX} servers, which is the maximum: join as a worker"
            )));
        }
        if facts.witness && !server {
            return Err(Rejection::Invalid("a witness is a server: join it with a server token".into()));
        }

        facts.raft_id = server.then(|| self.fresh_raft_id());
        let (node, raft_id) = (facts.id, facts.raft_id);
        // The node reports its capacity once it runs, which may be long after it joins.
        facts.capacity = Resources::default();
        self.register_node(fx, &facts)?;
        let may_be_server = kind == TokenKind::Server && requested_role == RequestedRole::Any;
        if may_be_server && !server && self.feature_level >= LEVEL_5 {
            self.mark_standby(fx, node)?;
        }
        fx.touched.members = true;

        Ok(Reply::Joined { node, raft_id })
    }

    /// Allocates a Raft id that no store has ever used.
    pub fn fresh_raft_id(&mut self) -> RaftId {
        self.last_raft_id = self.highest_raft_id() + 1;
        RaftId(self.last_raft_id)
    }

    fn highest_raft_id(&self) -> u64 {
        let of_nodes = self.servers().filter_map(|node| node.raft_id).map(|id| id.0).max();
        self.last_raft_id.max(of_nodes.unwrap_or(0))
    }

    pub fn free_name(&self, taken: &NodeName) -> Result<NodeName, Rejection> {
        let base: String = taken.as_str().chars().take(34).collect();
        (2..10_000)
            .filter_map(|n| NodeName::new(&format!("{}-{n}", base.trim_end_matches('-'))).ok())
            .find(|name| !self.nodes.values().any(|node| node.name == *name))
            .ok_or_else(|| Rejection::Conflict(format!("another node is named {taken}: choose another name")))
    }

    /// Gives a server with an empty store a new Raft id: it must not vote under its old one.
    pub(crate) fn new_incarnation(&mut self, fx: &mut Effects<'_>, id: NodeId) -> Result<Reply, Rejection> {
        let old = self.nodes.get(&id).filter(|node| node.raft_id.is_some()).cloned();
        let old = old.ok_or_else(|| Rejection::NotFound(format!("there is no server {id}")))?;
        let raft_id = self.fresh_raft_id();
        let mut node = Node::clone(&old);
        node.raft_id = Some(raft_id);
        node.modified = fx.index;

        let message = format!("node {} starts with an empty store, as server {raft_id}", node.name);
        fx.event(EventKind::NodeChanged, None, node.name.to_string(), message).node = Some(id);
        fx.touched.nodes.insert(id);
        fx.touched.members = true;
        self.nodes.insert(id, Arc::new(node));

        Ok(Reply::Joined { node: id, raft_id: Some(raft_id) })
    }

    pub(crate) fn login(
        &mut self,
        fx: &mut Effects<'_>,
        token: &str,
        secret_hash: &[u8; 32],
        operator: u128,
        name: &str,
    ) -> Result<Reply, Rejection> {
        if self.operators.contains_key(&operator) {
            return Err(Rejection::Conflict("an operator with this id has logged in already".into()));
        }

        let memberships = self.tokens.get(token).and_then(|token| token.memberships(self.now));
        self.use_token(token, secret_hash, &[TokenKind::Operator])?;
        self.end_expired_memberships();

        // The only administrator's login lasts, so that the cluster always has one. That of a CI job never does.
        let is_trust = self.tokens.get(token).is_some_and(|token| token.trust.is_some());
        let is_lasting_administrator =
            |user: &Arc<Operator>| user.memberships.is_none() && user.expires_at.is_none();
        let mut expires_at = None;
        if memberships.is_none()
            && self.feature_level >= super::features::LEVEL_9
            && (is_trust || self.operators.values().any(is_lasting_administrator))
        {
            expires_at = self.tokens.get(token).and_then(|token| token.login_end(self.now));
        }

        let created_at = fx.command.at;
        let made = Operator {
            id: operator,
            name: name.to_owned(),
            token: token.to_owned(),
            created_at,
            memberships,
            external: None,
            ended_sessions: Vec::new(),
            sponsor: self.tokens.get(token).and_then(|token| token.sponsor),
            key: None,
            expires_at,
        };

        let name = made.label();
        self.operators.insert(operator, Arc::new(made));
        fx.event(
            EventKind::AccessChanged,
            None,
            name.clone(),
            format!("{name} logged in with token {token}"),
        );
        fx.touched.members = true;

        Ok(Reply::Done)
    }

    /// `leaving` means that the node requests its own removal and has stopped its instances.
    pub(crate) fn remove_node(
        &mut self,
        fx: &mut Effects<'_>,
        id: NodeId,
        leaving: bool,
    ) -> Result<Reply, Rejection> {
        let node = self.nodes.get(&id).cloned();
        let node = node.ok_or_else(|| Rejection::NotFound(format!("there is no node {id}")))?;
        if node.status == NodeStatus::Up && !leaving {
            return Err(Rejection::Conflict(format!(
                "node {} is up: remove it with `nodectl node leave --node {}`, or stop it and wait until it is listed as down",
                node.name, node.name
            )));
        }

        let left = self.instances_on(id).count();
        if leaving && left > 0 {
            return Err(Rejection::Conflict(format!(
                "{left} instances are on node {}: move them first, with `nodectl node drain {}`",
                node.name, node.name
            )));
        }
        if node.raft_id.is_some() && self.servers().count() == 1 {
            return Err(Rejection::Conflict(format!(
                "node {} is the only server, so it cannot be removed",
                node.name
            )));
        }

        self.forget_node(fx, &node, if leaving { "it left" } else { "it was removed" });
        self.assign_subnets(fx);
        if node.raft_id.is_some() && self.servers().count() == 2 && self.feature_level >= LEVEL_5 {
            fx.event(
                EventKind::NodeChanged,
                None,
                "cluster".into(),
                super::servers::TWO_VOTERS_WARNING.into(),
            );
        }
        fx.touched.members = true;
        Ok(Reply::Done)
    }

    pub(crate) fn set_recovery_key(
        &mut self,
        fx: &mut Effects<'_>,
        key: [u8; 32],
    ) -> Result<Reply, Rejection> {
        if self.recovery_key == Some(key) {
            return Ok(Reply::Unchanged);
        }
        self.recovery_key = Some(key);
        let message = "recovery key replaced; new backups use the new key".to_owned();
        fx.event(EventKind::AccessChanged, None, "cluster".into(), message);
        fx.touched.members = true;
        Ok(Reply::Done)
    }

    pub(crate) fn reincarnate(
        &mut self,
        fx: &mut Effects<'_>,
        survivor: Option<NodeId>,
    ) -> Result<Reply, Rejection> {
        if let Some(id) = survivor
            && self.nodes.get(&id).is_none_or(|node| node.raft_id.is_none())
        {
            return Err(Rejection::NotFound(format!("there is no server {id}")));
        }

        self.incarnation += 1;
        self.callers = Default::default();
        // Ids unknown to this state may still be in use elsewhere, so skip past them.
        self.last_raft_id = self.highest_raft_id() + LEAP_OF_SERVERS;
        self.next_instance += LEAP;
        self.next_deployment += LEAP;
        self.fence_all(fx);
        let message = format!("cluster recovered as incarnation {}", self.incarnation);
        fx.event(EventKind::NodeChanged, None, "cluster".into(), message);

        // A surviving server keeps the workers, which hold no state of their own.
        let goes = |node: &Node| survivor != Some(node.id) && (survivor.is_none() || node.raft_id.is_some());
        for node in self.nodes.values().filter(|node| goes(node)).cloned().collect::<Vec<_>>() {
            self.forget_node(fx, &node, "it was removed during recovery");
        }

        // A recovery applies this command offline, so no log has it, and the rule needs no feature level.
        self.stop_completed_services(fx);

        match survivor {
            Some(id) => {
                self.new_incarnation(fx, id)?;
            }
            // Otherwise, credentials revoked since the backup would become valid again.
            None => {
                self.tokens = Default::default();
                self.operators = Default::default();
            }
        }

        fx.touched.members = true;
        Ok(Reply::Done)
    }

    /// Fences every exclusive process: a copy unknown to this state may run until its shim kills it.
    fn fence_all(&mut self, fx: &Effects<'_>) {
        let until = fx.command.at.saturating_add(EXCLUSIVE_DEADLINE);
        let keys: Vec<ProcessKey> = self
            .releases
            .values()
            .flat_map(|release| {
                let exclusive = release.spec.processes.iter().filter(|(_, spec)| spec.placement.exclusive);
                exclusive.map(|(name, _)| ProcessKey { app: release.app.clone(), process: name.clone() })
            })
            .collect();
        for key in keys {
            self.fences.insert(key, until);
        }
    }

    pub(super) fn forget_node(&mut self, fx: &mut Effects<'_>, node: &Node, reason: &str) {
        for instance in self.instances_on(node.id).cloned().collect::<Vec<_>>() {
            fx.touch(&instance.app);
        }
        self.lose_layers(fx, node);
        self.nodes.remove(&node.id);
        self.forget_holder(node.id);
        self.settings.remove(&crate::ingress::serving::leaving_key(node.id));
        self.removed_nodes.insert(node.id);
        fx.touched.nodes.insert(node.id);
        let message = format!("node {} is no longer in the cluster: {reason}", node.name);
        fx.event(EventKind::NodeChanged, None, node.name.to_string(), message).node = Some(node.id);
    }
}

#[cfg(test)]
mod tests;
