//! Previews a deploy's changes and asks for confirmation when needed.

use super::deploy::DEPLOY_WITHIN;
use crate::client::{Client, request_within};
use crate::confirm::{is_interactive, refuse_to_leave, refuse_to_replace};
use crate::failure::{Failure, from_status};
use crate::output::{Out, Tone, plain, say};
use crate::views::{DeployLine, Plan};
use nodectl_proto::v1::{DeployRequest, PlanDifference, PlanReply};
use nodectl_proto::{UNDO_WARNING, UNMOUNT_WARNING};
use std::collections::BTreeSet;
use std::io::{self, Write};
use std::time::Duration;

const SILENCE_MAX: Duration = Duration::from_secs(5);

/// Has the server plan a deploy. That takes minutes if it pulls a large image whose tag has moved.
pub async fn fetch(client: &Client, out: &Out, message: DeployRequest) -> anyhow::Result<PlanReply> {
    let mut apps = client.apps().await?;
    let mut call = std::pin::pin!(apps.plan(request_within(message, DEPLOY_WITHIN)));
    let reply = tokio::select! {
        reply = &mut call => reply,
        () = tokio::time::sleep(SILENCE_MAX), if is_interactive(out) => {
            out.note("waiting for the plan, which includes pulling an image whose tag has moved");
            call.await
        }
    };
    Ok(reply.map_err(from_status)?.into_inner())
}

/// Fails if the registry did not answer for an app that has no other change.
pub fn check_tag(refusal: &str) -> anyhow::Result<()> {
    if refusal.is_empty() {
        return Ok(());
    }
    let (cause, hint) = refusal.rsplit_once('\n').unwrap_or((refusal, ""));
    Err(Failure::new(plain(cause)).hint(plain(hint)).into())
}

/// Prints the plan and the notes collected while preparing it.
pub fn show(out: &Out, plan: &PlanReply, notes: &[String]) -> anyhow::Result<()> {
    if out.is_json() {
        let plan = Plan { notes: notes.to_vec(), ..Plan::new(plan) };
        return out.json_line(&DeployLine::Plan(plan));
    }
    notes.iter().for_each(|note| out.note(note));
    out.line(headline(plan))?;
    show_differences(out, &plan.differences)
}

/// Returns if the deploy may proceed. On a terminal, asks for confirmation only for likely mistakes: a
/// removed process, route or volume, an undone edit, or instances that cannot be placed. A script needs `--yes` to
/// leave a volume behind, and for unplaced instances, since that rollout would wait and fail at its deadline.
///
/// # Errors
/// The deploy was declined or refused; nothing was changed.
pub fn confirm(out: &Out, plan: &PlanReply) -> anyhow::Result<()> {
    if !is_interactive(out) && !plan.left_volumes.is_empty() {
        return Err(refuse_to_leave(&plan.left_volumes, None).into());
    }

    if !plan.environment_replacement.is_empty() {
        if !is_interactive(out) {
            return Err(refuse_to_replace(plan, None).into());
        }
        crate::confirm::require(&format!("replace {} in app {}?", plan.environment_replacement, plan.app))?;
    }

    let gone = taken_away(plan);
    let undoes_edits = undoes_edits(plan);
    if gone.is_empty() && plan.unplaced.is_empty() && !undoes_edits {
        return Ok(());
    }
    if !is_interactive(out) || plan.refuses_unplaced {
        return match &plan.unplaced[..] {
            [] => Ok(()),
            unplaced => Err(Failure::new(format!("not deployed: {}", plain(&unplaced.join("; "))))
                .hint(unplaced_hint(plan))
                .into()),
        };
    }

    for line in &plan.unplaced {
        say(Tone::Bad, &format!("unschedulable: {}", plain(line)));
    }
    if !gone.is_empty() {
        say(Tone::Warn, &format!("this removes {}", plain(&gone.join(", "))));
    }
    if undoes_edits {
        say(Tone::Warn, "this undoes changes that were made without the manifest");
    }
    if prompt_yes_no("deploy anyway? [y/N] ")? {
        return Ok(());
    }

    Err(Failure::new("nothing was changed").into())
}

/// Whether [`confirm`] asks a person a question.
pub fn needs_consent(plan: &PlanReply) -> bool {
    let is_risky = !taken_away(plan).is_empty() || !plan.unplaced.is_empty() || undoes_edits(plan);
    (is_risky || !plan.environment_replacement.is_empty()) && !plan.refuses_unplaced
}

fn undoes_edits(plan: &PlanReply) -> bool {
    plan.notes.iter().any(|note| note.starts_with(UNDO_WARNING))
}

