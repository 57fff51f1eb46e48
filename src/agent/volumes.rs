//! Reconciles this node's volumes: a pure decision and the loop that applies it.
//!
//! A node deletes a volume only on evidence of its removal. Each directory records the log index at which its
//! volume was created. If a view at least that new lacks the volume, it was removed; an older view just
//! predates it. A cluster restored from a backup is a new incarnation and may lack volumes created after the
//! backup, so those are retained for a while.

use super::containers::Host;
use crate::clock;
use crate::model::ids::NodeId;
use crate::model::project::Assignments;
use crate::model::time::Timestamp;
use crate::runtime::volumes::{Claim, Volumes};
use std::io;
use std::time::Duration;
use tokio::sync::watch;

/// How long to retain a volume that a restored cluster does not know. A week: the operator is busy for days
/// after a restore, and restores are too rare to fill disks.
pub const HELD_FOR: Duration = Duration::from_secs(7 * 86_400);

/// The action to take on a volume directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fate {
    Keep,
    /// The restored cluster has the volume: assign it to the current incarnation.
    Vouch,
    /// The volume was explicitly removed.
    Delete,
    /// The volume is from another cluster or incarnation and unknown to this one: retain it.
    Hold,
}

/// Decides what to do with a volume directory, given a view.
pub fn fate(claim: &Claim, own: NodeId, view: &Assignments) -> Fate {
    let known = view.volumes.iter().any(|record| claim.is_of(record));
    let (seen, version) = (claim.incarnation, view.version);
    if version.incarnation < seen || version.incarnation == 0 {
        return Fate::Keep;
    }
    // A directory copied in manually may be from another cluster, so this view proves nothing about it.
    let is_told_of = version.incarnation == seen && !claim.is_from_elsewhere(own);
    match (known, is_told_of) {
        (true, true) => Fate::Keep,
        (true, false) => Fate::Vouch,
        (false, true) if version.index >= claim.made_at => Fate::Delete,
        (false, true) => Fate::Keep,
        (false, false) => Fate::Hold,
    }
}

/// How often to retry failed work and check the trash.
const AGAIN: Duration = Duration::from_secs(10);

/// Reconciles local volumes with each view. Volumes in use are left for a later pass.
pub async fn keep(host: Host, mut views: watch::Receiver<Assignments>) {
    let mut was_failing = false;
    loop {
        let view = views.borrow_and_update().clone();
        let tidied = {
            let host = host.clone();
            tokio::task::spawn_blocking(move || tidy(&host, &view, clock::now())).await
        };
        let failing = !matches!(tidied, Ok(Ok(())));
        if failing && !was_failing {
            let error = tidied.map_or_else(|error| error.to_string(), |tidied| format!("{tidied:?}"));
            tracing::warn!(error, "could not delete removed volumes; retrying");
        }
        was_failing = failing;
        let changed = tokio::time::timeout(AGAIN, views.changed()).await;
        if matches!(changed, Ok(Err(_))) {
            return;
        }
    }
}

fn tidy(host: &Host, view: &Assignments, now: Timestamp) -> io::Result<()> {
    let volumes: &Volumes = host.volumes();
    for claim in volumes.list()? {
        match fate(&claim, volumes.node, view) {
            Fate::Keep => {}
            Fate::Vouch => volumes.vouch(&claim, view.version.incarnation)?,
            fate @ (Fate::Delete | Fate::Hold) => {
                let key = claim.key();
                // If the volume is in use, a later pass retries.
                if host.unless_in_use(&key, || volumes.set_aside(&key, fate == Fate::Hold, now))? {
                    tracing::info!(volume = %key, ?fate, "a volume was removed");
                }
            }
        }
    }
    for record in view.volumes.iter().filter(|record| volumes.is_staged(record)) {
        host.unless_in_use(&record.key, || match volumes.claim(&record.key)? {
            // The directory with the replaced content must be removed first.
            Some(claim) if !claim.is_of(record) => Ok(()),
            _ => volumes.prepare(record, view.version.incarnation).map(drop),
        })?;
    }
    let held_ms = u64::try_from(HELD_FOR.as_millis()).unwrap_or(u64::MAX);
    volumes.empty_trash(Timestamp::from_unix_ms(now.unix_ms.saturating_sub(held_ms)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::app::volume::{VolumeKey, VolumeRecord};
    use crate::model::ids::{AppKey, AppName, ProcessName, TenantName, ViewVersion};
    use std::sync::Arc;

    fn record(made_at: u64) -> VolumeRecord {
        let app = AppKey { tenant: TenantName::default_tenant(), app: AppName::new("shop").expect("a name") };
        VolumeRecord {
            key: VolumeKey { app, name: "data".into(), slot: 1 },
            process: ProcessName::new("db").expect("a name"),
            node: NodeId(1),
            created_at: Timestamp::from_unix_ms(1),
            modified: made_at,
        }
    }

    fn view(incarnation: u64, index: u64, volumes: &[u64]) -> Assignments {
        let volumes = volumes.iter().map(|made_at| Arc::new(record(*made_at))).collect();
        Assignments { version: ViewVersion { incarnation, index, own: 0 }, volumes, ..Assignments::default() }
    }

    #[test]
    fn nothing_is_deleted_but_what_was_removed_by_name() {
        let claim = Claim::of(&record(50), 3);
        let table = [
            (view(3, 60, &[50]), Fate::Keep),
            (view(3, 60, &[]), Fate::Delete),
            // A newer volume with the same name.
            (view(3, 60, &[55]), Fate::Delete),
            // The view predates the volume: it is from a snapshot or a worker's cache.
            (view(3, 49, &[]), Fate::Keep),
            (view(3, 49, &[20]), Fate::Keep),
            // No view at all.
            (Assignments::default(), Fate::Keep),
            (view(0, 70, &[]), Fate::Keep),
            // After a restore: known, unknown, and a late view from before the restore.
            (view(4, 10, &[50]), Fate::Vouch),
            (view(4, 90, &[]), Fate::Hold),
            (view(4, 90, &[70]), Fate::Hold),
            (view(2, 99, &[]), Fate::Keep),
        ];
        // Another node's volume with the same incarnation number is never deleted based on this view.
        assert_eq!(fate(&claim, NodeId(2), &view(3, 60, &[])), Fate::Hold);
        assert_eq!(fate(&claim, NodeId(2), &view(3, 60, &[50])), Fate::Vouch);
        for (view, expected) in table {
            assert_eq!(fate(&claim, NodeId(1), &view), expected, "{view:?}");
        }
    }
}
