//! Copies of a node's last minutes on a server, which are read when the node cannot be.
//!
//! Blocks travel as they are stored. Their sequence numbers make a repeated delivery harmless.

use crate::archive::{Archive, Key, Kind};
use crate::block::{Batch, Header, damaged};
use crate::query::Gap;
use crate::{Error, NANOS_PER_MS, lock};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A copy holds at least this long a period, unless that exceeds the next limit.
pub const SPAN_MS: u64 = 15 * 60_000;
pub const STREAM_BYTES_MAX: u64 = 32 << 20;
/// The sender skips a backlog beyond this size: the newest lines matter most.
const BACKLOG_BYTES_MAX: u64 = 8 << 20;

/// The next sequence number to send, by app.
pub type CopyPositions = BTreeMap<String, u64>;

/// A server's copy of one app's lines from another node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyInfo {
    /// The node's `ID.NAME`.
    pub origin: String,
    pub from_nanos: u64,
    pub until_nanos: u64,
}

impl Archive {
    /// Returns about `bytes_max` of unsent blocks with their apps, and advances `positions` past them.
    pub fn blocks_to_copy(
        &self,
        positions: &mut CopyPositions,
        bytes_max: usize,
        now_ms: u64,
    ) -> Result<Vec<(String, Vec<u8>)>, Error> {
        let mut streams = self.streams();
        streams.retain(|(key, _)| key.kind == Kind::Output);
        let known = std::mem::take(positions);
        positions.extend(
            streams.iter().map(|(key, _)| (key.app.clone(), known.get(&key.app).copied().unwrap_or(0))),
        );

        // Quiet apps first, so that a flood cannot delay them.
        streams.sort_by_cached_key(|(key, stream)| lock(stream).next().saturating_sub(positions[&key.app]));
        let since_nanos = now_ms.saturating_sub(SPAN_MS).saturating_mul(NANOS_PER_MS);

        let (mut found, mut bytes) = (Vec::new(), 0);
        for (key, shared) in streams {
            let (stream, mut backlog) = (lock(&shared), 0);
            let skipped = stream.segments().rev().find(|segment| {
                backlog += segment.bytes;
                backlog > BACKLOG_BYTES_MAX + segment.bytes
            });
            let from = positions[&key.app].max(skipped.map_or(0, |segment| segment.end));
            let blocks = stream.next_blocks(from, since_nanos)?;
            drop(stream);

            for block in blocks {
                if bytes >= bytes_max {
                    return Ok(found);
                }
                bytes += block.header.block_bytes() + key.app.len();
                found.push((key.app.clone(), block.read()?));
                positions.insert(key.app.clone(), block.header.end());
            }
        }

        Ok(found)
    }

    /// Stores a block from the node `origin`, which is its `ID.NAME`.
    pub fn store_copy(&self, origin: &str, app: &str, block: &[u8], now_ms: u64) -> Result<(), Error> {
        self.store_block(&Key::new(Kind::Copy(origin.to_owned()), app), block, now_ms)
    }

    /// Adds the lines of a block from another node that the stream lacks.
    pub(crate) fn store_block(&self, key: &Key, block: &[u8], now_ms: u64) -> Result<(), Error> {
        let invalid = |error: std::io::Error| Error::Invalid(error.to_string());
        let header = Header::parse(block).map_err(invalid)?;
        if header.block_bytes() != block.len() {
            return Err(invalid(damaged()));
        }
        let batch = Batch::decode(block).map_err(invalid)?;

        let shared = self.stream(key, now_ms)?;
        let mut stream = lock(&shared);
        stream.renumber_if_new(header.first);
        let next = stream.next();
        if header.end() <= next {
            return Ok(());
        }
        if header.first < next {
            // The sender has joined a block that was sent with later ones.
            let mut rest = Batch::default();
            rest.append(batch, (next - header.first) as usize);
            return Ok(stream.append(rest)?);
        }

        let last = stream.segments().next_back().map(|segment| segment.max_nanos);
        if let Some(from_nanos) = last.filter(|_| header.first > next) {
            let reason = "they were not copied to another node".into();
            stream.add_gap(Gap { from_nanos, until_nanos: header.min_nanos, reason });
        }

        // They keep the lines that are also in the spool from being collected again.
        let cursors = if key.kind == Kind::Output { batch.meta.cursors } else { BTreeMap::new() };
        Ok(stream.append_block(block, cursors)?)
    }

    pub(crate) fn copies_of(&self, app: &str) -> Vec<CopyInfo> {
        let copies =
            self.streams().into_iter().filter(|(key, _)| key.app == app).filter_map(|(key, shared)| {
                let Kind::Copy(origin) = key.kind else { return None };
                let stream = lock(&shared);
                let from_nanos = stream.segments().map(|segment| segment.min_nanos).min()?;
                let until_nanos = stream.segments().map(|segment| segment.max_nanos).max()?;
                Some(CopyInfo { origin, from_nanos, until_nanos })
            });
        copies.collect()
    }
}
