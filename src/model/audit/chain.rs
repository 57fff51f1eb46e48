//! The hash chain of a log. Each tenant has one, and so has the cluster itself.
//!
//! ```text
//!   entry 7 ◄─previous─ entry 8    (9 was dropped)    entry 10 ◄─previous─ entry 11 ◄── head
//! ```
//!
//! Links follow the order in which entries are stored, and an amended entry gets a new one. Limits and
//! amendments leave gaps, so the head also has a checksum of the entries that should still be there.

use super::{AuditEntry, AuditOutcome};
use crate::ids::TenantName;

pub type Hash = [u8; 32];

/// An entry's place in its chain.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Link {
    /// Counts from 1.
    pub sequence: u64,
    /// Zero for the first link.
    pub previous: Hash,
    pub hash: Hash,
}

/// The end of a chain.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Head {
    pub sequence: u64,
    pub hash: Hash,
    /// The XOR of the hashes of the stored entries.
    pub checksum: Hash,
    /// The number of entries that the limits have removed.
    pub dropped: u64,
}

/// The result of checking one log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Verification {
    /// `None` for the cluster's own log.
    pub tenant: Option<TenantName>,
    pub head: Head,
    pub entry_count: usize,
    pub problems: Vec<Problem>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Problem {
    #[error("entry {0:016x} is not part of the chain")]
    Unlinked(u64),
    #[error("entry {0:016x} does not match its hash")]
    Altered(u64),
    #[error("entry {0:016x} does not follow the entry before it")]
    BrokenLink(u64),
    #[error("the entries do not match the head of the chain: one was removed, added or replaced")]
    WrongHead,
}

impl AuditEntry {
    /// The hash of this entry as the link `sequence` after `previous`. This is a stored format.
    pub fn hash(&self, sequence: u64, previous: &Hash) -> Hash {
        let outcome = match self.outcome {
            AuditOutcome::Unknown => 0,
            AuditOutcome::Ok => 1,
            AuditOutcome::Failed => 2,
            AuditOutcome::Refused => 3,
        };
        let tenant = self.tenant.as_ref().map_or("", TenantName::as_str);

        let mut hasher = blake3::Hasher::new();
        hasher.update(previous);
        for number in [sequence, self.id, self.at.unix_ms, outcome, self.count.into()] {
            hasher.update(&number.to_be_bytes());
        }
        for text in [
            self.user.as_str(),
            &self.credential,
            &self.origin,
            &self.source,
            tenant,
            &self.method,
            &self.app,
            &self.target,
            &self.detail,
            &self.reason,
        ] {
            hasher.update(&(text.len() as u64).to_be_bytes()).update(text.as_bytes());
        }

        *hasher.finalize().as_bytes()
    }

    /// Whether the entry has a link that does not match its content.
    pub fn is_altered(&self) -> bool {
        self.link.is_some_and(|link| self.hash(link.sequence, &link.previous) != link.hash)
    }
}

impl Head {
    /// Returns `entry` as the next link.
    pub(super) fn extend(&mut self, entry: &AuditEntry) -> AuditEntry {
        let (sequence, previous) = (self.sequence + 1, self.hash);
        let hash = entry.hash(sequence, &previous);

        (self.sequence, self.hash) = (sequence, hash);
        toggle(&mut self.checksum, &hash);
        AuditEntry { link: Some(Link { sequence, previous, hash }), ..entry.clone() }
    }

    /// Notes that `entry` is no longer stored.
    pub(super) fn release(&mut self, entry: &AuditEntry) {
        if let Some(link) = &entry.link {
            toggle(&mut self.checksum, &link.hash);
        }
    }

    /// Compares all stored `entries` of the chain, in any order, with each other and with this head.
    pub(super) fn check(&self, entries: &[&AuditEntry]) -> Vec<Problem> {
        let mut entries = entries.to_vec();
        entries.sort_by_key(|entry| entry.link.map(|link| link.sequence));

        let (mut problems, mut checksum, mut last) = (Vec::new(), Hash::default(), Link::default());
        for entry in entries {
            let Some(link) = entry.link else {
                problems.push(Problem::Unlinked(entry.id));
                continue;
            };

            let is_adjacent = link.sequence.checked_sub(1) == Some(last.sequence);
            if entry.is_altered() {
                problems.push(Problem::Altered(entry.id));
            } else if link.sequence == last.sequence || is_adjacent && link.previous != last.hash {
                problems.push(Problem::BrokenLink(entry.id));
            }
            toggle(&mut checksum, &link.hash);
            last = link;
        }

        let ends_here =
            last.sequence < self.sequence || (last.sequence, last.hash) == (self.sequence, self.hash);
        if checksum != self.checksum || !ends_here {
            problems.push(Problem::WrongHead);
        }
        problems
    }
}

fn toggle(checksum: &mut Hash, hash: &Hash) {
    checksum.iter_mut().zip(hash).for_each(|(byte, other)| *byte ^= other);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chain() -> (Head, Vec<AuditEntry>) {
        let mut head = Head::default();
        let entries = (1..=4).map(|id| head.extend(&AuditEntry { id, ..AuditEntry::default() })).collect();
        (head, entries)
    }

    fn problems_after(change: impl FnOnce(&mut Head, &mut Vec<AuditEntry>)) -> Vec<Problem> {
        let (mut head, mut entries) = chain();
        change(&mut head, &mut entries);
        head.check(&entries.iter().collect::<Vec<_>>())
    }

    #[test]
    fn released_entries_leave_a_valid_chain() {
        assert_eq!(problems_after(|_, _| {}), []);
        for index in 0..4 {
            assert_eq!(problems_after(|head, entries| head.release(&entries.remove(index))), []);
        }
    }

    #[test]
    fn edits_removals_and_insertions_are_found() {
        assert_eq!(problems_after(|_, entries| entries[1].user = "bob".into()), [Problem::Altered(2)]);
        assert_eq!(problems_after(|_, entries| entries.push(AuditEntry::default())), [Problem::Unlinked(0)]);
        for index in 0..4 {
            assert_eq!(problems_after(|_, entries| drop(entries.remove(index))), [Problem::WrongHead]);
        }

        let rehashed = problems_after(|_, entries| {
            let link = entries[0].link.unwrap();
            let mut fork = Head { sequence: link.sequence, hash: link.hash, ..Head::default() };
            entries[1] = fork.extend(&AuditEntry { user: "bob".into(), ..entries[1].clone() });
        });
        assert_eq!(rehashed, [Problem::BrokenLink(3), Problem::WrongHead]);
    }

    #[test]
    fn text_cannot_move_between_fields() {
        let hash = |target: &str, detail: &str| {
            AuditEntry { target: target.into(), detail: detail.into(), ..AuditEntry::default() }
                .hash(1, &[0; 32])
        };
        assert_ne!(hash("ab", ""), hash("a", "b"));
    }
}
