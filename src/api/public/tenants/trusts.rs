//! Creates trusts, and checks the ID tokens with which CI jobs log in.

use super::missing_app_warnings;
use super::tokens::{caller_account, owners_for_caller, resolve_grant};
use crate::oidc::{self, issuer};
use crate::{Api, Fault, auth};
use nodectl_base::clock;
use nodectl_model::ClusterState;
use nodectl_model::cluster::addresses::first_and_public;
use nodectl_model::cluster::features::LEVEL_9;
use nodectl_model::cluster::members::{Token, TokenKind};
use nodectl_model::command::Action;
use nodectl_model::ids::TenantName;
use nodectl_model::tenant::trust::{self, LOGIN_LIFETIME_MAX, Trust};
use nodectl_pki::{Kind, TrustName};
use nodectl_proto::v1;
use std::sync::Arc;
use std::time::Duration;

const KNOWN_ISSUERS: [(&str, &str); 2] =
    [("github", "https://token.actions.githubusercontent.com"), ("gitlab", "https://gitlab.com")];
/// Every server keeps each trust in memory.
const ISSUER_BYTES_MAX: usize = 500;
const CA_BYTES_MAX: usize = 16 << 10;
/// GitLab's tokens may list up to 200 groups.
const ID_TOKEN_BYTES_MAX: usize = 64 << 10;

/// A CI job whose ID token matches a trust.
pub(crate) struct Job {
    pub name: String,
    /// Stands in for the secret that a trust lacks.
    pub secret_hash: [u8; 32],
}

impl Api {
    pub(super) async fn make_trust(&self, request: v1::AddTrustRequest) -> Result<v1::AddTrustReply, Fault> {
        let state = self.view(false).await?.state;
        state.require_level(LEVEL_9, "a trust")?;

        let (mut record, name) = self.trust_record(&state, &request)?;
        let mut trust = parse_trust(request, &name)?;
        trust.validate(record.may_write()).map_err(|error| Fault::Invalid(error.to_string()))?;

        let destinations = issuer::destinations(&state, &tenant_of(&record), &trust);
        let published = issuer::fetch_keys(&trust, &destinations).await;
        trust.issuer = published.map_err(|error| Fault::Invalid(error.to_string()))?.issuer;
        record.trust = Some(Arc::new(trust));

        let mut warnings = missing_app_warnings(&state, &record.grants());
        if let Some(end) = state.creator_role_end(&record)
            && record.expires_at.is_none_or(|at| end < at)
        {
            record.expires_at = Some(end);
            warnings
                .push("your own role expires, and the trust with it: add it with a login that lasts".into());
        }

        self.store.propose(&self.by(), Action::CreateToken(record.clone())).await?;
        Ok(v1::AddTrustReply { trust: Some(self.token_view(&state, &record)), warnings })
    }

    /// The token that will hold the trust, and its name.
    fn trust_record(
        &self,
        state: &ClusterState,
        request: &v1::AddTrustRequest,
    ) -> Result<(Token, TrustName), Fault> {
        if request.grants.is_empty() && !request.is_administrator {
            return Err(Fault::Invalid("name the role of the trust's logins with --role".into()));
        }
        let mut grants = request.grants.iter().cloned();
        let grant = resolve_grant(TokenKind::Operator, grants.next(), request.is_administrator)?;
        let more_grants = self.resolve_more_grants(grant.as_ref(), grants.collect())?;

        let login_lifetime = request.login_lifetime_s.map_or(LOGIN_LIFETIME_MAX, Duration::from_secs);
        if login_lifetime.is_zero() || login_lifetime > LOGIN_LIFETIME_MAX {
            return Err(Fault::Invalid("the logins of a trust last from a second to an hour".into()));
        }

        // Its secret is dropped here, so it is of no use as an ordinary token.
        let gate = self.gatekeeper()?;
        let token =
            nodectl_pki::Token::new(Kind::Operator, clock::random_bytes(), gate.authority.certificate())
                .map_err(|error| Fault::Internal(error.to_string()))?;
        let now = self.store.now();
        let record = Token {
            id: token.id.clone(),
            kind: TokenKind::Operator,
            secret_hash: token.secret_hash(),
            created_at: now,
            created_by: self.by(),
            expires_at: (request.lifetime_s > 0)
                .then(|| now.saturating_add(Duration::from_secs(request.lifetime_s))),
            uses_left: None,
            used: 0,
            owners: owners_for_caller(state, grant.as_ref().map(|grant| &grant.tenant)),
            grant,
            more_grants,
            login_lifetime: Some(login_lifetime),
            sponsor: caller_account(state),
            ended_sessions: Vec::new(),
            is_personal: false,
            ends_logins: false,
            trust: None,
        };
        Ok((record, TrustName { id: token.id.clone(), pin: token.pin }))
    }

