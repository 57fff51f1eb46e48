//! Snapshots as files: the state at one log index, one sealed record after another.
//!
//! ```text
//! header (log id, membership, counters) · record · record · … · end (how many)
//! ```
//!
//! A snapshot is written to a temporary file, synced and renamed, and its directory is synced. Then a pointer
//! to it (name, length, BLAKE3 of its plain bytes) is written to the store. The reader holds one record in memory at
//! a time.

use super::encryption::{Encryption, PART_BYTES, PartWriter};
use super::envelope::{Fault, HEADER_BYTES, Kind, open, payload_length, seal};
use crate::hub::View;
use crate::types::{
    LogId, SnapshotMeta, StoredMembership, log_id_to_wire, optional_log_id, stored_membership_from_wire,
    stored_membership_to_wire,
};
use bytes::{Bytes, BytesMut};
use nodectl_base::durable;
use nodectl_model::ClusterState;
use nodectl_model::audit::AuditEntry;
use nodectl_model::event::{Event, EventRing};
use nodectl_model::ids::TenantName;
use nodectl_model::time::Timestamp;
use nodectl_proto::{convert, v1};
use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Maximum record size. Larger than any command, so that every accepted command can be stored.
const RECORD_BYTES_MAX: usize = 16 << 20;
/// Call outcomes per record. Limited because a rejection may quote much of its command.
const ENDED_IN_A_RECORD: usize = 64;

/// The state after the entry `last`, as the state machine holds it and a snapshot keeps it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Applied {
    pub last: Option<LogId>,
    pub membership: StoredMembership,
    pub view: View,
}

impl Applied {
    pub fn meta(&self) -> SnapshotMeta {
        SnapshotMeta { last_log_id: self.last, last_membership: self.membership.clone() }
    }
}

/// A finished snapshot on this server's disk.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SnapshotFile {
    pub path: PathBuf,
    pub size_bytes: u64,
    /// BLAKE3 of the whole file, after decryption.
    pub hash: [u8; 32],
}

impl SnapshotFile {
    /// Whether the file is readable and matches its hash.
    pub(crate) fn is_intact(&self, encryption: &Encryption) -> bool {
        Self::measure(&self.path, encryption).is_ok_and(|found| found.hash == self.hash)
    }

    fn measure(path: &Path, encryption: &Encryption) -> io::Result<Self> {
        let mut hasher = blake3::Hasher::new();
        hasher.update_reader(encryption.open_snapshot(path)?)?;
        Ok(Self { path: path.to_owned(), size_bytes: hasher.count(), hash: *hasher.finalize().as_bytes() })
    }

    pub fn to_pointer(&self, last: Option<LogId>) -> v1::SnapshotPointer {
        v1::SnapshotPointer {
            file: self.path.file_name().unwrap_or_default().to_string_lossy().into_owned(),
            size_bytes: self.size_bytes,
            hash: Bytes::copy_from_slice(&self.hash),
            last: last.as_ref().map(log_id_to_wire),
        }
    }

    pub fn from_pointer(dir: &Path, pointer: &v1::SnapshotPointer) -> Result<Self, Fault> {
        let plain = !pointer.file.is_empty() && !pointer.file.contains('/') && pointer.file != "..";
        let hash = <[u8; 32]>::try_from(&pointer.hash[..]).ok().filter(|_| plain);
        let hash = hash.ok_or_else(|| Fault::Damaged("invalid snapshot pointer".into()))?;
        Ok(Self { path: dir.join(&pointer.file), size_bytes: pointer.size_bytes, hash })
    }
}

/// Writes `applied` to a new file in `dir`, durable when this returns.
pub(crate) fn write(dir: &Path, applied: &Applied, encryption: &Encryption) -> io::Result<SnapshotFile> {
    let name = match &applied.last {
        Some(id) => format!("{:020}-{:010}.snapshot", id.index, id.leader_id.term),
        None => "empty.snapshot".to_owned(),
    };

    let path = dir.join(&name);
    let temporary = dir.join(format!("{name}.new"));
    let written = write_beside(&temporary, applied, encryption).and_then(|written| {
        durable::rename(&temporary, &path)?;
        Ok(written)
    });
    if written.is_err() {
        // On a full disk, the partial file is using the remaining space.
        let _ = std::fs::remove_file(&temporary);
    }

    let (size_bytes, hash) = written?;
    Ok(SnapshotFile { path, size_bytes, hash })
}

