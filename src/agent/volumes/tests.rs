//! Decisions about volume directories.

use super::*;
use nodectl_model::app::volume::{VolumeKey, VolumeRecord};
use nodectl_model::ids::{AppKey, AppName, ProcessName, TenantName, ViewVersion};
use std::sync::Arc;

fn record(made_at: u64) -> VolumeRecord {
    let app = AppKey { tenant: TenantName::default_tenant(), app: AppName::new("shop").expect("a name") };
    VolumeRecord {
        key: VolumeKey { app, name: "data".into(), slot: 1 },
        process: ProcessName::new("db").expect("a name"),
        node: NodeId(1),
        created_at: Timestamp::from_unix_ms(1),
        modified: made_at,
        former_apps: Vec::new(),
    }
}

fn view(incarnation: u64, index: u64, volumes: &[u64]) -> Assignments {
    let volumes = volumes.iter().map(|made_at| Arc::new(record(*made_at))).collect();
    Assignments { version: ViewVersion { incarnation, index, own: 0 }, volumes, ..Assignments::default() }
}

#[test]
fn volume_is_deleted_only_when_a_current_view_shows_it_removed() {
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
