//! Sends mail with lettre's blocking client.

use super::{Failure, TIMEOUT};
use crate::alert::receiver::{Endpoint, Receiver, SmtpTls, mailbox};
use lettre::Message;
use lettre::message::header::{ContentType, HeaderName, HeaderValue};
use lettre::transport::smtp::Error;
use lettre::transport::smtp::authentication::{Credentials, Mechanism};
use lettre::transport::smtp::client::{SmtpConnection, TlsParameters};
use lettre::transport::smtp::commands::{Data, Mail, Rcpt};
use lettre::transport::smtp::extension::{ClientId, MailBodyParameter, MailParameter};
use nodectl_base::clock;
use nodectl_base::outbound::{names, tls};
use std::net::SocketAddr;

/// The reply to a mail that exceeds the server's size limit (RFC 1870).
const TOO_LARGE: u16 = 552;

/// Returns the recipients that the server refused for good, with its reasons. The others got the mail.
pub(super) async fn send(
    receiver: &Receiver,
    endpoint: &Endpoint,
    subject: String,
    body: String,
) -> Result<Vec<String>, Failure> {
    let tls = receiver.tls.unwrap_or(SmtpTls::Starttls);
    let session = Session {
        addresses: addresses(receiver, endpoint).await?,
        host: endpoint.host().to_owned(),
        hello: greeting(&receiver.from)?,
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

    result.await.unwrap_or_else(|_| Err("the SMTP client panicked".to_owned().into()))
}

async fn addresses(receiver: &Receiver, endpoint: &Endpoint) -> Result<Vec<SocketAddr>, String> {
    if let Some(call) = receiver.app_call(endpoint) {
        return Ok(vec![call.listen_once().await.map_err(|error| format!("could not connect: {error}"))?]);
    }

    let ips = names::resolve(endpoint.host())
        .await
        .map_err(|error| format!("could not resolve the host: {error}"))?;
    Ok(ips.into_iter().map(|ip| SocketAddr::new(ip, receiver.port(endpoint))).collect())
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

/// The name for EHLO. Relays refuse `localhost` and lettre's default, `[127.0.0.1]`.
fn greeting(from: &str) -> Result<ClientId, String> {
    let sender_domain = mailbox(from)?.email.domain().to_owned();
    Ok(ClientId::Domain(names::host_name().unwrap_or(sender_domain)))
}

struct Session {
    addresses: Vec<SocketAddr>,
    host: String,
    hello: ClientId,
    tls: SmtpTls,
    ca_pem: String,
    credentials: Option<Credentials>,
    message: Message,
}

impl Session {
    fn run(self) -> Result<Vec<String>, Failure> {
        let mut connection = self.connect()?;

        if let Some(credentials) = &self.credentials {
            let mechanisms = [Mechanism::Plain, Mechanism::Login];
            connection.auth(&mechanisms, credentials).map_err(failed("the login failed"))?;
        }
        let refused = submit(&mut connection, &self.message).map_err(|error| Failure {
            may_be_too_large: error.status().is_some_and(|code| u16::from(code) == TOO_LARGE),
            ..Failure::from(failed("the server refused the mail")(error))
        })?;

        // The mail is accepted, so the answer to QUIT does not matter.
        let _ = connection.set_timeout(Some(std::time::Duration::from_secs(1)));
        let _ = connection.quit();
        Ok(refused)
    }

    /// Connects, starts TLS and verifies the server. Nothing but EHLO is sent before that.
    fn connect(&self) -> Result<SmtpConnection, String> {
        // lettre cannot trust a self-signed certificate that is marked as a CA, and takes no other
        // verifier. With `--ca` it therefore checks only the handshake, and the chain is verified below.
        let verifies_chain_here = self.tls != SmtpTls::Plain && !self.ca_pem.is_empty();
        let parameters = (self.tls != SmtpTls::Plain).then(|| {
            TlsParameters::builder(self.host.clone())
                .dangerous_accept_invalid_certs(verifies_chain_here)
                .build()
        });
        let parameters = parameters.transpose().map_err(failed("could not set up TLS"))?;

        let implicit = parameters.as_ref().filter(|_| self.tls == SmtpTls::Tls);
        let mut connection =
            SmtpConnection::connect(&self.addresses[..], Some(TIMEOUT), &self.hello, implicit, None)
                .map_err(failed("could not connect"))?;
        if let Some(parameters) = parameters.as_ref().filter(|_| self.tls == SmtpTls::Starttls) {
            if !connection.can_starttls() {
                return Err("the server does not offer STARTTLS: use --tls none to send unencrypted".into());
            }
            connection.starttls(parameters, &self.hello).map_err(failed("STARTTLS failed"))?;
        }

        if verifies_chain_here {
            let chain = connection.certificate_chain().map_err(failed("could not read the certificate"))?;
            tls::verify_chain(&self.ca_pem, &self.host, chain)
                .map_err(|error| format!("TLS failed: {error}"))?;
        }
        Ok(connection)
    }
}

fn failed(step: &'static str) -> impl Fn(Error) -> String {
    move |error| format!("{step}: {error}")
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