fn write_beside(temporary: &Path, applied: &Applied, encryption: &Encryption) -> io::Result<(u64, [u8; 32])> {
    let parts = PartWriter { file: File::create(temporary)?, form: encryption.snapshot_form() };
    let mut out = Hashing {
        file: BufWriter::with_capacity(PART_BYTES, parts),
        hasher: blake3::Hasher::new(),
        size_bytes: 0,
    };
    write_records(&mut out, applied)?;
    let Hashing { file, hasher, size_bytes } = out;
    file.into_inner().map_err(io::IntoInnerError::into_error)?.file.sync_all()?;
    Ok((size_bytes, *hasher.finalize().as_bytes()))
}

/// Writes the state for a backup, without a log position or membership.
///
/// # Errors
/// Writing to `out` failed.
pub fn write_view(out: &mut impl Write, view: &View) -> io::Result<()> {
    write_records(out, &Applied { view: view.clone(), ..Applied::default() })
}

/// Reads the output of [`write_view`], consuming `from` to its end.
///
/// # Errors
/// The data is corrupt, truncated or from a newer version.
pub fn read_view(from: impl Read) -> io::Result<View> {
    let mut source = Source { file: BufReader::new(from), hasher: blake3::Hasher::new(), size_bytes: 0 };
    Ok(read_records(&mut source)?.view)
}

/// Deletes partial files that a crash left in `dir`.
pub(crate) fn delete_unfinished(dir: &Path) -> io::Result<()> {
    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "new") {
            delete(&path)?;
        }
    }
    Ok(())
}

/// Deletes a file if it still exists: a failed transfer deletes its own at any time.
pub(crate) fn delete(path: &Path) -> io::Result<()> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

/// The plain size of the file that [`write`] would produce.
pub(crate) fn size_bytes(applied: &Applied) -> io::Result<u64> {
    let mut counter = blake3::Hasher::new();
    write_records(&mut counter, applied)?;
    Ok(counter.count())
}

fn write_records(out: &mut impl Write, applied: &Applied) -> io::Result<()> {
    use v1::snapshot_record::Record;

    let state = &applied.view.state;
    let header = v1::SnapshotHeader {
        id: String::new(),
        last: applied.last.as_ref().map(log_id_to_wire),
        membership: Some(stored_membership_to_wire(&applied.membership)),
        state: Some(v1::StateHeader {
            index: state.index,
            cluster_id: format!("{:032x}", state.cluster_id),
            incarnation: state.incarnation,
            feature_level: state.feature_level,
            now_ms: state.now.unix_ms,
            next_instance: state.next_instance,
            next_deployment: state.next_deployment,
            last_raft_id: state.last_raft_id,
            timing: v1::Timing::from(state.timing).into(),
            removed_nodes: state.removed_nodes.iter().map(ToString::to_string).collect(),
            recovery_key: state.recovery_key.map(|key| Bytes::copy_from_slice(&key)),
            data_key: state.data_key,
            secret_floor: state.secret_floor,
        }),
    };
    out.write_all(&seal(Kind::SnapshotHeader, b"", &header))?;

    let mut count: u64 = 0;
    let mut put = |record: Record| {
        let sealed =
            seal(Kind::SnapshotRecord, &count.to_be_bytes(), &v1::SnapshotRecord { record: Some(record) });
        count += 1;
        out.write_all(&sealed)
    };

    // Releases precede instances, because an instance's resource usage is defined in its release.
    for node in state.nodes.values() {
        put(Record::Node((&**node).into()))?;
    }
    for app in state.apps.values() {
        put(Record::App((&**app).into()))?;
    }
    for release in state.releases.values() {
        put(Record::Release((&**release).into()))?;
    }
    for deployment in state.deployments.values() {
        put(Record::Deployment((&**deployment).into()))?;
    }
    for instance in state.instances() {
        put(Record::Instance((&**instance).into()))?;
    }
    for token in state.tokens.values() {
        put(Record::Token((&**token).into()))?;
    }
    for operator in state.operators.values() {
        put(Record::Operator((&**operator).into()))?;
    }

    for ((tenant, name), image) in &state.images {
        put(Record::Image(v1::ImageEntry {
            tenant: tenant.to_string(),
            name: name.clone(),
            image: Some((&**image).into()),
        }))?;
    }

    for (image, nodes) in &state.holders {
        put(Record::Holders(v1::Holders {
            image_digest: image.to_string(),
            node_ids: nodes.iter().map(ToString::to_string).collect(),
        }))?;
    }

    for config in state.configs.values() {
        put(Record::Config((&**config).into()))?;
    }
    for record in state.secrets.values().flat_map(|secret| convert::secret::secret_records(secret)) {
        put(Record::Secret(record))?;
    }
    for key in state.data_keys.values() {
        put(Record::DataKey((&**key).into()))?;
    }
    for (key, setting) in &state.settings {
        put(Record::Setting(convert::cluster::settings::to_record(key, setting)))?;
    }
    for volume in state.volumes.values() {
        put(Record::Volume((&**volume).into()))?;
    }
    for database in state.databases.values() {
        put(Record::Database((&**database).into()))?;
    }
    for deleted in state.trash.values() {
        put(Record::DeletedVolume((&**deleted).into()))?;
    }

    for (process, until) in &state.fences {
        put(Record::Fence(v1::Fence {
            app: Some((&process.app).into()),
            process: process.process.to_string(),
            until_ms: until.unix_ms,
        }))?;
    }

    for (id, caller) in &state.callers {
        let mut ended = caller
            .ended
            .iter()
            .map(|(number, outcome)| v1::EndedCall { number: *number, outcome: Some((&**outcome).into()) });
        // Write at least one record per caller, split to stay under the record size limit.
        loop {
            let part: Vec<_> = ended.by_ref().take(ENDED_IN_A_RECORD).collect();
            let is_last = part.len() < ENDED_IN_A_RECORD;
            put(Record::Caller(v1::Caller {
                caller: *id,
                last_index: caller.last_index,
                settled: caller.settled,
                ended: part,
            }))?;
            if is_last {
                break;
            }
        }
    }

    for (entry, is_in_tenant_log) in state.audit.records() {
        put(Record::Audit(v1::AuditRecord { entry: Some(entry.into()), is_in_tenant_log }))?;
    }
    for (tenant, head) in state.audit.heads() {
        put(Record::AuditHead(v1::AuditHead::new(tenant.as_ref(), head)))?;
    }
    for event in applied.view.events.iter() {
        put(Record::Event((&**event).into()))?;
    }

    out.write_all(&seal(Kind::SnapshotEnd, &count.to_be_bytes(), &v1::SnapshotEnd { records: count }))
}

