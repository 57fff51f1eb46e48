//! The reasons that an attempt ends without a certificate, and their classification from the CA's
//! problem documents (RFC 8555 §6.7).

use crate::store::StoreError;
use instant_acme::Problem;
use nodectl_base::errors::chain;

#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    /// The order is invalid, or cannot succeed. This counts against the CA's rate limits.
    #[error("{0}")]
    Rejected(String),
    /// A rejection that concerns one challenge type.
    #[error("{challenge} validation failed: {detail}")]
    Validation { challenge: &'static str, detail: String },
    /// The CA was not asked, because the name does not seem to lead to the cluster.
    #[error("{0}")]
    Held(String),
    /// The CA refused one request. That is no verdict on an open order: a replica of the CA's database may lag.
    #[error("the CA refused: {detail}")]
    Refused { detail: String, is_rate_limit: bool },
    /// A refusal that may mean that the account is no longer valid.
    #[error("the CA refused: {detail}")]
    Unauthorized { detail: String, blames_account: bool },
    /// The order is lost with its account, but the host is not at fault.
    #[error("the CA no longer accepts the account, so a new one will be registered: {0}")]
    AccountDiscarded(String),
    /// There was no verdict, so the same order can be resumed.
    #[error("{0}")]
    Interrupted(String),
    /// An interruption at the CA.
    #[error("{0}")]
    Unavailable(String),
    /// An interruption at the DNS provider.
    #[error("the DNS provider failed: {0}")]
    Provider(#[from] crate::dns::Error),
    #[error(transparent)]
    Store(#[from] StoreError),
}

impl From<instant_acme::Error> for Error {
    fn from(error: instant_acme::Error) -> Self {
        let instant_acme::Error::Api(problem) = error else {
            return Self::Unavailable(format!("the request to the CA failed: {}", chain(&error)));
        };

        let detail = describe(&problem);
        if is_temporary(&problem) {
            return Self::Unavailable(format!("the CA is unavailable: {detail}"));
        }

        match kind(&problem) {
            "accountDoesNotExist" => Self::Unauthorized { detail, blames_account: true },
            "unauthorized" => {
                let text = detail.to_ascii_lowercase();
                let blames_account = text.starts_with("account") && text.contains("deactivated");
                Self::Unauthorized { detail, blames_account }
            }
            "externalAccountRequired" => Self::Rejected(format!(
                "the CA needs an external account, which `nodectl ingress set --acme-eab-kid ID` sets: {detail}"
            )),
            // Such an order may stay ready (§7.4), but sending the same request again cannot help.
            "badCSR" | "badPublicKey" | "caa" | "rejectedIdentifier" => {
                Self::Rejected(format!("the CA refused: {detail}"))
            }
            other => Self::Refused { detail, is_rate_limit: other == "rateLimited" },
        }
    }
}

impl From<rcgen::Error> for Error {
    fn from(error: rcgen::Error) -> Self {
        Self::Rejected(format!("could not create the certificate request: {error}"))
    }
}

/// The problem's type without its namespace, such as `rateLimited`.
pub(super) fn kind(problem: &Problem) -> &str {
    problem.r#type.as_deref().and_then(|urn| urn.rsplit(':').next()).unwrap_or_default()
}

pub(super) fn is_temporary(problem: &Problem) -> bool {
    kind(problem) == "badNonce" || problem.status.is_some_and(|status| status >= 500)
}

/// The CA's own words, including those of subproblems that add to them.
pub(super) fn describe(problem: &Problem) -> String {
    let summary = problem.detail.as_deref().or(problem.r#type.as_deref()).unwrap_or("no reason given");
    let details = problem.subproblems.iter().filter_map(|subproblem| subproblem.detail.as_deref());
    let parts: Vec<&str> =
        std::iter::once(summary).chain(details.filter(|detail| !summary.contains(detail))).collect();
    parts.join(": ")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn classify(kind: &str, status: u16, detail: &str) -> Error {
        let urn = format!("urn:ietf:params:acme:error:{kind}");
        let json = serde_json::json!({ "type": urn, "status": status, "detail": detail });
        instant_acme::Error::Api(serde_json::from_value(json).unwrap()).into()
    }

    #[test]
    fn only_errors_about_the_account_blame_it() {
        for (kind, detail, expected) in [
            ("accountDoesNotExist", "not found", true),
            ("unauthorized", "Account is not valid, has status \"deactivated\"", true),
            ("unauthorized", "Account has been deactivated", true),
            ("unauthorized", "Invalid response from http://a.test/: \"account deactivated\"", false),
        ] {
            let error = classify(kind, 403, detail);
            assert!(
                matches!(error, Error::Unauthorized { blames_account, .. } if blames_account == expected),
                "{error:?}"
            );
        }
    }

    #[test]
    fn server_errors_are_interruptions_and_limits_are_refusals() {
        assert!(matches!(classify("serverInternal", 500, ""), Error::Unavailable(_)));
        assert!(matches!(classify("badNonce", 400, ""), Error::Unavailable(_)));
        assert!(matches!(classify("rateLimited", 429, ""), Error::Refused { is_rate_limit: true, .. }));
        assert!(matches!(classify("malformed", 404, ""), Error::Refused { is_rate_limit: false, .. }));
        assert!(matches!(classify("badCSR", 400, ""), Error::Rejected(_)));
        assert!(classify("externalAccountRequired", 403, "").to_string().contains("--acme-eab-kid"));
    }
}