/// More capacity elsewhere does not help an instance that its volumes pin to a node.
fn unplaced_hint(plan: &PlanReply) -> String {
    let is_pinned = |line: &String| line.contains("its data is on") || line.contains("its volumes are on");
    let (advice, waits) = if plan.unplaced.iter().all(is_pinned) {
        (
            "an instance runs only on the node that has its volumes (`nodectl volume ls`, `nodectl volume move`)",
            "waits",
        )
    } else {
        ("request fewer resources or add capacity (`nodectl why`, `nodectl node ls`)", "waits for capacity")
    };

    if plan.refuses_unplaced {
        return format!("nothing was changed; {advice}.\nthe release command runs only if the instances fit");
    }
    format!("nothing was changed; {advice}.\n--yes deploys anyway and {waits} until the deadline")
}

/// Processes, routes and volume mounts that the new release does not have any more.
pub fn taken_away(plan: &PlanReply) -> Vec<String> {
    let lost =
        plan.differences.iter().filter(|change| change.after.is_none()).map(|change| change.key.as_str());
    let mut gone = BTreeSet::new();
    for key in lost {
        if let Some(route) = key.strip_prefix("route.") {
            gone.insert(format!("the route {route}"));
        // Every process has a command, if only the image's default.
        } else if let Some(process) =
            key.strip_prefix("process.").and_then(|key| key.strip_suffix(".command"))
        {
            gone.insert(format!("the process {process}"));
        }
    }

    let unmounted =
        plan.notes.iter().filter_map(|note| note.strip_prefix(UNMOUNT_WARNING)?.split(':').next());
    gone.extend(unmounted.map(|volume| format!("the mount of volume {volume}")));
    gone.into_iter().collect()
}

/// Asks a question on the terminal, after the name of the cluster that it concerns.
pub fn prompt_yes_no(prompt: &str) -> io::Result<bool> {
    let cluster = crate::advice::cluster_name().map(|name| format!("on {name}: ")).unwrap_or_default();
    let mut stderr = io::stderr().lock();
    write!(stderr, "{cluster}{prompt}")?;
    stderr.flush()?;
    let mut answer = String::new();
    io::stdin().read_line(&mut answer)?;
    Ok(matches!(answer.trim().to_ascii_lowercase().as_str(), "y" | "yes"))
}

/// Summarizes a plan in one line.
pub fn headline(reply: &PlanReply) -> String {
    let PlanReply { app, release, reused, compared_with, .. } = reply;
    match (compared_with, reused) {
        (None, false) => format!("{app}: a new app, v{release}"),
        // The server plans without the secrets that a project's deploy is about to store.
        (Some(current), true) if reply.differences.iter().any(|it| it.key.starts_with("secret.")) => {
            format!("{app}: a new release, replacing v{current}")
        }
        (Some(current), true) if current == release => {
            format!("{app}: no changes, v{release} is current")
        }
        (Some(current), true) => format!("{app}: the existing release v{release}, replacing v{current}"),
        (Some(current), false) => format!("{app}: v{release}, replacing v{current}"),
        (None, true) => format!("{app}: the existing release v{release}"),
    }
}

pub fn show_differences(out: &Out, differences: &[PlanDifference]) -> anyhow::Result<()> {
    for change in differences {
        let (tone, text) = match (&change.before, &change.after) {
            (None, Some(after)) => (Tone::Good, format!("+ {} = {after}", change.key)),
            (Some(before), None) => (Tone::Bad, format!("- {} = {before}", change.key)),
            (Some(before), Some(after)) => (Tone::Warn, format!("~ {} = {before} → {after}", change.key)),
            (None, None) => continue,
        };

        let origins = [&change.before_origin, &change.after_origin].map(|origin| origin.as_deref());
        let origin = match origins.map(|origin| origin.map(crate::output::states::origin)) {
            [Some(before), Some(after)] if before != after => format!("  ({before} → {after})"),
            [_, Some(origin)] | [Some(origin), None] => format!("  ({origin})"),
            [None, None] => String::new(),
        };
        let escape = |c: char| if c.is_control() { c.escape_default().to_string() } else { c.to_string() };
        let text: String = text.chars().map(escape).collect();
        out.verbatim().line(format!("  {}{origin}", out.paint.paint(tone, &text)))?;
    }

    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hint_offers_yes_only_if_the_server_would_deploy() {
        let plan = PlanReply { unplaced: vec!["shop/web: no memory".into()], ..PlanReply::default() };
        assert!(unplaced_hint(&plan).contains("--yes"));
        assert!(!unplaced_hint(&PlanReply { refuses_unplaced: true, ..plan }).contains("--yes"));
    }
}
