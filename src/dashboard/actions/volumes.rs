//! Backups, restores and drills, and the return of a deleted volume.

use super::dialogs::{checkbox, dialog, dialog_url};
use super::{Outcome, is_checked, report, unknown_action};
use crate::pages::Context;
use crate::widgets::{self, plural, quote};
use maud::{Markup, html};
use nodectl_proto::{rpc, v1};
use tonic::Status;

pub(super) const ACTIONS: [&str; 5] = ["backup-run", "backup-verify", "restore", "drill", "undelete"];

pub(super) async fn open_dialog(action: &str, context: &Context) -> Result<Markup, Status> {
    let (volume, url) = (context.field("volume"), dialog_url(context));
    let (subject, argument) = if volume.is_empty() {
        ("all volumes", String::new())
    } else {
        (volume, format!(" {}", quote(volume)))
    };

    let (verb, command, effect) = match action {
        "restore" => return restore_dialog(context).await,
        "backup-run" => {
            ("Back up", "backups run", "A backup is made now, outside the schedule. The app keeps serving.")
        }
        "backup-verify" => ("Verify", "backups verify", "All stored backups are read back and checked."),
        "drill" => (
            "Drill",
            "backups drill",
            "The newest backups are restored into a scratch instance without a network, which must pass its health \
             check and uptests. The app itself is not touched.",
        ),
        "undelete" => ("Undelete", "volume undelete", ""),
        _ => return Err(unknown_action()),
    };
    let title = format!("{verb} {subject}");
    let command = match context.field("id") {
        "" => format!("{command}{argument}"),
        id => format!("{command}{argument} --id {}", quote(id)),
    };
    let body = html! {
        @if !effect.is_empty() { p { (effect) } }
        @if action == "undelete" {
            (checkbox("replace", "Move a newer volume of this name to the trash; stop its app first (--replace)", false))
        }
    };
    Ok(dialog(&title, &url, body, &command, verb, false))
}

async fn restore_dialog(context: &Context) -> Result<Markup, Status> {
    let request = v1::RestoreBackupRequest { dry_run: true, ..restore_request(context) };
    let plan = context.client.write(rpc::backups::RESTORE, request).await?;
    let body = html! {
        @for it in &plan.operations {
            p { (widgets::prose(&it.summary)) }
            @for warning in &it.warnings { p class="banner" { (widgets::prose(warning)) } }
        }
        @for note in &plan.notes { p class="banner" { (widgets::prose(note)) } }
        p { "The instances that use the volume restart, and its current data moves to the trash." }
        (widgets::input("Replace another volume instead (--to)", "to", "", "APP/NAME", false))
    };

    let volume = context.field("volume");
    let command =
        format!("backups restore {} --id {}", quote(volume), quote(&format!("{:.8}", context.field("id"))));
    Ok(dialog(&format!("Restore {volume}"), &dialog_url(context), body, &command, "Restore", true))
}

fn restore_request(context: &Context) -> v1::RestoreBackupRequest {
    v1::RestoreBackupRequest {
        volume: context.field("volume").to_owned(),
        backup_id: context.field("id").to_owned(),
        to: context.field("to").trim().to_owned(),
        ..Default::default()
    }
}

pub(super) async fn perform(action: &str, context: &Context) -> Result<Outcome, Status> {
    let (client, volume) = (&context.client, context.field("volume").to_owned());
    let selection = v1::BackupSelection { volume: volume.clone(), ..Default::default() };
    let queued: v1::BackupOperations = match action {
        "backup-run" => client.write(rpc::backups::RUN, selection).await?,
        "backup-verify" => client.write(rpc::backups::VERIFY, selection).await?,
        "restore" => client.write(rpc::backups::RESTORE, restore_request(context)).await?,
        "drill" => {
            let request = v1::DrillRequest { target: volume, ..Default::default() };
            let reply = client.write(rpc::drills::RUN, request).await?;
            let passed = reply.drills.iter().filter(|drill| drill.result == "passed").count();
            let headline = format!("{passed} of {} passed.", plural(reply.drills.len(), "drill"));
            return Ok(Outcome::Done([vec![headline], reply.notes].concat().join("\n")));
        }
        "undelete" => {
            let done = format!("Undeleted {volume}.");
            let request = v1::UndeleteVolumeRequest {
                volume,
                id: context.field("id").parse().ok(),
                replace: is_checked(context, "replace"),
                ..Default::default()
            };
            return Ok(Outcome::Done(report(
                client.write(rpc::volume_lifecycle::UNDELETE, request).await?,
                done,
            )));
        }
        _ => return Err(unknown_action()),
    };

    let headline =
        format!("Queued {}. This page shows the progress.", plural(queued.operations.len(), "operation"));
    Ok(Outcome::Done([vec![headline], queued.notes].concat().join("\n")))
}