    /// `None` for an ordinary token.
    pub(super) fn trust_login_command(&self, state: &ClusterState, token: &Token) -> Option<String> {
        let trust = token.trust.as_ref()?;
        let name =
            TrustName::new(&token.id, self.gatekeeper().ok()?.authority.certificate()).ok()?.to_string();
        let server = first_and_public(&state.login_addresses()).unwrap_or_else(|| "ADDR".to_owned());

        let mut command = format!("nodectl login {server} --trust {name}");
        if trust.audience != name {
            command = format!("{command} --audience {}", trust.audience);
        }
        Some(command)
    }

    /// Checks an unauthenticated caller's ID token against the trust `id`.
    pub(crate) async fn verify_job(&self, id: &str, id_token: &[u8]) -> Result<Job, Fault> {
        if id_token.len() > ID_TOKEN_BYTES_MAX {
            return Err(Fault::TooLarge(format!("an ID token has at most {ID_TOKEN_BYTES_MAX} bytes")));
        }

        // A slow issuer must not hold a permit, which joins and other logins need too.
        let permit = self.unauthenticated.acquire().await.expect("never closed");
        let state = self.view(false).await?.state;
        drop(permit);

        let is_current = |token: &&Arc<Token>| token.expires_at.is_none_or(|at| self.store.now() < at);
        let found =
            state.tokens.get(id).filter(is_current).and_then(|token| Some((token, token.trust.as_ref()?)));
        let (token, trust) = found.ok_or_else(|| {
            Fault::Denied(
                "the trust is unknown, has expired or has ended with its creator's role: see `nodectl user trust ls`"
                    .into(),
            )
        })?;

        let destinations = issuer::destinations(&state, &tenant_of(token), trust);
        let id_token = String::from_utf8_lossy(id_token);
        let verified = self.issuer_keys.verify(id, trust, &destinations, id_token.trim()).await;
        let claims = verified.map_err(|error| match error {
            oidc::Error::InvalidIdToken(problem) => Fault::Denied(format!("the job's ID token {problem}")),
            error => Fault::Conflict(error.to_string()),
        })?;

        trust.admit(&claims, token.may_write()).map_err(|mismatch| {
            Fault::Denied(format!("trust {id} does not admit this job's ID token: {mismatch}"))
        })?;
        Ok(Job { name: trust::job_name(&claims), secret_hash: token.secret_hash })
    }
}

/// The tenant whose limits apply to the fetches from the issuer.
fn tenant_of(token: &Token) -> TenantName {
    token.grant.as_ref().map_or_else(TenantName::default_tenant, |grant| grant.tenant.clone())
}

fn parse_trust(request: v1::AddTrustRequest, name: &TrustName) -> Result<Trust, Fault> {
    if request.issuer.len() > ISSUER_BYTES_MAX || request.ca_pem.len() > CA_BYTES_MAX {
        return Err(Fault::TooLarge(format!(
            "an issuer's URL has at most {ISSUER_BYTES_MAX} bytes, and its CA {CA_BYTES_MAX}"
        )));
    }

    let written = request.issuer.trim().trim_end_matches(oidc::DISCOVERY_PATH);
    let known = KNOWN_ISSUERS.into_iter().find(|(short, _)| short.eq_ignore_ascii_case(written));
    let issuer = known.map_or(written, |(_, url)| url).to_owned();
    oidc::issuer_url(&issuer).map_err(Fault::Invalid)?;

    let mut ca_pem = String::new();
    if !request.ca_pem.trim().is_empty() {
        ca_pem = nodectl_pki::public::certificates_only(request.ca_pem.as_bytes())
            .map_err(|error| Fault::Invalid(format!("invalid CA: {error}")))?;
    }

    // The name has the pin of the cluster's CA, so a token for it is of no use anywhere else.
    let audience = match request.audience.trim() {
        "" => name.to_string(),
        audience => audience.to_owned(),
    };
    Ok(Trust { issuer, audience, claims: request.claims, ca_pem, is_issuer_exempt: auth::is_administrator() })
}
