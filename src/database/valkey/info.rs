//! The facts in Valkey's reply to `INFO`.

use std::collections::BTreeMap;

pub(super) const COMMAND: &str = "INFO persistence replication";
/// Nothing listens here. A server that follows this port is read-only, expires no keys, and can later resume its
/// stream from another primary.
pub(super) const NO_PRIMARY_PORT: u16 = 1;
/// A standby acknowledges at least once a second, and Valkey counts whole seconds.
const LAG_SECONDS_MAX: u64 = 2;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Info {
    pub link: Link,
    /// The id of the replication stream. It changes with a promotion, and when a standby takes another's stream.
    pub stream: String,
    /// The number of bytes in that stream.
    pub offset: u64,
    /// It is reading its log or a primary's copy.
    pub is_loading: bool,
    /// It is no primary, and writes no log: a copy has failed, or a client has turned the log off.
    pub lacks_log: bool,
    /// Until a rewrite ends, the log may still have the data from before a copy.
    pub is_rewriting: bool,
    pub log_bytes: u64,
    /// The standbys that are streaming, by their announced names, with the offsets that they have acknowledged.
    pub standbys: BTreeMap<String, u64>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Link {
    /// It follows [`NO_PRIMARY_PORT`].
    #[default]
    Detached,
    Connecting,
    Copying,
    Streaming,
    /// It is a primary.
    None,
}

impl Info {
    /// `None` if the text lacks the offset.
    pub fn parse(text: &str) -> Option<Self> {
        let fields: BTreeMap<&str, &str> = text.lines().filter_map(|line| line.split_once(':')).collect();
        let has = |name: &str, value: &str| fields.get(name) == Some(&value);
        let number = |name: &str| fields.get(name)?.parse::<u64>().ok();

        let link = if has("role", "master") {
            Link::None
        } else if number("master_port") == Some(NO_PRIMARY_PORT.into()) {
            Link::Detached
        } else if has("master_link_status", "up") {
            Link::Streaming
        } else if has("master_sync_in_progress", "1") {
            Link::Copying
        } else {
            Link::Connecting
        };
        Some(Self {
            link,
            stream: (*fields.get("master_replid")?).to_owned(),
            offset: number("master_repl_offset")?,
            is_loading: has("loading", "1"),
            lacks_log: link != Link::None && !has("aof_enabled", "1"),
            is_rewriting: has("aof_rewrite_in_progress", "1") || has("aof_rewrite_scheduled", "1"),
            log_bytes: number("aof_current_size").unwrap_or(0),
            standbys: fields.values().copied().filter_map(standby).collect(),
        })
    }
}

/// Reads `ip=NAME,port=6379,state=online,offset=92,lag=0`.
fn standby(text: &str) -> Option<(String, u64)> {
    let fields: BTreeMap<&str, &str> = text.split(',').filter_map(|field| field.split_once('=')).collect();
    let number = |name: &str| fields.get(name)?.parse::<u64>().ok();
    if *fields.get("state")? != "online" || number("lag")? > LAG_SECONDS_MAX {
        return None;
    }
    Some(((*fields.get("ip")?).to_owned(), number("offset")?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_standbys_that_stream_and_answer_are_listed() {
        let text = "# Persistence\r\nloading:0\r\naof_enabled:1\r\naof_rewrite_in_progress:0\r\n\
                    aof_current_size:232\r\n\r\n# Replication\r\nrole:master\r\n\
                    slave0:ip=a,port=6379,state=online,offset=92,lag=0,type=replica\r\n\
                    slave1:ip=b,port=6379,state=wait_bgsave,offset=0,lag=0,type=replica\r\n\
                    slave2:ip=c,port=6379,state=online,offset=14,lag=9,type=replica\r\n\
                    master_replid:2465ce\r\nmaster_repl_offset:119\r\n";
        let expected = Info {
            link: Link::None,
            stream: "2465ce".into(),
            offset: 119,
            is_loading: false,
            lacks_log: false,
            is_rewriting: false,
            log_bytes: 232,
            standbys: [("a".to_owned(), 92)].into(),
        };
        assert_eq!(Info::parse(text), Some(expected));
    }
}
