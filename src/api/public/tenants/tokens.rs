//! Creates, lists and revokes tokens. Owners manage those of their tenant, and administrators all.

use super::{addressed_tenant, caller_rights, missing_app_warnings};
use crate::auth::{self, Credential};
use crate::public::cluster::members::servers;
use crate::{Api, Fault};
use bytes::Bytes;
use nodectl_base::clock;
use nodectl_model::ClusterState;
use nodectl_model::cluster::addresses::is_private_endpoint;
use nodectl_model::cluster::features::LEVEL_9;
use nodectl_model::cluster::members::{Token as Record, TokenKind};
use nodectl_model::command::Action;
use nodectl_model::ids::{AppName, TenantName};
use nodectl_model::tenant::rights::{Grant, Rights, Role};
use nodectl_model::tenant::self_service::Account;
use nodectl_pki::{Kind, Token};
use nodectl_proto::{convert, v1};
use std::time::Duration;
use tonic::{Request, Response, Status};

/// A token that is passed on by hand is used soon.
const TOKEN_LIFE: Duration = Duration::from_secs(24 * 3600);
/// Metrics and push tokens live in the configuration of other systems, so they last a year.
const HTTP_TOKEN_LIFE: Duration = Duration::from_secs(365 * 86_400);
/// Every check of a call looks through its caller's grants.
const GRANTS_MAX: usize = 100;

#[nodectl_macros::async_impl]
impl v1::tokens_server::Tokens for Api {
    async fn create(
        &self,
        request: Request<v1::CreateTokenRequest>,
    ) -> Result<Response<v1::CreateTokenReply>, Status> {
        Ok(Response::new(self.make_token(request.into_inner()).await?))
    }

    async fn add_trust(
        &self,
        request: Request<v1::AddTrustRequest>,
    ) -> Result<Response<v1::AddTrustReply>, Status> {
        Ok(Response::new(Box::pin(self.make_trust(request.into_inner())).await?))
    }

    async fn list(
        &self,
        _request: Request<v1::ListTokensRequest>,
    ) -> Result<Response<v1::ListTokensReply>, Status> {
        let tenant = addressed_tenant("")?;
        let state = self.view(false).await?.state;
        let token_tenant = |token: &Record| token.grant.as_ref().map(|grant| grant.tenant.clone());
        let visible = state.tokens.values().filter(|token| tenant.is_none() || token_tenant(token) == tenant);
        let tokens = visible.map(|token| self.token_view(&state, token)).collect();
        Ok(Response::new(v1::ListTokensReply { tokens }))
    }

    async fn revoke(
        &self,
        request: Request<v1::RevokeTokenRequest>,
    ) -> Result<Response<v1::RevokeTokenReply>, Status> {
        // The whole token is accepted too, since that is at hand after a leak.
        let v1::RevokeTokenRequest { id: written, force } = request.into_inner();
        let id = written.parse::<Token>().map_or(written, |token| token.id);
        let rights = caller_rights();
        let state = self.view(false).await?.state;
        if rights != Rights::Administrator {
            let grant = state.tokens.get(&id).and_then(|token| token.grant.as_ref());
            if !grant.is_some_and(|grant| rights.allows(&grant.tenant, None, Role::Owner)) {
                return Err(
                    Fault::NotFound(format!("there is no token {id}: see `nodectl user token ls`")).into()
                );
            }
        }

        let warnings = self.revoke_token(&state, id, force).await?;
        Ok(Response::new(v1::RevokeTokenReply { warnings }))
    }
}