/// Reads a snapshot and verifies its size and hash against `file`.
pub(crate) fn read(file: &SnapshotFile, encryption: &Encryption) -> Result<Applied, Fault> {
    let name = file.path.file_name().unwrap_or_default().to_string_lossy();
    let read = || -> Result<Applied, Fault> {
        let opened = encryption.open_snapshot(&file.path);
        let opened = opened.map_err(|e| Fault::Damaged(format!("can't be opened ({e})")))?;
        let mut source =
            Source { file: BufReader::new(opened), hasher: blake3::Hasher::new(), size_bytes: 0 };
        let applied = read_records(&mut source)?;
        if source.size_bytes != file.size_bytes || *source.hasher.finalize().as_bytes() != file.hash {
            return Err(Fault::Damaged("is not the one that was taken".into()));
        }
        Ok(applied)
    };

    read().map_err(|fault| fault.within(&format!("the snapshot {name}")))
}

fn read_records(source: &mut Source<impl Read>) -> Result<Applied, Fault> {
    let header: v1::SnapshotHeader = open(Kind::SnapshotHeader, b"", &source.record()?)?;
    let mut state = state_from_header(header.state.unwrap_or_default())?;
    let mut events = EventRing::default();
    let mut count: u64 = 0;
    loop {
        let record = source.record()?;
        let place = count.to_be_bytes();
        match open::<v1::SnapshotRecord>(Kind::SnapshotRecord, &place, &record) {
            Ok(v1::SnapshotRecord { record: Some(record) }) => restore(&mut state, &mut events, record)?,
            Ok(v1::SnapshotRecord { record: None }) => {
                return Err(Fault::Newer(format!("has a record ({count}) that is not known here")));
            }
            Err(fault) => match open::<v1::SnapshotEnd>(Kind::SnapshotEnd, &place, &record) {
                Ok(end) if end.records == count => break,
                _ => return Err(fault.within(&format!("record {count}"))),
            },
        }
        count += 1;
    }

    if !source.at_end()? {
        return Err(Fault::Damaged("has trailing data".into()));
    }

    state.allot_missing_numbers();
    Ok(Applied {
        last: optional_log_id(header.last)?,
        membership: stored_membership_from_wire(header.membership.unwrap_or_default())?,
        view: View { state, events },
    })
}

fn sense(e: convert::Error) -> Fault {
    if e.newer { Fault::Newer(e.to_string()) } else { Fault::Damaged(e.to_string()) }
}

