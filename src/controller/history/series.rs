//! A series on disk: a sparse file of at most 1.8 MB, with a ring of fixed slots for each resolution.
//!
//! A step's number decides its slot, so nothing needs an index or a cleanup. A slot's checksum includes that
//! number. It therefore rejects both a damaged slot and one from an earlier round of the ring.

use super::point::{Point, WORDS};
use super::{HOUR_MS, RETENTION_MS};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::FileExt;
use std::path::Path;

const FILE: &str = "series";
const SLOT_BYTES: usize = (WORDS + 1) * 4;
/// Each ring holds this much more than it promises, for the time that a range is compared with.
const MARGIN_MS: u64 = 2 * HOUR_MS;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Resolution {
    /// 15 seconds, for a day.
    Fine,
    /// Five minutes, for 30 days.
    Coarse,
}

impl Resolution {
    /// The finest that reaches back to `from_ms`.
    pub fn reaching(from_ms: u64, now_ms: u64) -> Self {
        if now_ms.saturating_sub(from_ms) < Self::Fine.span_ms() { Self::Fine } else { Self::Coarse }
    }

    pub fn step_ms(self) -> u64 {
        match self {
            Self::Fine => 15_000,
            Self::Coarse => 300_000,
        }
    }

    pub fn start_of(self, at_ms: u64) -> u64 {
        at_ms - at_ms % self.step_ms()
    }

    fn span_ms(self) -> u64 {
        MARGIN_MS + if self == Self::Fine { 24 * HOUR_MS } else { RETENTION_MS }
    }

    fn slots(self) -> u64 {
        self.span_ms() / self.step_ms()
    }

    fn offset_of(self, step: u64) -> u64 {
        let first_slot = if self == Self::Fine { 0 } else { Self::Fine.slots() };
        (first_slot + step % self.slots()) * SLOT_BYTES as u64
    }
}

/// Adds `point` to the steps that contain `at_ms`.
pub(super) fn add(dir: &Path, at_ms: u64, point: &Point) -> io::Result<()> {
    let file = File::options().read(true).write(true).create(true).truncate(false).open(dir.join(FILE))?;
    for resolution in [Resolution::Fine, Resolution::Coarse] {
        let step = at_ms / resolution.step_ms();
        let offset = resolution.offset_of(step);

        let mut sum = decode(step, &read_slots(&file, offset, 1)?).unwrap_or_default();
        sum.add(point);
        file.write_all_at(&encode(step, sum), offset)?;
    }
    Ok(())
}

/// The stored points that overlap the range, by the start of their step.
pub(super) fn read(
    dir: &Path,
    resolution: Resolution,
    from_ms: u64,
    until_ms: u64,
) -> io::Result<BTreeMap<u64, Point>> {
    let file = match File::open(dir.join(FILE)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(BTreeMap::new()),
        file => file?,
    };

    let end = until_ms / resolution.step_ms() + 1;
    let mut first = (from_ms / resolution.step_ms()).max(end.saturating_sub(resolution.slots()));
    let mut points = Vec::new();
    // Twice, if the range wraps around the ring.
    while first < end {
        let count = (end - first).min(resolution.slots() - first % resolution.slots());
        let bytes = read_slots(&file, resolution.offset_of(first), count)?;
        for (step, slot) in (first..end).zip(bytes.chunks(SLOT_BYTES)) {
            points.extend(decode(step, slot).map(|point| (step * resolution.step_ms(), point)));
        }
        first += count;
    }
    Ok(points.into_iter().collect())
}

/// Replaces the file, if there is one, with a copy that has holes in place of the older points.
pub(super) fn keep_last(dir: &Path, span_ms: u64, now_ms: u64) -> io::Result<()> {
    let path = dir.join(FILE);
    if !path.exists() {
        return Ok(());
    }

    let copy_path = path.with_extension("new");
    let copy = File::create(&copy_path)?;
    for resolution in [Resolution::Fine, Resolution::Coarse] {
        // A flush may have added a step since `now_ms`.
        let until_ms = now_ms + resolution.step_ms();
        for (at_ms, point) in read(dir, resolution, now_ms.saturating_sub(span_ms), until_ms)? {
            let step = at_ms / resolution.step_ms();
            copy.write_all_at(&encode(step, point), resolution.offset_of(step))?;
        }
    }
    copy.sync_data()?;
    std::fs::rename(copy_path, path)
}

/// Returns fewer at the end of the file.
fn read_slots(mut file: &File, offset: u64, count: u64) -> io::Result<Vec<u8>> {
    let length = count * SLOT_BYTES as u64;
    let mut bytes = Vec::with_capacity(length as usize);
    file.seek(SeekFrom::Start(offset))?;
    file.take(length).read_to_end(&mut bytes)?;
    Ok(bytes)
}

fn encode(step: u64, point: Point) -> Vec<u8> {
    let words: [u32; WORDS] = point.into();
    words.into_iter().chain([checksum(step, &words)]).flat_map(u32::to_le_bytes).collect()
}

fn decode(step: u64, slot: &[u8]) -> Option<Point> {
    let (stored, _) = slot.as_chunks::<4>();
    // Zero is a hole in the file.
    let expected = stored.get(WORDS).map(|bytes| u32::from_le_bytes(*bytes)).filter(|sum| *sum != 0)?;
    let words: [u32; WORDS] = std::array::from_fn(|index| u32::from_le_bytes(stored[index]));
    (checksum(step, &words) == expected).then(|| words.into())
}

/// FNV-1a over words, starting from the step. Never zero.
fn checksum(step: u64, words: &[u32]) -> u32 {
    words.iter().fold(step as u32, |hash, word| (hash ^ word).wrapping_mul(0x0100_0193)).max(1)
}
