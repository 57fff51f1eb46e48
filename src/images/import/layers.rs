//! Finds the new layers of an import and reads them in parallel.

use super::super::document::Layer;
use super::super::error::{Doing, Fault, refuse};
use super::super::limits::Limits;
use super::super::store::Staging;
use super::super::unpack::Unpacked;
use super::{LayerSource, Progress, ReusableLayers, SourceImage};
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read};
use std::sync::Mutex;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread;

/// Enough to overlap downloads with unpacking; more would only make the disk seek.
const MAX_WORKERS: usize = 4;
/// Bytes of a layer read between progress reports.
const REPORT_BYTES: u64 = 1 << 20;

/// One blob to read.
struct Job {
    layer: Layer,
    source: LayerSource,
    /// `false` if the layer is already unpacked, or another blob with the same diff id unpacks it.
    unpack: bool,
}

enum Event {
    Read(u64),
    Done(Unpacked),
}

/// Stages every layer that the store does not have or may not supply.
pub(super) fn stage(
    staging: &mut Staging,
    found: &[SourceImage],
    limits: &Limits,
    reusable: &ReusableLayers,
    progress: &mut dyn FnMut(Progress),
) -> Result<(), Fault> {
    let jobs = plan(staging, found, reusable)?;
    staging.store().make_room_for(jobs.iter().map(|job| &job.layer));

    let mut state = Progress {
        layers: jobs.len(),
        layers_done: 0,
        bytes: jobs.iter().map(|job| job.layer.blob_bytes).fold(0, u64::saturating_add),
        bytes_done: 0,
    };
    progress(state);

    let workers = jobs.len().min(MAX_WORKERS);
    let queue = Mutex::new(jobs.into_iter());
    let staging = &*staging;

    thread::scope(|scope| {
        // Bounded, so that workers wait while progress reports are pending.
        let (events, reports) = sync_channel(MAX_WORKERS);
        let handles: Vec<_> = (0..workers)
            .map(|_| {
                let (events, queue) = (events.clone(), &queue);
                scope.spawn(move || work(staging, queue, limits, &events))
            })
            .collect();
        drop(events);

        let mut sum = Unpacked::default();
        let mut over = Ok(());
        for event in reports {
            match event {
                Event::Read(bytes) => state.bytes_done += bytes,
                Event::Done(unpacked) => {
                    state.layers_done += 1;
                    sum.bytes = sum.bytes.saturating_add(unpacked.bytes);
                    sum.entries += unpacked.entries;
                    over = check_sum(sum, limits);
                    if over.is_err() {
                        break; // the workers' next report fails, and they end
                    }
                }
            }
            progress(state);
        }

        let results: Vec<_> = handles.into_iter().map(|handle| handle.join()).collect();
        over?;
        for result in results {
            result.unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
        }

        Ok(())
    })
}

pub(crate) fn check_sum(sum: Unpacked, limits: &Limits) -> Result<(), Fault> {
    if sum.bytes > limits.max_image_unpacked_bytes {
        refuse!("it unpacks to more than {} bytes", limits.max_image_unpacked_bytes);
    }
    if sum.entries > limits.max_image_entries {
        refuse!("it has more than {} entries", limits.max_image_entries);
    }
    Ok(())
}

/// Plans one job per blob that cannot be reused. Only the first job for each diff id unpacks.
fn plan(staging: &mut Staging, found: &[SourceImage], reusable: &ReusableLayers) -> Result<Vec<Job>, Fault> {
    let mut jobs: Vec<Job> = Vec::new();
    let mut unpacking = BTreeSet::new();
    let mut planned = BTreeMap::new();
    let every = found.iter().flat_map(|one| one.image.layers.iter().zip(&one.layers));
    for (layer, source) in every {
        if let Some(previous) = planned.insert(layer.blob.clone(), layer.clone()) {
            if previous.conflicts_with(layer) {
                refuse!("layer {} is listed twice with conflicting sizes or diff ids", layer.blob);
            }
            continue;
        }

        if let LayerSource::Member(member) = source {
            check_size(layer, member.size())?;
        }

        let has_blob = reusable.contains(layer) && staging.has_blob(layer)?;
        let has_dir = staging.has_layer(&layer.diff_id);
        if has_blob && has_dir {
            continue;
        }

        let unpack = !has_dir && unpacking.insert(layer.diff_id.clone());
        jobs.push(Job { layer: layer.clone(), source: source.clone(), unpack });
    }

    // The largest layer decides how long the whole takes, so it starts first.
    jobs.sort_by_key(|job| std::cmp::Reverse(job.layer.blob_bytes));
    Ok(jobs)
}

fn check_size(layer: &Layer, actual: u64) -> Result<(), Fault> {
    if actual != layer.blob_bytes {
        refuse!(
            "wrong size: layer {} has {actual} bytes, its descriptor says {}",
            layer.blob,
            layer.blob_bytes
        );
    }
    Ok(())
}

/// Takes jobs until there are none or one fails.
fn work(
    staging: &Staging,
    queue: &Mutex<impl Iterator<Item = Job>>,
    limits: &Limits,
    events: &SyncSender<Event>,
) -> Result<(), Fault> {
    loop {
        let job = queue.lock().unwrap_or_else(|poisoned| poisoned.into_inner()).next();
        let Some(Job { layer, source, unpack }) = job else { return Ok(()) };

        let add =
            |inner| staging.add_layer(&layer, Reported { inner, events, unreported: 0 }, unpack, limits);
        match open(&source, &layer).and_then(add) {
            Ok(unpacked) => drop(events.send(Event::Done(unpacked))),
            Err(fault) => {
                // The other workers stop at their next job, and their results are discarded.
                queue.lock().unwrap_or_else(|poisoned| poisoned.into_inner()).by_ref().for_each(drop);
                return Err(fault.within(format_args!("layer {}", layer.blob)));
            }
        }
    }
}

fn open<'a>(source: &'a LayerSource, layer: &Layer) -> Result<Box<dyn Read + 'a>, Fault> {
    match source {
        LayerSource::Member(member) => Ok(Box::new(member.clone())),
        LayerSource::Remote(remote) => {
            remote.layer(&layer.blob, layer.blob_bytes).doing(|| format!("open layer {}", layer.blob))
        }
        LayerSource::Absent => refuse!("it is listed but missing"),
    }
}

/// A reader that reports progress every `REPORT_BYTES`.
struct Reported<'a> {
    inner: Box<dyn Read + 'a>,
    events: &'a SyncSender<Event>,
    unreported: u64,
}

impl Read for Reported<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.inner.read(buffer)?;
        self.unreported += read as u64;
        if self.unreported >= REPORT_BYTES || read == 0 {
            let bytes = std::mem::take(&mut self.unreported);
            let is_delivered = bytes == 0 || self.events.send(Event::Read(bytes)).is_ok();
            if !is_delivered {
                return Err(io::Error::other("the import was cancelled"));
            }
        }

        Ok(read)
    }
}
