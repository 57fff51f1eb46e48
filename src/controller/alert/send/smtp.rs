//! Sends mail with lettre's blocking client, to addresses that hickory resolves.

use super::TIMEOUT;
use crate::alert::receiver::{Endpoint, Receiver, SmtpTls, mailbox};
use hickory_resolver::Resolver;
use hickory_resolver::config::{LookupIpStrategy, ResolverConfig};
use hickory_resolver::net::runtime::TokioRuntimeProvider;
use lettre::Message;
use lettre::message::header::{ContentType, HeaderName, HeaderValue};
use lettre::transport::smtp::Error;
use lettre::transport::smtp::authentication::{Credentials, Mechanism};
use lettre::transport::smtp::client::{Certificate, SmtpConnection, TlsParameters};
use lettre::transport::smtp::commands::{Data, Mail, Rcpt};
use lettre::transport::smtp::extension::{ClientId, MailBodyParameter, MailParameter};
use nodectl_base::clock;
use std::net::{IpAddr, SocketAddr};

/// Returns the recipients that the server refused for good, with its reasons. The others got the mail.
pub(super) async fn send(
    receiver: &Receiver,
    endpoint: &Endpoint,
    subject: String,
    body: String,
) -> Result<Vec<String>, String> {
    let tls = receiver.tls.unwrap_or(SmtpTls::Starttls);
    let port = endpoint.url.port().unwrap_or(match tls {
        SmtpTls::Starttls => 587,
        SmtpTls::Tls => 465,
        SmtpTls::Plain => 25,
    });

    let ips = resolve(endpoint.host()).await?;
    let session = Session {
        addresses: ips.into_iter().map(|ip| SocketAddr::new(ip, port)).collect(),
        host: endpoint.host().to_owned(),
        tls,
        ca_pem: receiver.ca_pem.clone(),
        credentials: (!endpoint.user.is_empty())
            .then(|| Credentials::new(endpoint.user.clone(), endpoint.password.as_str().to_owned())),
        message: compose(receiver, subject, body)?,
    };

    // Not `spawn_blocking`: the runtime would wait for a stalled server when the node stops.
    let (done, result) = tokio::sync::oneshot::channel();
    std::thread::Builder::new()
        .name("smtp".into())
        .spawn(move || drop(done.send(session.run())))
        .map_err(|error| format!("could not start a thread: {error}"))?;

    result.await.unwrap_or_else(|_| Err("the SMTP client panicked".into()))
}

fn compose(receiver: &Receiver, subject: String, body: String) -> Result<Message, String> {
    let from = mailbox(&receiver.from)?;
    // RFC 3834: asks for no automatic replies.
    let automatic =
        HeaderValue::new(HeaderName::new_from_ascii_str("Auto-Submitted"), "auto-generated".into());
    let mut builder = Message::builder()
        .message_id(Some(format!("<{:032x}@{}>", clock::random_u128(), from.email.domain())))
        .from(from)
        .subject(subject)
        .header(ContentType::TEXT_PLAIN)
        .raw_header(automatic);
    for address in &receiver.to {
        builder = builder.to(mailbox(address)?);
    }

    builder.body(body).map_err(|error| format!("could not compose the mail: {error}"))
}

async fn resolve(host: &str) -> Result<Vec<IpAddr>, String> {
    if let Ok(ip) = host.parse() {
        return Ok(vec![ip]);
    }

    // Without a usable resolv.conf, /etc/hosts still applies.
    let mut builder = Resolver::builder_tokio().unwrap_or_else(|_| {
        let no_servers = ResolverConfig::from_parts(None, Vec::new(), Vec::new());
        Resolver::builder_with_config(no_servers, TokioRuntimeProvider::default())
    });
    builder.options_mut().ip_strategy = LookupIpStrategy::Ipv4thenIpv6;

    let resolver = builder.build().map_err(|error| format!("could not start a resolver: {error}"))?;
    match resolver.lookup_ip(host).await {
        Ok(found) => Ok(found.iter().collect()),
        Err(error) if error.is_no_records_found() => Err("could not resolve the host: no such name".into()),
        Err(error) => Err(format!("could not resolve the host: {error}")),
    }
}

struct Session {
    addresses: Vec<SocketAddr>,
    host: String,
    tls: SmtpTls,
    ca_pem: String,
    credentials: Option<Credentials>,
    message: Message,
}

impl Session {
    fn run(self) -> Result<Vec<String>, String> {
        let failed = |step: &'static str| move |error: Error| format!("{step}: {error}");
        let parameters = (self.tls != SmtpTls::Plain).then(|| {
            let roots = Certificate::from_pem(self.ca_pem.as_bytes())?;
            TlsParameters::builder(self.host.clone()).add_root_certificate(roots).build()
        });
        let parameters = parameters.transpose().map_err(failed("could not set up TLS"))?;

        let hello = ClientId::default();
        let implicit = parameters.as_ref().filter(|_| self.tls == SmtpTls::Tls);
        let mut connection =
            SmtpConnection::connect(&self.addresses[..], Some(TIMEOUT), &hello, implicit, None)
                .map_err(failed("could not connect"))?;
        if let Some(parameters) = parameters.as_ref().filter(|_| self.tls == SmtpTls::Starttls) {
            if !connection.can_starttls() {
                return Err("the server does not offer STARTTLS: use --tls none to send unencrypted".into());
            }
            connection.starttls(parameters, &hello).map_err(failed("STARTTLS failed"))?;
        }

        if let Some(credentials) = &self.credentials {
            let mechanisms = [Mechanism::Plain, Mechanism::Login];
            connection.auth(&mechanisms, credentials).map_err(failed("the login failed"))?;
        }
        let refused =
            submit(&mut connection, &self.message).map_err(failed("the server refused the mail"))?;

        // The mail is accepted, so the answer to QUIT does not matter.
        let _ = connection.set_timeout(Some(std::time::Duration::from_secs(1)));
        let _ = connection.quit();
        Ok(refused)
    }
}

/// Unlike `SmtpConnection::send`, this does not let one closed mailbox stop the mail to all others.
fn submit(connection: &mut SmtpConnection, message: &Message) -> Result<Vec<String>, Error> {
    let (envelope, content) = (message.envelope(), message.formatted());
    // Everything but international addresses is encoded as ASCII.
    let options = match content.is_ascii() {
        true => Vec::new(),
        false => vec![MailParameter::SmtpUtfEight, MailParameter::Body(MailBodyParameter::EightBitMime)],
    };
    connection.command(Mail::new(envelope.from().cloned(), options))?;

    let mut refused = Vec::new();
    for address in envelope.to() {
        match connection.command(Rcpt::new(address.clone(), Vec::new())) {
            Ok(_) => {}
            Err(error) if error.is_permanent() && refused.len() + 1 < envelope.to().len() => {
                refused.push(format!("{address} ({error})"));
            }
            Err(error) => return Err(error),
        }
    }

    connection.command(Data)?;
    connection.message(&content)?;
    Ok(refused)
}
