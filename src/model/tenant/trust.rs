//! Trusts: operator tokens without a secret, with which a CI job logs in by its own OpenID Connect ID token.
//!
//! `api` verifies the token's signature. This module has the rules for its claims, and ends a trust with the role
//! of its creator.

use super::rights::Role;
use crate::ClusterState;
use crate::apply::Effects;
use crate::cluster::members::Token;
use crate::time::Timestamp;
use serde_json::Value;
use std::collections::BTreeMap;
use std::time::Duration;

/// A login that leaks from a runner is useless after this long.
pub const LOGIN_LIFETIME_MAX: Duration = Duration::from_secs(3600);

const CLAIMS_MAX: usize = 20;
const TEXT_BYTES_MAX: usize = 500;
/// GitHub's claim and GitLab's. A name is not enough, since anyone may take it once its repository is renamed.
/// GitLab's `job_project_id` is not either: a fork's merge request has it, with the name of the fork's branch.
const REPOSITORY_IDS: [&str; 2] = ["repository_id", "project_id"];
const SCOPES: [&str; 3] = ["ref", "ref_path", "environment"];
/// Anyone's pull request starts such a job on GitHub, and its token has the `ref` of a branch of the repository.
const FOREIGN_EVENT: &str = "pull_request_target";

/// The ID tokens that may log in.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Trust {
    /// Exactly as the issuer spells it in its tokens.
    pub issuer: String,
    pub audience: String,
    /// A token must have each of these values.
    pub claims: BTreeMap<String, String>,
    /// Extra root certificates.
    pub ca_pem: String,
    /// An administrator named the issuer, so it may be at an address that is closed to apps.
    pub is_issuer_exempt: bool,
}

/// A trust would admit too many jobs, or none.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Invalid {
    #[error(
        "a trust has at most {CLAIMS_MAX} claims, whose names and values have 1 to {TEXT_BYTES_MAX} bytes on one line"
    )]
    Size,
    #[error("an audience has 1 to {TEXT_BYTES_MAX} letters, digits and the signs . _ - : / @")]
    Audience,
    #[error(
        "the claim {0} has a *, but claims are compared exactly: to admit several refs, name an environment"
    )]
    Pattern(String),
    #[error(
        "a trust needs the repository's number, which outlasts its name: the claim repository_id for GitHub, or \
         project_id for GitLab, such as repository_id=123456"
    )]
    NoRepository,
    #[error(
        "a trust above the role viewer needs a ref or an environment, or else any branch could use it: add a claim \
         such as ref=refs/heads/main for GitHub, ref_path=refs/heads/main for GitLab, or environment=production"
    )]
    NoScope,
    #[error("GitHub's claim ref has the whole name, such as ref=refs/heads/main or ref=refs/tags/v1")]
    ShortRef,
    #[error(
        "GitLab's claim ref is the same for a branch and a tag: use ref_path, such as ref_path=refs/heads/main"
    )]
    AmbiguousRef,
}

/// The reason that a verified ID token may not log in. It never quotes the trust's own values.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Mismatch {
    #[error("it has no claim {0}")]
    Missing(String),
    #[error("its claim {name} is {value:?}")]
    Different { name: String, value: String },
    #[error("a {FOREIGN_EVENT} job needs a trust with the claim event_name={FOREIGN_EVENT}")]
    ForeignEvent,
}

impl Trust {
    /// `may_write` is set for every role above viewer.
    pub fn validate(&self, may_write: bool) -> Result<(), Invalid> {
        let fits =
            |text: &String| (1..=TEXT_BYTES_MAX).contains(&text.len()) && !text.contains(char::is_control);
        if self.claims.len() > CLAIMS_MAX
            || !self.claims.iter().all(|(name, value)| fits(name) && fits(value))
        {
            return Err(Invalid::Size);
        }
        // It is a word of the printed command.
        let is_plain = |c: char| c.is_ascii_alphanumeric() || "._-:/@".contains(c);
        if !fits(&self.audience) || !self.audience.chars().all(is_plain) {
            return Err(Invalid::Audience);
        }
        if let Some((name, _)) = self.claims.iter().find(|(_, value)| value.contains('*')) {
            return Err(Invalid::Pattern(name.clone()));
        }

        let has = |name: &str| self.claims.contains_key(name);
        let mut ids = REPOSITORY_IDS.into_iter().filter_map(|name| self.claims.get(name));
        if !ids.any(|id| id.bytes().all(|byte| byte.is_ascii_digit())) {
            return Err(Invalid::NoRepository);
        }
        if let Some(reference) = self.claims.get("ref") {
            if has("repository_id") && !reference.starts_with("refs/") {
                return Err(Invalid::ShortRef);
            }
            if has("project_id") && !has("ref_type") && !has("ref_path") {
                return Err(Invalid::AmbiguousRef);
            }
        }
        if may_write && !SCOPES.into_iter().any(has) {
            return Err(Invalid::NoScope);
        }
        Ok(())
    }

    /// Compares the claims of a token whose signature, issuer, audience and times are verified.
    pub fn admit(&self, claims: &Value, may_write: bool) -> Result<(), Mismatch> {
        for (name, expected) in &self.claims {
            let value = claim_text(claims, name).ok_or_else(|| Mismatch::Missing(name.clone()))?;
            if value != *expected {
                return Err(Mismatch::Different { name: name.clone(), value });
            }
        }

        if may_write && claims["event_name"] == FOREIGN_EVENT && !self.claims.contains_key("event_name") {
            return Err(Mismatch::ForeignEvent);
        }
        Ok(())
    }
}

