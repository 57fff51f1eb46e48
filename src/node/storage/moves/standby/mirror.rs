//! A local copy of an instance's volumes as of one moment. Rounds are sent from it, so a pause never waits for the
//! network or for the standby. It does not outlive the node process.

use crate::storage::moves::pages::ChangedFiles;
use crate::storage::moves::{Error, Receiver, Sender};
use crate::storage::transfer::{locate_volume, open_volume};
use nodectl_agent::containers::Host;
use nodectl_model::app::volume::{VolumeKey, VolumeRecord};
use nodectl_proto::v1::volume_copy_change::Kind;
use nodectl_proto::v1::{VolumeCopyBatch, VolumeCopyRead};
use nodectl_runtime::volumes::{Scratch, Volumes};
use std::fs::{self, File};
use std::io;
use std::path::PathBuf;
use std::time::{Duration, Instant};

const BATCH_BYTES: usize = 1 << 20;
/// The runtime ends a pause this much before its limit.
const THAW_MARGIN: Duration = Duration::from_millis(20);
/// Passes before the pause. Each leaves less to copy, and they end sooner when one is quick.
const EARLY_PASSES_MAX: usize = 2;

pub(super) struct Mirror {
    trees: Vec<Tree>,
    /// The round of the trees' `outgoing` senders.
    sent_round: u64,
    /// The tree that is being sent.
    position: usize,
    _scratch: Scratch,
}

struct Tree {
    path: PathBuf,
    receiver: Receiver,
    /// The last pass from the volume.
    incoming: Option<Sender>,
    outgoing: Option<Sender>,
}

impl Mirror {
    pub(super) fn create(volumes: &Volumes, count: usize) -> io::Result<Self> {
        if volumes.is_low_on_space(true) {
            return Err(io::Error::other("the disk has too little free space for a local copy"));
        }

        let scratch = volumes.create_scratch()?;
        let mut trees = Vec::new();
        for position in 0..count {
            let path = scratch.path().join(position.to_string());
            fs::create_dir(&path)?;
            let mut receiver = Receiver::new(&path, volumes.transfer_reserve()?)?;
            receiver.changed = Some(ChangedFiles::new());
            trees.push(Tree { path, receiver, incoming: None, outgoing: None });
        }
        Ok(Self { trees, sent_round: 0, position: 0, _scratch: scratch })
    }

    /// Makes the mirror equal to the volumes at one moment during the call. After an error it must not be sent.
    pub(super) fn capture(
        &mut self,
        host: &Host,
        records: &[VolumeRecord],
        max_pause: Duration,
    ) -> Result<(), Error> {
        let volumes = host.volumes();
        for _ in 0..EARLY_PASSES_MAX {
            let began = Instant::now();
            // If nothing has changed since the previous pass, the volumes equalled the mirror between the two.
            if !self.update(volumes, records, false)? {
                return Ok(());
            }
            if began.elapsed() < max_pause {
                break;
            }
        }

        // A writer that has the volume under a former name of its app would not be paused.
        for record in records {
            if locate_volume(volumes, record)?
                .is_none_or(|path| !path.starts_with(volumes.folder(&record.key)))
            {
                return Err(Error::CannotPause("its volume is being renamed or replaced".into()));
            }
        }

        let runtime = tokio::runtime::Handle::current();
        let keys: Vec<VolumeKey> = records.iter().map(|record| record.key.clone()).collect();
        let pause = runtime.block_on(host.pause_volumes(&keys, max_pause)).map_err(Error::CannotPause)?;
        let freezing = pause.frozen().map(|(_, elapsed)| elapsed);
        let began = Instant::now();

        // The pause ends by itself at its limit. The pass continues, which measures the pause that it needs.
        let updated = self.update(volumes, records, true);
        let was_still = runtime.block_on(pause.resume());
        updated?;

        match freezing.map(|elapsed| elapsed + began.elapsed()) {
            _ if was_still => Ok(()),
            Some(needed) if needed + THAW_MARGIN >= max_pause => {
                Err(Error::PauseMissed { needed: needed + THAW_MARGIN })
            }
            _ => Err(Error::CannotPause("it started or stopped meanwhile".into())),
        }
    }

    /// `base_round` is the round that the standby has.
    pub(super) fn start_sending(&mut self, round: u64, base_round: u64) -> io::Result<()> {
        let continues = std::mem::replace(&mut self.sent_round, round) == base_round;
        self.position = 0;
        for tree in &mut self.trees {
            let previous = tree.outgoing.take().filter(|_| continues);
            let mut sender = Sender::start(File::open(&tree.path)?, previous, false)?;
            sender.changed = tree.receiver.changed.replace(ChangedFiles::new()).unwrap_or_default();
            tree.outgoing = Some(sender);
        }
        Ok(())
    }

    pub(super) fn read(&mut self, read: VolumeCopyRead) -> Result<VolumeCopyBatch, Error> {
        let tree = self.trees.get_mut(self.position).ok_or(Error::UnknownRound)?;
        let sender = tree.outgoing.as_mut().ok_or(Error::UnknownRound)?;
        let batch = sender.read(read.wanted_offsets, read.bytes_max as usize)?;
        if batch.is_last {
            // A mirror that has vanished with its disk looks empty.
            fs::metadata(&tree.path)?;
            self.position += 1;
        }
        Ok(batch)
    }

    /// Copies the changes since the previous pass, and returns whether there were any.
    pub(super) fn update(
        &mut self,
        volumes: &Volumes,
        records: &[VolumeRecord],
        is_paused: bool,
    ) -> Result<bool, Error> {
        let mut has_changed = false;
        for (tree, record) in self.trees.iter_mut().zip(records) {
            let mut sender = Sender::start(open_volume(volumes, record)?, tree.incoming.take(), is_paused)?;
            sender.is_local = true;
            tree.receiver.syncs = !is_paused;

            let mut is_complete = false;
            while !is_complete {
                let mut batch = sender.read(Vec::new(), BATCH_BYTES)?;
                has_changed |= !batch.changes.is_empty();
                is_complete = batch.is_last;

                let comparison = batch.changes.pop_if(|change| matches!(change.kind, Some(Kind::Hashes(_))));
                tree.receiver.write(batch)?;
                if let Some(Kind::Hashes(range)) = comparison.and_then(|change| change.kind) {
                    tree.receiver.copy_from(sender.open_file().ok_or(Error::UnknownRound)?, &range)?;
                }
            }

            // A volume that has vanished during the pass looks empty.
            open_volume(volumes, record)?;
            tree.incoming = Some(sender);
        }
        Ok(has_changed)
    }
}
