//! The history of requests: three streams for each app, so that a flood in one cannot evict another.
//!
//! Streams are named after the app, but a search selects lines by the app's number. It therefore follows a rename,
//! and skips the lines of an app that had the name before.

use crate::archive::{Archive, Key, Kind, Shared};
use crate::block::{Batch, Channel, Cursor, Source};
use crate::query::{Gap, RequestFilter};
use crate::stream::Stream;
use crate::{Error, NANOS_PER_MS, lock};
use std::io;

/// The end of a gap is rounded up to this, so that a busy app's state file is not synced every second.
const GAP_PRECISION_NANOS: u64 = 10_000 * NANOS_PER_MS;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RequestClass {
    /// Neither failed nor slow.
    Sample,
    /// Failed or slow.
    Problem,
    /// The first failed or slow requests of an outage.
    Onset,
}

/// New requests of one app and class.
#[derive(Debug, Default)]
pub struct Requests {
    /// The time, the source and the JSON object of each.
    pub lines: Vec<(u64, Source, String)>,
    /// The times of the first and the last request that were over budget.
    pub skipped: Option<(u64, u64)>,
}

impl RequestClass {
    pub(crate) const ALL: [Self; 3] = [Self::Sample, Self::Problem, Self::Onset];

    pub(crate) fn directory(self) -> &'static str {
        match self {
            Self::Sample => "samples",
            Self::Problem => "problems",
            Self::Onset => "onsets",
        }
    }

    /// Its part of the space for requests.
    pub(crate) fn share_of(self, bytes: u64) -> u64 {
        if self == Self::Onset { bytes / 5 } else { bytes / 5 * 2 }
    }

    /// Keeps the sequence numbers of the classes apart, because one search reads them all.
    pub(crate) fn sequence_offset(self) -> u64 {
        (self as u64) << 61
    }

    fn skip_reason(self) -> &'static str {
        match self {
            Self::Sample => "fast, successful requests were sampled, because they exceeded their budget",
            _ => "failed and slow requests were sampled, because they exceeded their budget",
        }
    }
}

impl Archive {
    /// Stores requests of `APP` or `APP.TENANT`. If that fails, searches report the gap.
    pub fn store_requests(
        &self,
        app: &str,
        class: RequestClass,
        requests: &Requests,
        now_ms: u64,
    ) -> Result<(), Error> {
        let shared = self.stream(&Key::new(Kind::Requests(class), app), now_ms)?;
        let mut stream = lock(&shared);
        let known_gaps = stream.gaps().to_vec();

        if let Some((from_nanos, until_nanos)) = requests.skipped {
            let until_nanos =
                until_nanos.checked_next_multiple_of(GAP_PRECISION_NANOS).unwrap_or(until_nanos);
            stream.add_gap(Gap { from_nanos, until_nanos, reason: class.skip_reason().into() });
        }

        if let Err(error) = append(&mut stream, &requests.lines) {
            let from_nanos = requests.lines.first().map_or(0, |line| line.0);
            let until_nanos = now_ms.saturating_mul(NANOS_PER_MS);
            stream.add_gap(Gap {
                from_nanos,
                until_nanos,
                reason: format!("they could not be stored: {error}"),
            });
            return Err(error.into());
        }

        if stream.gaps() != known_gaps {
            stream.save()?;
        }
        Ok(())
    }

    /// The request streams of `app`, and those of its former names.
    pub(crate) fn request_streams(&self, app: &str, filter: RequestFilter) -> Vec<Shared> {
        let marker = marker(filter.app_number);
        let selected = self.streams().into_iter().filter(|(key, stream)| {
            let Kind::Requests(class) = key.kind else { return false };
            (class != RequestClass::Sample || !filter.only_problems)
                && tenant_of(&key.app) == tenant_of(app)
                && (key.app == app || lock(stream).cursors().contains_key(&marker))
        });
        selected.map(|(_, stream)| stream).collect()
    }
}

fn append(stream: &mut Stream, lines: &[(u64, Source, String)]) -> io::Result<()> {
    let mut batch = Batch::default();
    for (at_nanos, source, json) in lines {
        batch.meta.cursors.insert(marker(source.app_number), Cursor::default());
        let source = batch.add_source(source);
        batch.push(source, *at_nanos, Channel::Access, false, json.as_bytes());
        if batch.is_full() {
            stream.append(std::mem::take(&mut batch))?;
        }
    }
    stream.append(batch)
}

/// The name of the cursor that marks a stream as holding lines of that app.
fn marker(app_number: u32) -> String {
    format!("app-{app_number}")
}

fn tenant_of(app: &str) -> Option<&str> {
    app.split_once('.').map(|(_, tenant)| tenant)
}
