//! Receivers: their stored settings, their encrypted endpoint, and the validation of both.
//!
//! A URL is a credential for most services, so no message here repeats one.

use super::chat::Chat;
use super::records::Alert;
use super::rules::RECEIVER_FAILING;
use data_encoding::BASE64;
use lettre::message::Mailbox;
use nodectl_base::outbound::apps::Call;
use nodectl_model::ClusterState;
use nodectl_model::app::alert::parse_team;
use nodectl_model::app::secret::SecretValue;
use nodectl_model::ids::TenantName;
use nodectl_model::routes::policy::Requester;
use percent_encoding::percent_decode_str;
use reqwest::Url;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

const LIST_MAX: usize = 50;
const SECRET_BYTES_MAX: usize = 4096;
const CA_BYTES_MAX: usize = 32 << 10;
const INTERVAL_MS: std::ops::RangeInclusive<u64> = 1000..=24 * 3_600_000;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Kind {
    #[default]
    Webhook,
    Slack,
    Discord,
    Telegram,
    Teams,
    Ntfy,
    Email,
    Heartbeat,
}

impl Kind {
    pub const ALL: [Kind; 8] = [
        Kind::Webhook,
        Kind::Slack,
        Kind::Discord,
        Kind::Telegram,
        Kind::Teams,
        Kind::Ntfy,
        Kind::Email,
        Kind::Heartbeat,
    ];

    pub fn as_str(self) -> &'static str {
        match self {
            Kind::Webhook => "webhook",
            Kind::Slack => "slack",
            Kind::Discord => "discord",
            Kind::Telegram => "telegram",
            Kind::Teams => "teams",
            Kind::Ntfy => "ntfy",
            Kind::Email => "email",
            Kind::Heartbeat => "heartbeat",
        }
    }
}

/// The protection of an SMTP connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum SmtpTls {
    /// Required: a server that does not offer it gets no mail.
    Starttls,
    Tls,
    Plain,
}

impl SmtpTls {
    pub(super) fn default_port(self) -> u16 {
        match self {
            SmtpTls::Starttls => 587,
            SmtpTls::Tls => 465,
            SmtpTls::Plain => 25,
        }
    }
}

/// The tenant that a receiver belongs to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Owner {
    pub tenant: TenantName,
    /// Older alerts belong to a removed tenant of the same name.
    pub created_ms: u64,
}

/// The settings that are stored in the clear.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Receiver {
    /// The version of its setting.
    #[serde(skip)]
    pub version: u64,
    /// From the key of its setting. `None` for a receiver of the cluster.
    #[serde(skip)]
    pub owner: Option<Owner>,
    pub kind: Kind,
    /// Empty selects every team.
    pub teams: Vec<String>,
    pub critical_only: bool,
    /// Whether it also gets the notices of finished deployments.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub deploys: bool,
    /// The time until the first repeat, or between heartbeats.
    pub interval_ms: u64,
    pub from: String,
    pub to: Vec<String>,
    pub tls: Option<SmtpTls>,
    pub ca_pem: String,
}

impl Receiver {
    pub fn takes_alerts(&self) -> bool {
        self.kind != Kind::Heartbeat
    }

    /// The connection to the receiver, if that is an app of the cluster.
    pub(super) fn app_call(&self, endpoint: &Endpoint) -> Option<Call> {
        let tenant = self.owner.as_ref().map(|owner| owner.tenant.clone());
        Call::to_host(
            endpoint.host(),
            self.port(endpoint),
            tenant.map_or(Requester::Cluster, Requester::of_tenant),
        )
    }

    pub(super) fn port(&self, endpoint: &Endpoint) -> u16 {
        endpoint.url.port_or_known_default().unwrap_or(self.tls.unwrap_or(SmtpTls::Starttls).default_port())
    }

    /// Gives `endpoint` the full name of the app that it names, if any. `tenant` is `None` for the cluster's receivers.
    pub fn qualify(
        &self,
        state: &ClusterState,
        tenant: Option<TenantName>,
        endpoint: &mut Endpoint,
    ) -> Result<(), String> {
        let requester = tenant.map_or(Requester::Cluster, Requester::of_tenant);
        match state.full_internal_name(&requester, endpoint.host(), self.port(endpoint))? {
            Some(host) => {
                endpoint.url.set_host(Some(&host)).map_err(|error| format!("invalid URL ({error})"))
            }
            None => Ok(()),
        }
    }

