//! Retention: the limits, and the deletion of the segments that exceed them.
//!
//! Above the node's limit, the largest stream loses its oldest segment. A flood therefore evicts only itself
//! until every app has an equal share. The history of requests is limited apart, and never evicts output.

use crate::archive::{Archive, Key, Kind, Shared};
use crate::query::Gap;
use crate::requests::RequestClass;
use crate::stream::Stream;
use crate::{Error, NANOS_PER_MS, copy, lock};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BinaryHeap};
use std::io;

const HOUR_MS: u64 = 3_600_000;
/// Segments are deleted whole, so each holds at most this fraction of a limit.
const SEGMENTS_MIN: u64 = 8;
const SEGMENT_BYTES_MAX: u64 = 4 << 20;

const OVER_APP_LIMIT: &str = "they were deleted because the app's logs reached their size limit";
const OVER_NODE_LIMIT: &str = "they were deleted because the node's logs reached their size limit";

/// The limits of one app on each node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Limits {
    pub age_ms: u64,
    pub bytes: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Policy {
    pub default: Limits,
    pub node_bytes: u64,
    /// By `APP` or `APP.TENANT`.
    pub apps: BTreeMap<String, Limits>,
}

impl Default for Policy {
    fn default() -> Self {
        let default = Limits { age_ms: 7 * 24 * HOUR_MS, bytes: 1_000_000_000 };
        Self { default, node_bytes: 2_000_000_000, apps: BTreeMap::new() }
    }
}

impl Policy {
    pub fn of(&self, app: &str) -> Limits {
        self.apps.get(app).copied().unwrap_or(self.default)
    }
}

/// The file system of the data directory.
#[derive(Clone, Copy, Debug)]
pub struct Disk {
    /// The size that the node's disk budget allows the archive.
    pub allowed_bytes: u64,
}

impl Archive {
    /// The size of the open streams on disk.
    pub fn size_bytes(&self) -> u64 {
        self.streams().iter().map(|(_, stream)| lock(stream).bytes()).sum()
    }

    /// Applies the policy. Continues after an error, and returns the last.
    pub fn enforce(&self, disk: Disk, now_ms: u64) -> Result<(), Error> {
        let (policy, streams) = (self.policy(), self.streams());
        let node_bytes = policy.node_bytes.min(disk.allowed_bytes);
        let (requests, streams): (Vec<_>, Vec<_>) =
            streams.into_iter().partition(|(key, _)| matches!(key.kind, Kind::Requests(_)));

        let mut result = Ok(());
        for (key, stream) in &streams {
            result =
                limit_stream(&mut lock(stream), key, policy.of(&key.app), node_bytes, now_ms).and(result);
        }

        let is_copy = |(key, _): &&(Key, Shared)| matches!(key.kind, Kind::Copy(_));
        result = limit_total(streams.iter().filter(is_copy), node_bytes / 4).and(result);
        result = limit_total(streams.iter(), node_bytes).and(result);

        // Requests get the space that output leaves, but some even if it leaves none.
        let output_bytes: u64 = streams.iter().map(|(_, stream)| lock(stream).bytes()).sum();
        let request_bytes = node_bytes.saturating_sub(output_bytes).clamp(node_bytes / 20, node_bytes / 4);
        for class in RequestClass::ALL {
            let share = class.share_of(request_bytes);
            let of_class = requests.iter().filter(|(key, _)| key.kind == Kind::Requests(class));
            for (key, stream) in of_class.clone() {
                let limits = policy.of(&key.app);
                let limits = Limits { bytes: class.share_of(limits.bytes), ..limits };
                result = limit_stream(&mut lock(stream), key, limits, share, now_ms).and(result);
            }
            result = limit_total(of_class, share).and(result);
        }

        drop(streams);
        drop(requests);
        self.remove_empty_streams(now_ms);
        Ok(result?)
    }
}

fn limit_stream(
    stream: &mut Stream,
    key: &Key,
    limits: Limits,
    node_bytes: u64,
    now_ms: u64,
) -> io::Result<()> {
    let nanos = |ms: u64| ms.saturating_mul(NANOS_PER_MS);
    let mut expired = nanos(now_ms.saturating_sub(limits.age_ms));
    let (mut age_ms, mut bytes) = (limits.age_ms, limits.bytes);
    if let Kind::Copy(_) = key.kind {
        // Counted from the last line, so that a dead node's copy stays.
        let newest = stream.segments().next_back().map_or(0, |segment| segment.max_nanos);
        expired = expired.max(newest.saturating_sub(nanos(copy::SPAN_MS)));
        (age_ms, bytes) = (age_ms.min(copy::SPAN_MS * 2), bytes.min(copy::STREAM_BYTES_MAX));
    }

    let segment_bytes = (bytes.min(node_bytes) / SEGMENTS_MIN).min(SEGMENT_BYTES_MAX);
    let segment_nanos = nanos((age_ms / SEGMENTS_MIN).min(6 * HOUR_MS));
    let is_due = stream.open_segment().is_some_and(|open| {
        open.bytes >= segment_bytes || open.max_nanos.saturating_sub(open.min_nanos) >= segment_nanos
    });
    let finished = if is_due { stream.finish_segment() } else { Ok(()) };

    stream.forget_gaps_before(expired);
    let mut has_removed = false;
    while stream.segments().next().is_some_and(|oldest| oldest.max_nanos < expired) {
        has_removed |= stream.remove_oldest()?.is_some();
    }
    while stream.bytes() > bytes {
        has_removed |= evict(stream, OVER_APP_LIMIT)? > 0;
    }

    if has_removed { stream.save() } else { finished }
}

fn limit_total<'a>(streams: impl Iterator<Item = &'a (Key, Shared)>, limit: u64) -> io::Result<()> {
    let streams: Vec<&Shared> = streams.map(|(_, stream)| stream).collect();
    let mut sizes: BinaryHeap<(u64, usize)> =
        streams.iter().enumerate().map(|(index, stream)| (lock(stream).bytes(), index)).collect();
    let mut total: u64 = sizes.iter().map(|(bytes, _)| bytes).sum();

    let mut result = Ok(());
    while total > limit
        && let Some((bytes, index)) = sizes.pop()
    {
        let mut stream = lock(streams[index]);
        let freed = evict(&mut stream, OVER_NODE_LIMIT)?;
        result = stream.save().and(result);

        total = total.saturating_sub(freed);
        if freed > 0 {
            sizes.push((bytes.saturating_sub(freed), index));
        }
    }

    result
}

/// Deletes the oldest segment, and returns its size.
fn evict(stream: &mut Stream, reason: &str) -> io::Result<u64> {
    let Some(segment) = stream.remove_oldest()? else { return Ok(0) };
    stream.add_gap(Gap {
        from_nanos: segment.min_nanos,
        until_nanos: segment.max_nanos,
        reason: reason.into(),
    });
    Ok(segment.bytes)
}
