//! Decides when a primary admits clients.
//!
//! The gate protects readers: it keeps them from data that a failover could discard, and from a primary that has
//! been replaced. Commits do not depend on it, since they wait for a standby anyway.

use super::sample::{Primary, Sender};
use nodectl_model::database::protocol::Lsn;
use std::collections::BTreeMap;
use std::time::Duration;

/// Standbys reply every second, so this is three missed replies.
const SILENCE_MAX: Duration = Duration::from_secs(3);

#[derive(Debug, Default)]
pub(crate) struct Gate {
    pub is_open: bool,
    /// While closed: the position that a standby must reach.
    target: Option<Lsn>,
    /// By standby: its last reply's timestamp, and when that was first seen here.
    replies: BTreeMap<String, (String, Duration)>,
    /// The last time that the primary was known to be able to commit.
    confirmed_at: Duration,
}

impl Gate {
    pub fn close(&mut self) {
        (self.is_open, self.target) = (false, None);
    }

    pub fn note_replies(&mut self, primary: &Primary, now: Duration) {
        let reply = |sender: &Sender| {
            let known = self.replies.get(&sender.name).filter(|(time, _)| *time == sender.reply_time);
            (sender.name.clone(), known.cloned().unwrap_or_else(|| (sender.reply_time.clone(), now)))
        };
        self.replies = primary.senders.iter().filter(|sender| sender.is_streaming).map(reply).collect();
    }

    /// When a streaming standby last replied, unless it has been silent for too long.
    pub fn heard_at(&self, sender: &Sender, now: Duration) -> Option<Duration> {
        let &(_, at) = self.replies.get(&sender.name)?;
        (sender.is_streaming && now < at + SILENCE_MAX).then_some(at)
    }

    pub fn open_alone(&mut self, now: Duration) {
        (self.is_open, self.confirmed_at) = (true, now);
    }

    /// Opens once one of the `listed` standbys has all WAL, and closes when all of them are silent.
    pub fn follow(&mut self, primary: &Primary, listed: &[String], now: Duration) {
        let target = *self.target.get_or_insert(primary.flushed);

        for sender in
            primary.senders.iter().filter(|sender| sender.is_synchronous && listed.contains(&sender.name))
        {
            let Some(at) = self.heard_at(sender, now) else { continue };
            self.confirmed_at = self.confirmed_at.max(at);
            self.is_open |= sender.flushed >= target;
        }

        if self.is_open && now >= self.confirmed_at + SILENCE_MAX {
            self.close();
        }
    }
}