impl Api {
    async fn make_token(&self, message: v1::CreateTokenRequest) -> Result<v1::CreateTokenReply, Fault> {
        let gate = self.gatekeeper()?;
        let kind = convert::cluster::members::token_kind(message.kind, "kind")
            .map_err(|error| Fault::Invalid(error.to_string()))?;
        if message.uses == Some(0) {
            return Err(Fault::Invalid("--uses must be at least 1; omit it for unlimited uses".into()));
        }

        let grant = resolve_grant(kind, message.grant, message.is_administrator)?;
        let more_grants = self.resolve_more_grants(grant.as_ref(), message.more_grants)?;
        let login_lifetime = login_lifetime(kind, message.login_lifetime_s)?;

        let of_kind = match kind {
            TokenKind::Server => Kind::Server,
            TokenKind::Worker => Kind::Worker,
            TokenKind::Operator => Kind::Operator,
            TokenKind::Metrics => Kind::Metrics,
            TokenKind::Push => Kind::Push,
        };

        let token = Token::new(of_kind, clock::random_bytes(), gate.authority.certificate())
            .map_err(|error| Fault::Internal(error.to_string()))?;
        let is_for_http = matches!(kind, TokenKind::Metrics | TokenKind::Push);
        if is_for_http && message.uses.is_some() {
            return Err(Fault::Invalid(format!("a token for {of_kind} is not used up: leave --uses out")));
        }

        let lifetime = if is_for_http { HTTP_TOKEN_LIFE } else { TOKEN_LIFE };
        let lifetime = message.lifetime_s.map_or(Some(lifetime), |s| (s > 0).then(|| Duration::from_secs(s)));
        let state = self.store.view().state;
        let has_level_9 = state.feature_level >= LEVEL_9;
        if login_lifetime.is_some() && grant.is_none() && !has_level_9 {
            return Err(Fault::Conflict(
                "an administrator's login can expire only once all nodes run nodectl 0.9".into(),
            ));
        }

        let is_invitation = message.uses.is_some() && !message.is_personal;
        let ends_logins = kind == TokenKind::Operator
            && message.lifetime_s.is_some_and(|seconds| seconds > 0)
            && login_lifetime.is_none()
            && !message.has_lasting_logins
            && !is_invitation;
        let owners = owners_for_caller(&state, grant.as_ref().map(|grant| &grant.tenant));
        let record = Record {
            id: token.id.clone(),
            kind,
            secret_hash: token.secret_hash(),
            created_at: self.store.now(),
            created_by: self.by(),
            expires_at: lifetime.map(|lifetime| self.store.now().saturating_add(lifetime)),
            uses_left: message.uses,
            used: 0,
            grant,
            more_grants,
            login_lifetime,
            sponsor: caller_account(&state),
            owners,
            is_personal: message.is_personal && !state.is_below_floor(),
            ends_logins: ends_logins && has_level_9,
            ended_sessions: Vec::new(),
            trust: None,
        };
        self.store.propose(&self.by(), Action::CreateToken(record.clone())).await?;

        // Built from the proposal: the token exists even if this node's store fails before showing it.
        let made = Some(without_hash(&record));
        let state = self.store.view().state;
        let addresses = match kind {
            TokenKind::Operator | TokenKind::Push => state.login_addresses(),
            _ => servers(&state).into_iter().flat_map(|server| server.addresses).collect(),
        };

        let link = browser_link(&state, &record, &token.reveal());

        Ok(v1::CreateTokenReply {
            token: token.reveal(),
            record: made,
            addresses,
            link: link.unwrap_or_default(),
            warnings: missing_app_warnings(&state, &record.grants()),
        })
    }

    pub(super) fn token_view(&self, state: &ClusterState, token: &Record) -> v1::TokenView {
        let mut users: Vec<_> =
            state.operators.values().filter(|user| user.depends_on_token(&token.id)).collect();
        users.sort_by_key(|user| user.created_at);

        let operators = users.into_iter().map(|user| {
            // The user's other tokens and memberships may belong to other tenants.
            let mut view = v1::Operator { token_id: token.id.clone(), ..(&**user).into() };
            (view.external, view.ended_sessions, view.sponsor, view.key) = (None, Vec::new(), None, None);
            if let Some(memberships) = &mut view.memberships {
                memberships.items.retain(|membership| membership.token_id == token.id);
            }
            view
        });
        v1::TokenView {
            token: Some(without_hash(token)),
            operators: operators.collect(),
            login_command: self.trust_login_command(state, token).unwrap_or_default(),
        }
    }

    /// The further grants of a new token, in the tenant of its `first`, which the caller owns.
    pub(super) fn resolve_more_grants(
        &self,
        first: Option<&Grant>,
        requested: Vec<v1::Grant>,
    ) -> Result<Vec<Grant>, Fault> {
        if requested.is_empty() {
            return Ok(Vec::new());
        }
        let first = first.ok_or_else(|| Fault::Invalid("more_grants needs a first role in grant".into()))?;
        if requested.len() >= GRANTS_MAX {
            return Err(Fault::TooLarge(format!("a token can have at most {GRANTS_MAX} roles")));
        }

        let mut grants = Vec::new();
        for grant in requested {
            let grant = Grant::try_from(v1::Grant { tenant: first.tenant.to_string(), ..grant });
            let grant = grant.map_err(|error| Fault::Invalid(error.to_string()))?;
            grant.validate()?;
            if grant != *first && !grants.contains(&grant) {
                grants.push(grant);
            }
        }
        Ok(grants)
    }
}

/// The page that logs a browser in with a new token.
fn browser_link(state: &ClusterState, record: &Record, token: &str) -> Option<String> {
    if record.kind != TokenKind::Operator {
        return None;
    }

    // Browsers send a fragment to no server, so a link preview learns nothing and uses nothing up.
    let page = if record.uses_left.is_some() { "invite" } else { "login" };
    let path = format!("/ui/{page}#code={token}");
    if let Some(dashboard) = state.dashboard_address() {
        return Some(dashboard.url(&path));
    }

    // An invited user may have no terminal, and be outside the servers' network.
    let addresses = state.login_addresses();
    let address = addresses.iter().find(|address| !is_private_endpoint(address)).or(addresses.first())?;
    record.is_invitation().then(|| format!("https://{address}{path}"))
}