fn state_from_header(header: v1::StateHeader) -> Result<ClusterState, Fault> {
    let mut state = ClusterState::default();
    state.index = header.index;
    state.cluster_id = convert::hex_u128(&header.cluster_id, "cluster_id").map_err(sense)?;
    state.incarnation = header.incarnation;
    if header.feature_level > nodectl_model::cluster::features::NEWEST {
        return Err(Fault::Newer(format!("is at feature level {}", header.feature_level)));
    }

    state.feature_level = header.feature_level;
    state.now = Timestamp::from_unix_ms(header.now_ms);
    state.next_instance = header.next_instance;
    state.next_deployment = header.next_deployment;
    state.last_raft_id = header.last_raft_id;
    state.data_key = header.data_key;
    state.secret_floor = header.secret_floor;
    state.timing = v1::Timing::try_from(header.timing)
        .map_err(|_| Fault::Newer("has a timing that is not known here".into()))?
        .into();

    let key = header.recovery_key.map(|key| <[u8; 32]>::try_from(&key[..]));
    state.recovery_key = key.transpose().map_err(|_| Fault::Damaged("has an invalid recovery key".into()))?;
    for id in header.removed_nodes {
        let id = id.parse().map_err(|_| Fault::Damaged(format!("names a node {id:?}")))?;
        state.removed_nodes.insert(id);
    }

    Ok(state)
}

fn restore(
    state: &mut ClusterState,
    events: &mut EventRing,
    record: v1::snapshot_record::Record,
) -> Result<(), Fault> {
    use nodectl_model::app::config::ConfigRecord;
    use nodectl_model::app::secret::DataKey;
    use nodectl_model::app::volume::VolumeRecord;
    use nodectl_model::app::volume::trash::DeletedVolume;
    use nodectl_model::app::{App, Deployment, Release};
    use nodectl_model::cluster::members::{Operator, Token};
    use nodectl_model::cluster::node::Node;
    use nodectl_model::command::{ImageRecord, Outcome};
    use nodectl_model::ids::{AppKey, ProcessKey, ProcessName};
    use nodectl_model::instance::Instance;
    use v1::snapshot_record::Record;

    match record {
        Record::Node(node) => {
            let node = Node::try_from(node).map_err(sense)?;
            state.nodes.insert(node.id, Arc::new(node));
        }
        Record::App(app) => {
            let app = App::try_from(app).map_err(sense)?;
            state.apps.insert(app.key.clone(), Arc::new(app));
        }
        Record::Release(release) => {
            let release = Release::try_from(release).map_err(sense)?;
            state.releases.insert((release.app.clone(), release.number), Arc::new(release));
        }
        Record::Deployment(deployment) => {
            let deployment = Deployment::try_from(deployment).map_err(sense)?;
            state.deployments.insert((deployment.app.clone(), deployment.id), Arc::new(deployment));
        }
        Record::Instance(instance) => state.put_instance(Instance::try_from(instance).map_err(sense)?),
        Record::Image(entry) => {
            let tenant = TenantName::new(&entry.tenant).map_err(|e| Fault::Damaged(e.to_string()))?;
            let image = ImageRecord::try_from(entry.image.unwrap_or_default()).map_err(sense)?;
            state.images.insert((tenant, entry.name), Arc::new(image));
        }
        Record::Holders(holders) => {
            let image = convert::digest(&holders.image_digest, "image_digest").map_err(sense)?;
            let nodes = holders.node_ids.iter().map(|id| convert::node_id(id, "node_ids"));
            state.holders.insert(image, nodes.collect::<Result<_, _>>().map_err(sense)?);
        }
        Record::Config(config) => {
            let config = ConfigRecord::try_from(config).map_err(sense)?;
            state.configs.insert(config.key.clone(), Arc::new(config));
        }
        Record::Secret(record) => convert::secret::restore_secret(state, record).map_err(sense)?,
        Record::Setting(record) => convert::cluster::settings::restore(state, record).map_err(sense)?,
        Record::DataKey(key) => {
            let key = DataKey::try_from(key).map_err(sense)?;
            state.data_keys.insert(key.id, Arc::new(key));
        }
        Record::Volume(volume) => {
            let volume = VolumeRecord::try_from(volume).map_err(sense)?;
            state.volumes.insert(volume.key.clone(), Arc::new(volume));
        }
        Record::Database(record) => {
            let database = nodectl_model::database::Database::try_from(record).map_err(sense)?;
            state.databases.insert(database.key.clone(), Arc::new(database));
        }
        Record::DeletedVolume(deleted) => {
            let deleted = DeletedVolume::try_from(deleted).map_err(sense)?;
            state.trash.insert(deleted.key(), Arc::new(deleted));
        }
        Record::Fence(fence) => {
            let app = AppKey::try_from(fence.app.unwrap_or_default()).map_err(sense)?;
            let process = ProcessName::new(&fence.process).map_err(|e| Fault::Damaged(e.to_string()))?;
            state.fences.insert(ProcessKey { app, process }, Timestamp::from_unix_ms(fence.until_ms));
        }
        Record::Token(token) => {
            let token = Token::try_from(token).map_err(sense)?;
            state.tokens.insert(token.id.clone(), Arc::new(token));
        }
        Record::Operator(operator) => {
            let operator = Operator::try_from(operator).map_err(sense)?;
            state.operators.insert(operator.id, Arc::new(operator));
        }
        Record::Caller(record) => {
            let caller = state.callers.entry(record.caller).or_default();
            (caller.last_index, caller.settled) = (record.last_index, record.settled);
            for call in record.ended {
                let outcome = Outcome::try_from(call.outcome.unwrap_or_default()).map_err(sense)?;
                caller.ended.insert(call.number, Arc::new(outcome));
            }
        }
        Record::Audit(record) => {
            let entry = AuditEntry::try_from(record.entry.unwrap_or_default()).map_err(sense)?;
            state.audit.restore(entry, record.is_in_tenant_log);
        }
        Record::AuditHead(head) => {
            let (tenant, head) = head.to_parts().map_err(sense)?;
            state.audit.restore_head(tenant, head);
        }
        Record::Event(event) => events.push(Event::try_from(event).map_err(sense)?),
    }

    Ok(())
}