    /// Whether the alert is of the receiver's tenant, if it has one.
    pub fn may_see(&self, alert: &Alert) -> bool {
        self.owner.as_ref().is_none_or(|owner| {
            alert.tenant() == Some(owner.tenant.as_str()) && alert.started_ms >= owner.created_ms
        })
    }

    /// Whether the alert is of its tenant and one of its teams.
    pub(super) fn takes_subject_of(&self, alert: &Alert) -> bool {
        self.may_see(alert) && (self.teams.is_empty() || self.teams.contains(&alert.team))
    }

    /// Whether the receiver called `name` takes this alert.
    pub fn selects(&self, name: &str, alert: &Alert) -> bool {
        self.takes_alerts()
            && self.takes_subject_of(alert)
            && (alert.is_critical || !self.critical_only)
            && (alert.rule != RECEIVER_FAILING || alert.subject != name)
    }

    /// Checks the settings against `endpoint` and fills in the defaults.
    pub fn validate(mut self, endpoint: &Endpoint) -> Result<Self, String> {
        if self.interval_ms == 0 {
            self.interval_ms = if self.kind == Kind::Heartbeat { 60_000 } else { 3_600_000 };
        }
        if !INTERVAL_MS.contains(&self.interval_ms) {
            return Err("the interval must be from 1s to 24h".into());
        }
        if self.teams.len().max(self.to.len()) > LIST_MAX {
            return Err(format!("a receiver has at most {LIST_MAX} teams and {LIST_MAX} recipients"));
        }

        let teams =
            self.teams.iter().map(|team| parse_team(team).map_err(|problem| format!("a team {problem}")));
        self.teams = teams.collect::<Result<_, _>>()?;
        if self.kind == Kind::Heartbeat && (self.critical_only || !self.teams.is_empty()) {
            return Err("a heartbeat carries no alerts: remove --team and --critical-only".into());
        }
        if self.kind == Kind::Heartbeat && self.deploys {
            return Err("a heartbeat carries no notices: remove --deploys".into());
        }
        check_ca(&self.ca_pem)?;
        if self.kind == Kind::Email {
            return self.validate_email(endpoint);
        }
        if !matches!(endpoint.url.scheme(), "http" | "https") {
            return Err(format!(
                "the URL of a {} receiver must start with https:// or http://",
                self.kind.as_str()
            ));
        }
        if let Some(chat) = Chat::of(self.kind).filter(|chat| chat.post_url(&endpoint.url).is_none()) {
            return Err(format!("write the URL of a {} receiver as {}", self.kind.as_str(), chat.example));
        }
        if !self.from.is_empty() || !self.to.is_empty() || self.tls.is_some() {
            return Err("--from, --to and --tls apply only to --smtp".into());
        }
        if endpoint.user.is_empty() && !endpoint.password.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err("a bearer token must be one word of printable ASCII".into());
        }

        Ok(self)
    }

    fn validate_email(mut self, endpoint: &Endpoint) -> Result<Self, String> {
        let url = &endpoint.url;
        if !matches!(url.scheme(), "smtp" | "smtps") {
            return Err("the URL of an SMTP server must start with smtp:// or smtps://".into());
        }
        if !matches!(url.path(), "" | "/") || url.query().is_some() || url.fragment().is_some() {
            return Err("an SMTP URL ends after its port: use --tls and --password-stdin for the rest".into());
        }

        let is_smtps = url.scheme() == "smtps";
        let default = if is_smtps || url.port() == Some(465) { SmtpTls::Tls } else { SmtpTls::Starttls };
        if *self.tls.get_or_insert(default) != SmtpTls::Tls && is_smtps {
            return Err("smtps:// always uses TLS: remove --tls, or use smtp://".into());
        }
        if endpoint.user.is_empty() != endpoint.password.is_empty() {
            return Err(
                "an SMTP login needs both a user (smtp://USER@HOST) and a password (--password-stdin)".into(),
            );
        }
        if self.from.is_empty() || self.to.is_empty() {
            return Err("an email receiver needs --from and --to".into());
        }

        self.to.iter().chain([&self.from]).try_for_each(|address| mailbox(address).map(drop))?;
        Ok(self)
    }
}

