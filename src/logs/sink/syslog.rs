//! Syslog messages (RFC 5424) in the octet-counted framing of syslog over TLS (RFC 5425, section 4.3).

use super::{Record, pieces, split_name};
use crate::block::Channel;
use std::io::Write;

/// With its header, a message stays below the 8,096 bytes that rsyslog takes by default.
const TEXT_BYTES_MAX: usize = 7500;
/// The facility "user", with the severities "informational" and "error".
const INFO: u8 = 14;
const ERROR: u8 = 11;
const APP_NAME_BYTES_MAX: usize = 48;
/// The number that RFC 5612 reserves for examples; nodectl has none of its own.
const STRUCTURED_DATA_ID: &str = "nodectl@32473";

/// Names are DNS labels, so no field needs escaping.
pub fn encode(node: &str, records: &[Record]) -> Vec<u8> {
    let mut frames = Vec::new();
    for Record { app: name, line } in records {
        let (source, (app, tenant)) = (&line.source, split_name(name));
        let priority = if line.channel == Channel::Stderr { ERROR } else { INFO };
        let time = jiff::Timestamp::from_nanosecond(line.at_nanos.into()).unwrap_or_default();
        let name = &name[..name.len().min(APP_NAME_BYTES_MAX)];
        let (process, details) = match line.channel {
            Channel::Access => (source.process.clone(), String::new()),
            _ => (source.label(), format!(r#" release="{}" instance="{}""#, source.release, source.instance)),
        };

        let header = format!(
            r#"<{priority}>1 {time:.6} {node} {name} {process} {} [{STRUCTURED_DATA_ID} tenant="{tenant}" app="{app}"{details}] "#,
            line.channel.as_str()
        );
        for piece in pieces(&line.text, TEXT_BYTES_MAX) {
            write!(frames, "{} {header}{piece}", header.len() + piece.len())
                .expect("a vector takes every write");
        }
    }

    frames
}