/// A writer that hashes and counts the bytes written.
struct Hashing {
    file: BufWriter<PartWriter>,
    hasher: blake3::Hasher,
    size_bytes: u64,
}

impl Write for Hashing {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.file.write(bytes)?;
        self.hasher.update(&bytes[..written]);
        self.size_bytes += written as u64;
        Ok(written)
    }
    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

struct Source<R> {
    file: R,
    hasher: blake3::Hasher,
    size_bytes: u64,
}

impl<R: Read> Source<R> {
    fn take(&mut self, buffer: &mut [u8]) -> Result<(), Fault> {
        self.file.read_exact(buffer).map_err(|e| match e.kind() {
            io::ErrorKind::UnexpectedEof => Fault::Damaged(format!("is cut short ({e})")),
            _ => Fault::Damaged(format!("can't be read ({e})")),
        })?;
        self.hasher.update(buffer);
        self.size_bytes += buffer.len() as u64;
        Ok(())
    }

    /// The next sealed record, whole.
    fn record(&mut self) -> Result<Bytes, Fault> {
        let mut record = BytesMut::zeroed(HEADER_BYTES);
        self.take(&mut record)?;
        let length = payload_length(&record)
            .filter(|length| *length <= RECORD_BYTES_MAX)
            .ok_or_else(|| Fault::Damaged("has something else where a record should start".into()))?;
        record.resize(HEADER_BYTES + length, 0);
        self.take(&mut record[HEADER_BYTES..])?;
        Ok(record.freeze())
    }

    fn at_end(&mut self) -> Result<bool, Fault> {
        let read = self.file.read(&mut [0]).map_err(|e| Fault::Damaged(format!("can't be read ({e})")))?;
        Ok(read == 0)
    }
}

/// Reads every snapshot in `dir` and returns pointers to the intact ones, newest first.
///
/// # Errors
/// I/O errors, and `InvalidData` for a snapshot from a newer version, which must not be skipped.
pub(crate) fn sound_ones(dir: &Path, encryption: &Encryption) -> io::Result<Vec<v1::SnapshotPointer>> {
    let mut found = Vec::new();
    // The process that wrote the newest snapshot may have been killed before it synced the directory.
    File::open(dir)?.sync_all()?;

    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        if path.extension().is_none_or(|extension| extension != "snapshot") {
            continue;
        }

        let file = match SnapshotFile::measure(&path, encryption) {
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                tracing::warn!(%error, "skipped a damaged snapshot");
                continue;
            }
            measured => measured?,
        };
        match read(&file, encryption) {
            Ok(applied) => found.push((applied.last, file.to_pointer(applied.last))),
            Err(Fault::Damaged(what)) => tracing::warn!(%what, "skipped a damaged snapshot"),
            Err(newer @ Fault::Newer(_)) => return Err(newer.into()),
        }
    }

    found.sort_by(|(a, _), (b, _)| b.cmp(a));
    Ok(found.into_iter().map(|(_, pointer)| pointer).collect())
}
