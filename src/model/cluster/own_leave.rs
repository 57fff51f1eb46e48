//! The protocol of `nodectl node leave` on a worker, which has no API. The CLI writes one [`Request`] to a socket in
//! the data directory, and the node replies with [`Update`]s. Each message is a line of JSON.

use serde::{Deserialize, Serialize};

pub const SOCKET_NAME: &str = "leave.sock";

#[derive(Debug, Serialize, Deserialize)]
pub struct Request {
    /// Consent to every loss of data.
    pub force: bool,
    /// The ids and codes of the findings to consent to.
    #[serde(default)]
    pub accepted: Vec<String>,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Update {
    Progress(String),
    /// The last message after a success, with the node's name.
    Left(String),
    /// The last message after a failure, with the reason.
    Failed(String),
}