pub(super) fn mailbox(text: &str) -> Result<Mailbox, String> {
    let parsed =
        text.trim().parse::<Mailbox>().ok().filter(|_| text.len() <= 320 && !text.contains(char::is_control));
    parsed.ok_or_else(|| {
        format!("invalid email address {text:?}: use ops@example.com or \"Ops <ops@example.com>\"")
    })
}

fn check_ca(pem: &str) -> Result<(), String> {
    if pem.len() > CA_BYTES_MAX {
        return Err(format!("the CA file is too large: the limit is {} KiB", CA_BYTES_MAX >> 10));
    }

    let mut roots = rustls::RootCertStore::empty();
    let is_valid = CertificateDer::pem_slice_iter(pem.as_bytes())
        .all(|certificate| certificate.is_ok_and(|der| roots.add(der).is_ok()));
    if !is_valid || roots.is_empty() != pem.is_empty() {
        return Err("the CA file must hold certificates in PEM format".into());
    }

    Ok(())
}

/// The address and credentials, which are stored encrypted. It has no `Debug` on purpose.
pub struct Endpoint {
    /// Without the user and password.
    pub(super) url: Url,
    pub(super) user: String,
    /// A bearer token if there is no user.
    pub(super) password: Zeroizing<String>,
}

impl Endpoint {
    /// `password` is for a URL that has none.
    pub fn new(kind: Kind, url: &str, password: &str) -> Result<Self, String> {
        if url.len().max(password.len()) > SECRET_BYTES_MAX {
            return Err(format!("the limit for a URL or a password is {SECRET_BYTES_MAX} bytes"));
        }

        let scheme = if kind == Kind::Email && !url.contains("://") { "smtp://" } else { "" };
        let invalid = |problem: &dyn std::fmt::Display| {
            let example = if kind == Kind::Email { "smtp://USER@HOST:587" } else { "https://HOST/PATH" };
            format!("invalid URL ({problem}): write it as {example}, and percent-encode any password in it")
        };
        let mut url = Url::parse(&format!("{scheme}{}", url.trim())).map_err(|error| invalid(&error))?;
        let decode = |text: &str| percent_decode_str(text).decode_utf8_lossy().into_owned();
        let user = decode(url.username());

        let password = match url.password() {
            Some(_) if !password.is_empty() => {
                return Err("the URL already has a password: give only one".into());
            }
            Some(password) => decode(password),
            None => password.to_owned(),
        };

        if url.set_password(None).and(url.set_username("")).is_err() || url.host_str().is_none() {
            return Err(invalid(&"it has no host"));
        }

        Ok(Self { url, user, password: Zeroizing::new(password) })
    }

    pub fn to_secret(&self) -> SecretValue {
        let fields = [self.url.as_str(), self.user.as_str(), self.password.as_str()];
        SecretValue::new(serde_json::to_vec(&fields).expect("strings serialize to JSON"))
    }

    /// Whether the result of [`Self::to_secret`] includes a password or token.
    pub fn has_password(secret: &SecretValue) -> bool {
        Self::from_secret(secret).is_some_and(|endpoint| !endpoint.password.is_empty())
    }

    pub(super) fn from_secret(secret: &SecretValue) -> Option<Self> {
        let [url, user, password]: [String; 3] = serde_json::from_slice(secret.expose()).ok()?;
        Some(Self { url: Url::parse(&url).ok()?, user, password: Zeroizing::new(password) })
    }

    /// The host name or address, without the brackets of IPv6.
    pub(super) fn host(&self) -> &str {
        self.url.host_str().unwrap_or_default().trim_matches(['[', ']'])
    }

