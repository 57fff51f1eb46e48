//! Streams volumes that are in use as tar archives, each in a section, as of one moment.
//!
//! The backup engine chooses the moment. Unlike a job, this runs in the node's process, since it opens no repository.

use super::database::psql::Psql;
use crate::storage::transfer::{locate_volume, open_volume};
use nodectl_agent::containers::{Host, VolumePause};
use nodectl_api::HostError;
use nodectl_backup::postgres::DataDirectory;
use nodectl_backup::{Copies, Options, Pause, Visit, Writers};
use nodectl_base::fair_queue::TRANSFERS;
use nodectl_base::tree::{Entry, Stamp};
use nodectl_model::app::volume::{VolumeKey, VolumeRecord};
use nodectl_model::database::layout::DATA_DIR;
use nodectl_model::database::origin::{RECOVERY_FILE, Recovery};
use nodectl_proto::backup::pipe::{self, Chunks};
use nodectl_proto::backup::{archive, sections};
use nodectl_proto::v1;
use nodectl_runtime::volumes::DiskSpace;
use std::fs::File;
use std::io::{self, Write};
use std::path::PathBuf;
use std::time::Duration;
use tokio::runtime::Handle;

/// As for a backup.
const PAUSE_MAX: Duration = Duration::from_secs(60);

/// # Errors
/// [`HostError::NotFound`] if a volume has no data.
pub(crate) fn export_live_volumes(host: &Host, request: v1::LiveVolumesRequest) -> Result<Chunks, HostError> {
    let v1::LiveVolumesRequest { volumes, max_pause_ms, is_postgres_primary, can_restart } = request;
    let records: Result<Vec<VolumeRecord>, _> = volumes.into_iter().map(VolumeRecord::try_from).collect();
    let records = records.map_err(|error| HostError::Invalid(error.to_string()))?;
    let first =
        records.first().ok_or_else(|| HostError::Invalid("the request names no volume".into()))?.clone();

    let mut roots = Vec::new();
    for record in &records {
        roots.push(open_volume(host.volumes(), record)?);
        // Its writer is known by the former name, so it could not be paused.
        let directory = locate_volume(host.volumes(), record)?.unwrap_or_default();
        if record.former_records().any(|former| directory.starts_with(host.volumes().folder(&former.key)))
            && !directory.starts_with(host.volumes().folder(&record.key))
        {
            return Err(HostError::Unable(format!("volume {} is being renamed: try again", record.key)));
        }
    }

    let host = host.clone();
    let start = async move {
        let slot = TRANSFERS.acquire((&first.key.app.tenant).into()).await;
        pipe::produce(move |out| {
            let _slot = slot;
            if is_postgres_primary {
                let pack = |out: &mut dyn Write| {
                    archive::pack_entries(out, |visit| read_base_backup(&host, &first, visit))
                };
                return sections::write(out, &first.key.to_string(), pack);
            }
            let keys = records.into_iter().map(|record| record.key).collect();
            let max_pause = Duration::from_millis(max_pause_ms).min(PAUSE_MAX);
            let copies = if can_restart { Copies::Recent } else { Copies::All };
            write_paused(&host, keys, roots, copies, max_pause, out)
        })
    };
    Ok(Box::pin(futures_util::FutureExt::flatten_stream(start)))
}

fn write_paused(
    host: &Host,
    keys: Vec<VolumeKey>,
    roots: Vec<File>,
    copies: Copies,
    max_pause: Duration,
    out: &mut dyn Write,
) -> io::Result<()> {
    // Without one, such as on a full disk, a volume that does not change can still be read.
    let scratch = host.volumes().create_scratch().ok();
    let scratch_path = scratch.as_ref().map(|scratch| scratch.path().to_owned());
    let space = scratch_path.as_deref().and_then(|path| DiskSpace::of(path).ok());
    let options =
        Options { scratch: scratch_path, reserve_bytes: super::reserve_for_copies(space), max_pause };

    let mut writers = Containers { host, keys: &keys, pause: None };
    let captured =
        nodectl_backup::capture(roots, copies, &options, &mut writers).map_err(io::Error::other)?;
    for (key, volume) in keys.iter().zip(captured) {
        let pack = |out: &mut dyn Write| {
            archive::pack_entries(out, |visit| volume.read(visit).map_err(io::Error::other))
        };
        sections::write(out, &key.to_string(), pack)?;
    }
    Ok(())
}

/// Visits a volume whose member recovers the data at its first start.
fn read_base_backup(host: &Host, record: &VolumeRecord, visit: &mut Visit<'_>) -> io::Result<()> {
    let runtime = Handle::current();
    let volume = locate_volume(host.volumes(), record).map_err(io::Error::other)?.unwrap_or_default();
    let data = DataDirectory::open(&volume, DATA_DIR).map_err(io::Error::other)?;
    let mut psql = runtime.block_on(Psql::open(host, &record.key)).map_err(io::Error::other)?;
    runtime.block_on(psql.start_backup()).map_err(io::Error::other)?;

    let stamp = Stamp::of(&File::open(&volume)?)?;
    visit(&Entry { path: PathBuf::new(), stamp, link_target: None, attributes: Vec::new() }, None)?;
    data.stream_files(visit).map_err(io::Error::other)?;
    let end = runtime.block_on(psql.stop_backup()).map_err(io::Error::other)?;
    let replay = data.stream_wal(&end, visit).map_err(io::Error::other)?;

    let recovery = Recovery {
        timeline: replay.timeline,
        last_lsn: replay.last_lsn,
        disables_subscriptions: false,
        keeps_users: true,
        removed_logins: Vec::new(),
        replaced_logins: Vec::new(),
    };
    data.stream_bytes(RECOVERY_FILE.into(), &serde_json::to_vec(&recovery)?, visit).map_err(io::Error::other)
}

/// The containers that mount the volumes. Its methods block.
struct Containers<'a> {
    host: &'a Host,
    keys: &'a [VolumeKey],
    pause: Option<VolumePause>,
}

impl Writers for Containers<'_> {
    fn are_running(&mut self) -> bool {
        !self.host.volume_writers(self.keys).is_empty()
    }

    fn pause(&mut self, limit: Duration) -> Result<Pause, String> {
        let begun = Handle::current().block_on(self.host.pause_volumes(self.keys, limit))?;
        let frozen = self.pause.insert(begun).frozen();
        Ok(frozen.map_or(Pause::Needless, |(pids, elapsed)| Pause::Frozen { pids, elapsed }))
    }

    fn resume(&mut self) -> bool {
        self.pause.take().is_some_and(|pause| Handle::current().block_on(pause.resume()))
    }
}
