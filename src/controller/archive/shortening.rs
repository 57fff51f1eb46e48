//! Decides what an archive gives up early when its holder's store is over its share. Pure.
//!
//! ```text
//!   base ── WAL ── restore point ─ ─ ─ the migration's WAL ─ ─ ─ newest base ── WAL
//!   └──────────── stays ─────────┘└──────── is deleted ────────┘└───── stays ─────┘
//! ```

use nodectl_model::ClusterState;
use nodectl_model::backup::built_in::holder_in;
use nodectl_model::inventory::Kind;
use nodectl_model::time::Timestamp;
use nodectl_proto::v1::{self, StoredSnapshot};

/// A restore point in an archive.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Point {
    pub position: v1::ArchivePoint,
    pub is_guaranteed: bool,
}

#[derive(Debug, Default, PartialEq)]
pub(super) struct Shortening {
    /// The ids of base backups.
    pub forget: Vec<String>,
    /// The WAL from here to the next base backup is deleted.
    pub gap_after: Option<v1::ArchivePoint>,
}

/// The restore points in the archive at `path`, oldest first. None unless that is in the built-in store.
pub(super) fn points_in(state: &ClusterState, path: &str, now: Timestamp) -> Vec<Point> {
    let mut points = Vec::new();
    if holder_in(path).is_none() {
        return points;
    }

    for copy in state.inventory(now) {
        if let Kind::RestorePoint { database: Some(point), .. } = &copy.kind
            && point.archive == path
            && let (Some(at_us), Some((timeline, lsn))) = (point.at_us, point.end)
        {
            let end = Some(v1::WalPosition { timeline, lsn });
            let position = v1::ArchivePoint { end, time_ms: at_us.div_ceil(1000) };
            points.push(Point { position, is_guaranteed: copy.is_guaranteed });
        }
    }
    points.sort_by_key(|point| point.position.time_ms);
    points
}

/// Gives up the base backups in `unwanted`, except for those that lead to a guaranteed restore point. `bases` are
/// those of one archive, and both they and `points` are sorted by time.
pub(super) fn plan(bases: &[&StoredSnapshot], unwanted: &[String], points: &[Point]) -> Shortening {
    let first_wanted = bases.iter().find(|base| !unwanted.contains(&base.id));
    let wanted_from_ms = first_wanted.map_or(u64::MAX, |base| base.time_ms);
    let endangered: Vec<&Point> = points.iter().filter(|it| it.position.time_ms < wanted_from_ms).collect();
    let (Some(first), Some(last)) = (endangered.iter().find(|it| it.is_guaranteed), endangered.last()) else {
        return Shortening { forget: unwanted.to_vec(), gap_after: None };
    };

    // The points in between stay too, so that the archive's start alone tells which points are gone.
    let start = bases.iter().rfind(|base| base.time_ms <= first.position.time_ms);
    let kept_ms = start.map_or(0, |base| base.time_ms)..=last.position.time_ms;
    let given_up =
        bases.iter().filter(|base| unwanted.contains(&base.id) && !kept_ms.contains(&base.time_ms));
    Shortening { forget: given_up.map(|base| base.id.clone()).collect(), gap_after: Some(last.position) }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The archive has base backups at 10, 20, 30 and 40, and wants only the last.
    fn shorten(points: &[(u64, bool)]) -> (String, Option<u64>) {
        let bases = [10, 20, 30, 40].map(|time_ms: u64| StoredSnapshot {
            id: time_ms.to_string(),
            time_ms,
            ..Default::default()
        });
        let point = |&(time_ms, is_guaranteed): &(u64, bool)| Point {
            position: v1::ArchivePoint { end: None, time_ms },
            is_guaranteed,
        };
        let points: Vec<Point> = points.iter().map(point).collect();

        let shortening = plan(&bases.each_ref(), &["10", "20", "30"].map(String::from), &points);
        (shortening.forget.join(" "), shortening.gap_after.map(|point| point.time_ms))
    }

    #[test]
    fn guaranteed_point_keeps_its_base_backup_and_loses_the_wal_after_it() {
        assert_eq!(shorten(&[(25, true)]), ("10 30".into(), Some(25)));
        assert_eq!(shorten(&[(15, false), (25, true), (35, false)]), ("10".into(), Some(35)));
    }

    #[test]
    fn other_points_keep_nothing() {
        assert_eq!(shorten(&[]), ("10 20 30".into(), None));
        assert_eq!(shorten(&[(25, false), (45, true)]), ("10 20 30".into(), None));
    }
}
