//! A worker's certificates on disk, so that it serves HTTPS after a start without a server.
//!
//! The file is the sequence of sealed changes as the servers sent them, so a renewal appends a few kilobytes.
//! It is not synced: the worker tells a server which certificates it has, and gets the rest.

use nodectl_controller::vault::{BoxTo, NodeKey};
use nodectl_model::ingress::certificate_set::{CertificateChanges, CertificateSet};
use nodectl_proto::v1;
use prost::Message;
use std::io::Write;
use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Each costs a key exchange when the worker starts. The file is then rewritten as one.
const ENTRIES_MAX: usize = 1000;

pub(super) struct CertificateFile {
    path: PathBuf,
    /// This worker.
    to: BoxTo,
    /// [`ENTRIES_MAX`] if the file must be rewritten.
    entries: AtomicUsize,
}

impl CertificateFile {
    /// Reads the file as far as it is intact.
    pub fn open(path: PathBuf, key: &NodeKey, to: BoxTo) -> (Self, CertificateSet) {
        let bytes = std::fs::read(&path).unwrap_or_default();
        let (mut rest, mut set, mut entries) = (&bytes[..], CertificateSet::default(), 0);
        while !rest.is_empty() {
            let sealed = v1::SealedSecrets::decode_length_delimited(&mut rest).ok();
            let Some(changes) = sealed.and_then(|it| key.open_certificates(to.cluster, to.node, &it).ok())
            else {
                tracing::warn!("the cached certificates are damaged; fetching the missing ones again");
                entries = ENTRIES_MAX;
                break;
            };
            set.apply(changes);
            entries += 1;
        }

        (Self { path, to, entries: AtomicUsize::new(entries) }, set)
    }

    /// Stores the changes that have led to `set`.
    pub fn record(&self, sealed: &v1::SealedSecrets, set: &CertificateSet) -> anyhow::Result<()> {
        // A failure may leave half an entry, so only success lowers the count again.
        let entries = self.entries.swap(ENTRIES_MAX, Ordering::Relaxed);
        if entries < ENTRIES_MAX {
            let mut file = std::fs::OpenOptions::new().create(true).append(true).open(&self.path)?;
            file.write_all(&sealed.encode_length_delimited_to_vec())?;
            self.entries.store(entries + 1, Ordering::Relaxed);
            return Ok(());
        }

        let all: CertificateChanges = set.changes_since(&CertificateSet::default());
        let temporary = self.path.with_extension("new");
        std::fs::write(&temporary, self.to.seal_certificates(&all)?.encode_length_delimited_to_vec())?;
        std::fs::rename(&temporary, &self.path)?;
        self.entries.store(1, Ordering::Relaxed);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodectl_model::edge::EdgeCertificate;
    use nodectl_model::ids::NodeId;
    use nodectl_model::ingress::certificate_set::ServedCertificate;
    use std::sync::Arc;

    #[test]
    fn a_torn_file_keeps_its_intact_part_and_is_repaired_by_the_next_change() {
        let (dir, key) = (tempfile::tempdir().unwrap(), NodeKey::from_bytes(&[9; 32]));
        let (path, to) =
            (dir.path().join("certificates"), BoxTo { key: key.public(), cluster: 1, node: NodeId(1) });
        let add = |id: u64| {
            let certificate = EdgeCertificate {
                hosts: vec![],
                not_after_ms: id,
                chain_pem: String::new(),
                key_pem: "hunter2".into(),
            };
            let added = vec![(id, Arc::new(ServedCertificate { certificate, app: None }))];
            let changes = CertificateChanges { added, removed: Vec::new() };

            let (file, mut set) = CertificateFile::open(path.clone(), &key, to);
            let sealed = to.seal_certificates(&changes).unwrap();
            set.apply(changes);
            file.record(&sealed, &set).unwrap();
        };
        let ids = || CertificateFile::open(path.clone(), &key, to).1.0.keys().copied().collect::<Vec<_>>();

        add(1);
        add(2);
        assert_eq!(ids(), [1, 2]);
        let bytes = std::fs::read(&path).unwrap();
        assert!(!String::from_utf8_lossy(&bytes).contains("hunter2"));

        std::fs::write(&path, &bytes[..bytes.len() - 1]).unwrap();
        assert_eq!(ids(), [1]);
        add(3);
        assert_eq!(ids(), [1, 3]);
    }
}