    /// Removes the parts of the endpoint that an error from a library or a server might repeat.
    pub(super) fn redact(&self, error: &str) -> String {
        let (path, query) = (self.url.path(), self.url.query().unwrap_or_default());
        let basic = BASE64.encode(format!("{}:{}", self.user, self.password.as_str()).as_bytes());
        let basic = if self.user.is_empty() { "" } else { basic.as_str() };
        let whole =
            [self.url.as_str(), self.password.as_str(), self.user.as_str(), self.host(), basic, path, query];

        // A token is long or has digits. Short words, such as `hook`, also occur in explanations.
        let values = query.split('&').map(|pair| pair.split_once('=').map_or(pair, |(_, value)| value));
        let is_token = |part: &&str| part.len() >= 8 || part.contains(|c: char| c.is_ascii_digit());
        let parts = path.split('/').chain(values).filter(is_token);

        let both_forms =
            |text: &str| [text.to_owned(), percent_decode_str(text).decode_utf8_lossy().into_owned()];
        let mut secrets: Vec<String> = whole.into_iter().chain(parts).flat_map(both_forms).collect();
        // Replacing a very short value would garble unrelated words.
        secrets.retain(|secret| secret.len() >= 4);
        secrets.sort_by_key(|secret| std::cmp::Reverse(secret.len()));

        secrets.iter().fold(error.to_owned(), |error, secret| error.replace(secret.as_str(), "[redacted]"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn validate(kind: Kind, url: &str) -> Result<(Receiver, Endpoint), String> {
        let mut receiver = Receiver { kind, ..Receiver::default() };
        if kind == Kind::Email {
            (receiver.from, receiver.to) = ("a@example.com".into(), vec!["Ops <b@example.com>".into()]);
        }
        let endpoint = Endpoint::new(kind, url, "")?;
        Ok((receiver.validate(&endpoint)?, endpoint))
    }

    #[test]
    fn smtp_is_encrypted_by_default() {
        for (url, tls) in [
            ("mail.example.com:587", SmtpTls::Starttls),
            ("smtp://[::1]:25", SmtpTls::Starttls),
            ("smtp://mail.example.com:465", SmtpTls::Tls),
            ("smtps://mail.example.com", SmtpTls::Tls),
        ] {
            assert_eq!(validate(Kind::Email, url).map(|(receiver, _)| receiver.tls), Ok(Some(tls)), "{url}");
        }
    }

    #[test]
    fn credentials_in_a_url_are_decoded_stored_and_redacted() {
        let (_, endpoint) = validate(Kind::Email, "smtp://ann@example.com:p%2Fss@mail.test:587").unwrap();
        let stored = Endpoint::from_secret(&endpoint.to_secret()).unwrap();
        assert_eq!((stored.user.as_str(), stored.password.as_str()), ("ann@example.com", "p/ss"));
        assert_eq!(stored.redact("mail.test refused p/ss"), "[redacted] refused [redacted]");
    }

    #[test]
    fn a_response_loses_the_tokens_of_the_url() {
        let (_, endpoint) =
            validate(Kind::Slack, "https://ann:pw@chat.test/hook/T0x9?key=open%20sesame").unwrap();
        assert_eq!(
            endpoint.redact(r"no hook /hook/T0x9 or \/T0x9 with open sesame and YW5uOnB3"),
            r"no hook [redacted] or \/[redacted] with [redacted] and [redacted]"
        );
    }

    #[test]
    fn invalid_url_errors_do_not_echo_the_url() {
        for (kind, url, expected) in [
            (Kind::Slack, "hooks.example.com/hunter2", "https://HOST/PATH"),
            (Kind::Webhook, "ftp://example.com/hunter2", "must start with https://"),
            (Kind::Webhook, "file:///hunter2", "it has no host"),
            (Kind::Email, "smtp://ann:hunter2/x@mail.test", "percent-encode"),
            (Kind::Email, "smtp://hunter2@mail.test", "both a user"),
        ] {
            let error = validate(kind, url).map(drop).unwrap_err();
            assert!(error.contains(expected) && !error.contains("hunter2"), "{url}: {error}");
        }
    }

    #[test]
    fn an_address_cannot_add_headers() {
        assert!(mailbox("\"a\r\nBcc: c@example.com\" <a@example.com>").is_err());
        assert!(mailbox("a@example.com\r\nBcc: c@example.com").is_err());
    }
}