/// The grant of a new token. `None` is the whole cluster, which the kind or `is_administrator` must ask for.
pub(super) fn resolve_grant(
    kind: TokenKind,
    requested: Option<v1::Grant>,
    is_administrator: bool,
) -> Result<Option<Grant>, Fault> {
    if is_administrator {
        return check_administrator_token(kind, requested.is_some()).map(|()| None);
    }
    if requested.is_none() && addressed_tenant("")?.is_none() {
        let roles = match kind {
            TokenKind::Operator => "viewer, deployer, owner or administrator (is_administrator in the API)",
            TokenKind::Push => "viewer to pull, or deployer to push too",
            TokenKind::Server | TokenKind::Worker | TokenKind::Metrics => return Ok(None),
        };
        return Err(Fault::Invalid(format!("name the token's role with --role: {roles}")));
    }

    let requested = requested.unwrap_or_default();
    let tenant = crate::tenant(&requested.tenant)?;
    let rights = caller_rights();
    if !rights.allows(&tenant, None, Role::Owner) {
        return Err(Fault::Denied(format!("creating a token needs the role owner in tenant {tenant}")));
    }

    if !matches!(kind, TokenKind::Operator | TokenKind::Push) {
        let problem = format!("a {} token is valid for the whole cluster", kind.as_str());
        return Err(match rights {
            Rights::Administrator => Fault::Invalid(format!(
                "{problem}: create it in the default tenant, without --role and --app, or use --kind operator or push"
            )),
            Rights::Member(_) => Fault::Denied(format!(
                "{problem}, so only an administrator can create it: use --kind operator or push"
            )),
        });
    }

    let role = match requested.role {
        0 => Role::Deployer,
        role => convert::cluster::tenant::role(role, "grant.role")
            .map_err(|error| Fault::Invalid(error.to_string()))?,
    };

    let app = requested.app.as_deref().map(AppName::new).transpose();
    let grant = Grant { tenant, role, app: app.map_err(|error| Fault::Invalid(error.to_string()))? };
    grant.validate()?;
    Ok(Some(grant))
}

fn check_administrator_token(kind: TokenKind, has_grant: bool) -> Result<(), Fault> {
    if caller_rights() != Rights::Administrator {
        return Err(Fault::Denied("only an administrator can create an administrator's token".into()));
    }

    let problem = match kind {
        TokenKind::Operator if has_grant => "an administrator has every role: leave out --app and --grant",
        TokenKind::Operator => return Ok(()),
        TokenKind::Push => {
            "a push token is never an administrator's: use --role deployer, with --tenant for another tenant"
        }
        TokenKind::Server | TokenKind::Worker | TokenKind::Metrics => {
            "only an operator token can be an administrator's: leave out --role"
        }
    };
    Err(Fault::Invalid(problem.into()))
}

/// The account that logins with a member's new token belong to. `None` for an administrator.
pub(super) fn caller_account(state: &ClusterState) -> Option<Account> {
    let call = auth::current().filter(|call| call.rights != Rights::Administrator)?;
    let account = match &call.credential {
        Credential::Login(id) => state.operators.get(id).map(|user| user.account()),
        Credential::Token(id) => state.tokens.get(id).map(|token| token.account()),
        _ => None,
    };

    // Callers that were removed during the call share one account, so that none gains a new one.
    Some(account.unwrap_or(Account(0)))
}

/// The logins that answer for a token which the caller creates or takes over.
pub(super) fn owners_for_caller(state: &ClusterState, tenant: Option<&TenantName>) -> Vec<u128> {
    // A cluster below the floor still issues tokens, but its log may refuse their owners.
    if state.is_below_floor() {
        return Vec::new();
    }

    let Some(call) = auth::current() else { return Vec::new() };
    let owners = match &call.credential {
        Credential::Login(id) => state.operators.get(id).map(|login| state.owners_through(login, tenant)),
        Credential::Token(id) => state.tokens.get(id).map(|token| token.owners.clone()),
        _ => None,
    };
    owners.unwrap_or_default()
}

fn login_lifetime(kind: TokenKind, seconds: Option<u64>) -> Result<Option<Duration>, Fault> {
    let problem = match seconds {
        None => return Ok(None),
        Some(0) => "--login-expires must be greater than zero",
        Some(_) if kind != TokenKind::Operator => {
            "only an operator token makes logins: use --kind operator, or --expires for the token itself"
        }
        Some(seconds) => return Ok(Some(Duration::from_secs(seconds))),
    };
    Err(Fault::Invalid(problem.into()))
}

fn without_hash(record: &Record) -> v1::Token {
    v1::Token {
        secret_hash: Bytes::new(),
        sponsor: None,
        owners: Vec::new(),
        ended_sessions: Vec::new(),
        ..record.into()
    }
}
