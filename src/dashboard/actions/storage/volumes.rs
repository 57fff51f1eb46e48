//! Backups, restores and drills, and the deletion and return of a volume.

use crate::actions::{Action, Declared, Form, Outcome, call, change, optional_number};
use crate::identity::Right::{Administrator, AppDeployer};
use crate::widgets::plural;
use nodectl_proto::{rpc, v1};

pub(super) const ACTIONS: &[Action] = &[
    Action::new("backup-run", AppDeployer, back_up),
    Action::new("backup-verify", AppDeployer, verify).without_dry_run(),
    Action::new("drill", AppDeployer, drill).without_dry_run(),
    Action::new("restore", AppDeployer, restore).destructive(),
    Action::new("restore-lost", Administrator, restore_lost).destructive(),
    Action::new("volume-remove", AppDeployer, remove).destructive(),
    Action::new("volume-reset", AppDeployer, reset).destructive(),
    Action::new("undelete", AppDeployer, undelete),
];

fn back_up(form: &mut Form) -> Declared {
    Ok(call(rpc::backups::RUN, selection(form, "Back up", "backups run"), queued))
}

fn verify(form: &mut Form) -> Declared {
    form.summary("Reads the backups from the store, and marks those that are damaged.");
    Ok(call(rpc::backups::VERIFY, selection(form, "Verify", "backups verify"), queued))
}

fn selection(form: &mut Form, verb: &str, subcommand: &str) -> v1::BackupSelection {
    let volume = form.subject(verb, "volume", subcommand);
    if volume.is_empty() {
        form.title = format!("{verb} all volumes");
    }
    v1::BackupSelection { volume, all_tenants: true, ..Default::default() }
}

fn queued(reply: v1::BackupOperations) -> Outcome {
    Outcome::Done(match reply.operations.as_slice() {
        [only] => format!("Started to {}. This page shows the progress.", only.summary),
        several => format!("Started {}. This page shows the progress.", plural(several.len(), "operation")),
    })
}

fn drill(form: &mut Form) -> Declared {
    let target = form.subject("Drill", "volume", "backups drill");
    form.summary(format!(
        "Tests whether {target} starts from its newest backups, in a scratch instance without a network."
    ));
    Ok(call(rpc::drills::RUN, v1::DrillRequest { target, ..Default::default() }, |reply| {
        let passed = reply.drills.iter().filter(|drill| drill.result == "passed").count();
        Outcome::Done(format!("{passed} of {} passed.", plural(reply.drills.len(), "drill")))
    }))
}

fn restore(form: &mut Form) -> Declared {
    let request = v1::RestoreBackupRequest {
        volume: form.subject("Restore", "volume", "backups restore"),
        backup_id: form.parameter("id"),
        to: form.input("to", "Replace another volume instead").hint("APP/NAME").option("--to"),
        ignore_space: form.consent("--ignore-space", "Try although the data seems not to fit"),
        ..Default::default()
    };
    form.option("--id", &request.backup_id);
    Ok(call(rpc::backups::RESTORE, request, queued))
}

/// Without the parameter `node`, it covers every node that is down or was removed.
fn restore_lost(form: &mut Form) -> Declared {
    let lost_node = form.parameter("node");
    let owner = if lost_node.is_empty() { "lost nodes" } else { &lost_node };
    form.name("Restore", &format!("the volumes of {owner}"), "backups restore");
    form.flag("--lost", lost_node.is_empty());
    form.option("--lost", &lost_node);

    let ignore_space = form.consent("--ignore-space", "Try although the data seems not to fit");
    let request = v1::RestoreBackupRequest { lost: true, lost_node, ignore_space, ..Default::default() };
    Ok(call(rpc::backups::RESTORE, request, |reply| {
        let restores = plural(reply.operations.len(), "restore");
        Outcome::Moved(format!("Started {restores}."), "/ui/volumes".to_owned())
    }))
}

fn remove(form: &mut Form) -> Declared {
    let volume = form.subject("Delete", "volume", "volume rm");
    form.undo("undelete", &[("volume", &volume)]);
    let message = format!("Deleted {volume}.");
    Ok(change(rpc::volumes::REMOVE, v1::VolumeRequest { volume, ..Default::default() }, message))
}

fn reset(form: &mut Form) -> Declared {
    let volume = form.subject("Reset", "volume", "volume reset");
    let message = format!("{volume} starts empty.");
    Ok(change(rpc::volume_lifecycle::RESET, v1::VolumeRequest { volume, ..Default::default() }, message))
}

fn undelete(form: &mut Form) -> Declared {
    let volume = form.subject("Undelete", "volume", "volume undelete");
    let id = form.parameter("id");
    form.option("--id", &id);

    let mut message = format!("Undeleted {volume}.");
    let app = volume.split('/').next().unwrap_or_default();
    if form.context().app(app).is_none() {
        message.push_str(&format!(" To use its data, create an app or a database named {app}."));
    }
    let request = v1::UndeleteVolumeRequest {
        volume,
        id: optional_number("the ID", &id)?,
        replace: form.consent("--replace", "Move the present data of this volume to the trash"),
        ..Default::default()
    };
    Ok(change(rpc::volume_lifecycle::UNDELETE, request, message))
}
