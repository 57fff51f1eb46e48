//! Observations of the member's own Postgres and of its upstream.

use nodectl_model::database::protocol::{Fork, Lsn};

#[derive(Clone, Debug)]
pub(crate) struct Sample {
    /// It has sessions that a closed gate does not allow.
    pub has_clients: bool,
    pub wal: Wal,
}

#[derive(Clone, Debug)]
pub(crate) enum Wal {
    Primary(Primary),
    Recovery(Recovery),
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Primary {
    pub history: Vec<Fork>,
    pub flushed: Lsn,
    pub synchronous_names: String,
    /// A role or a database turns `synchronous_commit` down.
    pub has_weak_settings: bool,
    pub senders: Vec<Sender>,
}

/// A row of `pg_stat_replication`.
#[derive(Clone, Debug)]
pub(crate) struct Sender {
    pub name: String,
    pub is_streaming: bool,
    /// Its confirmation releases commits.
    pub is_synchronous: bool,
    pub flushed: Lsn,
    /// From the standby's clock, so only a change means anything.
    pub reply_time: String,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Recovery {
    pub has_upstream: bool,
    /// A WAL receiver exists, connected or not.
    pub has_receiver: bool,
    /// The startup process has found no more WAL, and sleeps before it looks again.
    pub is_waiting: bool,
    pub is_paused: bool,
    /// Zero until a receiver has run, and too low just after one has started.
    pub received: Lsn,
    pub replayed: Lsn,
    /// The receiver, if it is connected.
    pub receiver: Option<Receiver>,
}

#[derive(Clone, Debug)]
pub(crate) struct Receiver {
    pub pid: u32,
    pub history: Vec<Fork>,
    pub flushed: Lsn,
}

/// The upstream's description of itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Survey {
    pub system_id: u64,
    pub timeline: u32,
    /// The start of the WAL that it still has.
    pub oldest: Lsn,
}

/// The last timeline of a history; 0 if it is empty.
pub(crate) fn timeline(history: &[Fork]) -> u32 {
    history.last().map_or(0, |fork| fork.timeline)
}
