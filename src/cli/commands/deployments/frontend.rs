//! The CLI as the driver's frontend: prints its events, asks its questions, and words its errors.

use super::deploy::show_started;
use super::{consent, deploy_plan};
use crate::child;
use crate::client::Client;
use crate::confirm::is_interactive;
use crate::failure::{Failure, from_status};
use crate::output::{Out, Tone, plain, say};
use futures_util::future::BoxFuture;
use nodectl_driver::child::Event as ChildEvent;
use nodectl_driver::{Answers, Error, Event, Frontend, Risk};
use nodectl_proto::raw::RawClient;

pub type Driver = nodectl_driver::Driver<Console>;
pub type Preflight = nodectl_driver::Preflight<Console>;

#[derive(Clone, Debug)]
pub struct Console {
    client: Client,
    out: Out,
}

pub fn driver(client: &Client, out: &Out, answers: Answers) -> Driver {
    Driver::new(Console { client: client.clone(), out: out.clone() }, answers)
}

/// Whether `error` is about the findings of all apps, and not about the one whose build was next.
pub fn is_refusal(error: &anyhow::Error) -> bool {
    error.downcast_ref::<Failure>().is_some_and(|failure| !failure.findings.is_empty())
}

impl Frontend for Console {
    type Error = anyhow::Error;

    fn connect(&self) -> BoxFuture<'_, anyhow::Result<RawClient>> {
        Box::pin(async { Ok(self.client.channel().await?.into_raw_for_command()) })
    }

    fn show(&self, event: Event<'_>) -> anyhow::Result<()> {
        let out = &self.out;
        match event {
            Event::SlowPlan if is_interactive(out) => {
                out.note("waiting for the plan, which includes pulling an image whose tag has moved");
            }
            Event::SlowPlan => {}
            // The JSON of the error has them.
            Event::Findings(_) if out.is_json() => {}
            Event::Findings(findings) => {
                findings.iter().for_each(|finding| say(Tone::Warn, &plain(&finding.to_note())));
            }
            Event::Planned { plan, notes } => {
                deploy_plan::show(out, plan, &out.select_notices(deploy_plan::rank(plan, notes)))?;
            }
            Event::Started { reply, notes } => show_started(out, reply, notes, "deploying")?,
            Event::DryRun { dry_run, warnings } => {
                for warning in warnings {
                    child::report(ChildEvent::Warning(warning))?;
                }
                child::report(ChildEvent::DryRun(dry_run))?;
            }
        }
        Ok(())
    }

    fn can_ask(&self) -> bool {
        is_interactive(&self.out)
    }

    fn ask(&self, risks: &[Risk]) -> anyhow::Result<bool> {
        for risk in risks {
            let (tone, line) = match risk {
                Risk::Unplaced(reason) => (Tone::Bad, format!("unschedulable: {reason}")),
                Risk::Removal(parts) => (Tone::Warn, format!("this removes {}", parts.join(", "))),
                Risk::UndoneEdits => {
                    (Tone::Warn, "this undoes changes that were made without the manifest".to_owned())
                }
                Risk::Consent(purpose) => (Tone::Warn, format!("this will {purpose}")),
            };
            say(tone, &plain(&line));
        }
        Ok(deploy_plan::prompt_yes_no("deploy anyway? [y/N] ")?)
    }

    fn fail(&self, error: Error, answers: &Answers) -> anyhow::Error {
        let message = error.to_string();
        let kind = error.code();
        let failure = match error {
            Error::Call(status) => return from_status(status),
            Error::OfApp { app, error } => return self.fail(*error, answers).context(app),
            Error::Refused { findings, open, .. } => {
                let mut failure = Failure { findings, ..Failure::new(message).kind(kind) };
                if !open.is_empty() {
                    failure = failure.hint(format!("the deploy also needs consent: {}", consent::advice(answers, &open)));
                }
                failure
            }
            Error::NeedsConsent(open) => consent::refusal(answers, open),
            Error::Unplaced(reasons) => Failure::new(plain(&message)).hint(unplaced_hint(&reasons)),
            Error::Declined => Failure::new(message),
            Error::UncheckedTag(refusal) => deploy_plan::tag_failure(&refusal),
            Error::OtherRollout { app } => Failure::new(message).hint(format!(
                "wait for it with `nodectl status {app} --watch`; `deploy` and `apply` can supersede it with --force"
            )),
        };
        failure.into()
    }
}

/// More capacity elsewhere does not help an instance that its volumes pin to a node.
fn unplaced_hint(reasons: &[String]) -> String {
    let is_pinned = |line: &String| line.contains("its data is on") || line.contains("its volumes are on");
    let (advice, waits) = if reasons.iter().all(is_pinned) {
        (
            "an instance runs only on the node that has its volumes (`nodectl volume ls`, `nodectl volume move`)",
            "waits",
        )
    } else {
        ("request fewer resources or add capacity (`nodectl why`, `nodectl node ls`)", "waits for capacity")
    };
    format!("nothing was changed; {advice}.\n--yes deploys anyway and {waits} until the deadline")
}
