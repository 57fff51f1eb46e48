//! Questions before a command deletes or abandons data. A script is never asked: a command that exists to remove or
//! restore goes ahead, and one that would leave a volume behind as a side effect is refused.

use super::client::{Client, request_within};
use super::commands::deployments::deploy::DEPLOY_WITHIN;
use super::commands::deployments::deploy_plan::{prompt_yes_no, show_differences};
use super::failure::{Failure, from_status};
use super::output::{Out, OutputArguments, Tone, plain, say, say_note};
use nodectl_model::finding::Finding;
use nodectl_proto::raw::PLAN_KEY;
use nodectl_proto::rpc::Method;
use nodectl_proto::v1::{self, dry_runs_client::DryRunsClient};
use prost::Message;
use std::io::{self, IsTerminal};
use tonic::metadata::AsciiMetadataValue;

/// The answer yes to a plan. The default is that of a command that has not asked.
#[derive(Default)]
pub struct Consent {
    fingerprint: Option<AsciiMetadataValue>,
    shown_warnings: Vec<String>,
}

impl Consent {
    /// Has the server refuse the request unless its plan is still the one that was shown.
    pub fn attach<T>(&self, mut request: tonic::Request<T>) -> tonic::Request<T> {
        if let Some(fingerprint) = &self.fingerprint {
            request.metadata_mut().insert(PLAN_KEY, fingerprint.clone());
        }
        request
    }

    /// Adds warnings that the command has printed before the question.
    pub fn having_shown(mut self, warnings: Vec<String>) -> Self {
        self.shown_warnings.extend(warnings);
        self
    }

    /// Whether the question has shown this line of the reply.
    pub fn has_shown(&self, warning: &str) -> bool {
        self.shown_warnings.iter().any(|shown| shown == warning)
    }

    /// Prints the warnings that the question has not shown.
    pub fn warn_of_others(&self, warnings: &[String]) {
        warn(&warnings.iter().filter(|warning| !self.has_shown(warning)).cloned().collect::<Vec<_>>());
    }
}

/// Shows the server's dry run of a request, and asks `question`. `warnings_of` reads the reply that it would get.
///
/// # Errors
/// The server would refuse the request, or the answer is no.
pub async fn plan<Q: Message, R: Message + Default>(
    client: &Client,
    method: Method<Q, R>,
    message: &Q,
    question: &str,
    warnings_of: fn(R) -> Vec<String>,
) -> anyhow::Result<Consent> {
    let dry_run = dry_run(client, method.name, message.encode_to_vec()).await?;
    show(&dry_run)?;
    let fingerprint = Some(dry_run.fingerprint.parse()?);
    let consent = Consent { fingerprint, shown_warnings: warnings_of(R::decode(dry_run.reply)?) };
    warn(&consent.shown_warnings);
    require(question)?;
    Ok(consent)
}

/// For [`plan`], if a reply has no warnings.
pub fn no_warnings<R>(_: R) -> Vec<String> {
    Vec::new()
}

/// The dry run of an encoded request.
async fn dry_run(client: &Client, method: &str, request: Vec<u8>) -> anyhow::Result<v1::DryRun> {
    let message =
        v1::DryRunRequest { method: method.to_owned(), request: request.into(), assumes_consent: false };
    let reply =
        DryRunsClient::new(client.channel().await?).show(request_within(message, DEPLOY_WITHIN)).await;
    Ok(reply.map_err(from_status)?.into_inner())
}

fn show(dry_run: &v1::DryRun) -> anyhow::Result<()> {
    for effect in &dry_run.effects {
        say_note(Tone::Plain, &plain(effect));
    }

    let out = Out::new(OutputArguments::default());
    for app in &dry_run.apps {
        out.line(format!("{} changes:", plain(&app.app)))?;
        show_differences(&out, &app.differences)?;
    }
    Ok(())
}

/// Whether a person can be asked.
pub fn is_interactive(out: &Out) -> bool {
    !out.is_json() && io::stdin().is_terminal() && io::stderr().is_terminal()
}

/// Asks a yes-or-no question whose default is no.
///
/// # Errors
/// The answer is no.
pub fn require(prompt: &str) -> anyhow::Result<()> {
    match prompt_yes_no(&format!("{} [y/N] ", plain(prompt)))? {
        true => Ok(()),
        false => Err(Failure::new("nothing was changed").into()),
    }
}

/// Prints warnings to standard error, also when the output is JSON.
pub fn warn(warnings: &[String]) {
    for warning in warnings {
        say(Tone::Warn, &format!("warning: {}", plain(&Finding::of_note("", warning).text)));
    }
}