/// The name of a job's login: its repository and its run, such as `acme/shop@8812`.
pub fn job_name(claims: &Value) -> String {
    let first = |names: [&str; 2]| names.into_iter().find_map(|name| claim_text(claims, name));
    let repository = first(["repository", "project_path"]).unwrap_or_else(|| "ci".to_owned());
    match first(["run_id", "job_id"]) {
        Some(run) => format!("{repository}@{run}"),
        None => repository,
    }
}

/// GitLab sends some claims as numbers.
fn claim_text(claims: &Value, name: &str) -> Option<String> {
    match &claims[name] {
        Value::String(text) => Some(text.clone()),
        value @ (Value::Number(_) | Value::Bool(_)) => Some(value.to_string()),
        Value::Null | Value::Array(_) | Value::Object(_) => None,
    }
}

impl Token {
    /// Whether its logins have a role above viewer.
    pub fn may_write(&self) -> bool {
        self.grant.is_none() || self.grants().iter().any(|grant| grant.role > Role::Viewer)
    }
}

impl ClusterState {
    /// The time until which the creator of `token` has the role that creating it takes. `None` if that role lasts,
    /// and the start of time if it is gone. A user of the identity provider keeps it between sessions.
    pub fn creator_role_end(&self, token: &Token) -> Option<Timestamp> {
        let ended = Some(Timestamp::default());
        if let Some(id) = token.created_by.strip_prefix("token ") {
            return self.tokens.get(id).map_or(ended, |bearer| bearer.expires_at);
        }

        // A token from the Unix socket has no owners.
        let Some(login) = self.operators.get(token.owners.first()?) else { return ended };
        let Some(memberships) = &login.memberships else { return login.expires_at };
        let Some(grant) = &token.grant else { return ended };

        let mut latest = Timestamp::default();
        for held in memberships.iter().filter(|held| held.grant.allows(&grant.tenant, None, Role::Owner)) {
            latest = latest.max(held.expires_at?);
        }
        Some(latest)
    }

    /// Revokes the trusts whose creators have lost their role, in whichever way. Unlike a token, a trust need not
    /// expire, so it must not outlive the one who answers for it.
    pub(crate) fn end_orphaned_trusts(&mut self, fx: &mut Effects<'_>) {
        if !fx.touched.members {
            return;
        }

        // The creator of a trust may be the login of another.
        while let Some(id) = self.orphaned_trust() {
            self.revoke_token(fx, &id).expect("the token exists");
        }
    }

    fn orphaned_trust(&self) -> Option<String> {
        let mut trusts = self.tokens.values().filter(|token| token.trust.is_some());
        let orphan = trusts.find(|token| self.creator_role_end(token).is_some_and(|at| at <= self.now));
        orphan.map(|token| token.id.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn trust(claims: &str) -> Trust {
        let pairs = claims.split_whitespace().filter_map(|claim| claim.split_once('='));
        let claims = pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
        Trust { audience: "nodectl".into(), claims, ..Trust::default() }
    }

    #[test]
    fn a_trust_names_its_repository_and_above_viewer_a_ref_or_an_environment() {
        for (claims, may_write, expected) in [
            ("repository_id=7", false, Ok(())),
            ("repository_id=7 ref=refs/heads/main", true, Ok(())),
            ("repository_id=7 environment=production", true, Ok(())),
            ("project_id=7 ref_path=refs/heads/main", true, Ok(())),
            ("project_id=7 ref=main ref_type=branch", true, Ok(())),
            ("", false, Err(Invalid::NoRepository)),
            ("repository=acme/shop", false, Err(Invalid::NoRepository)),
            ("repository_id=acme/shop", false, Err(Invalid::NoRepository)),
            ("job_project_id=7 ref_path=refs/heads/main", true, Err(Invalid::NoRepository)),
            ("repository_id=7", true, Err(Invalid::NoScope)),
            ("repository_id=7 environment=", true, Err(Invalid::Size)),
            ("repository_id=7 ref=main", true, Err(Invalid::ShortRef)),
            ("project_id=7 ref=main", true, Err(Invalid::AmbiguousRef)),
            ("repository_id=7 ref=refs/tags/*", true, Err(Invalid::Pattern("ref".into()))),
        ] {
            assert_eq!(trust(claims).validate(may_write), expected, "{claims}");
        }

        for audience in ["", "a b", "$(id)"] {
            let trust = Trust { audience: audience.into(), ..trust("repository_id=7") };
            assert_eq!(trust.validate(false), Err(Invalid::Audience), "{audience}");
        }
    }

    #[test]
    fn claims_are_compared_exactly() {
        let job =
            json!({"project_id": "28", "runner_id": 1, "ref_path": "refs/heads/main-2", "groups": ["a"]});
        assert_eq!(trust("project_id=28 runner_id=1").admit(&job, true), Ok(()));
        for (claims, expected) in [
            ("project_id=2", r#"its claim project_id is "28""#),
            ("ref_path=refs/heads/main", r#"its claim ref_path is "refs/heads/main-2""#),
            ("environment=production", "it has no claim environment"),
            ("groups=a", "it has no claim groups"),
        ] {
            assert_eq!(trust(claims).admit(&job, true).unwrap_err().to_string(), expected);
        }
    }

    #[test]
    fn a_job_for_anyones_pull_request_writes_only_if_the_trust_names_its_event() {
        let job = json!({"ref": "refs/heads/main", "event_name": "pull_request_target"});
        assert_eq!(trust("ref=refs/heads/main").admit(&job, true), Err(Mismatch::ForeignEvent));
        assert_eq!(trust("ref=refs/heads/main").admit(&job, false), Ok(()));
        assert_eq!(trust("ref=refs/heads/main event_name=pull_request_target").admit(&job, true), Ok(()));
    }
}
