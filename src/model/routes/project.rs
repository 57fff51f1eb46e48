//! The names and the address at which the apps of a project reach each other.
//!
//! An app's own address serves only declared ports, and treats port 80 as HTTP. Members expect every port to be
//! plain TCP, so each has a second address, in the range of instances, for which the firewall redirects all ports.

use crate::ids::{AppName, ProcessName};
use serde::{Deserialize, Serialize};

/// The index of that address among those of the app's instances. No slot of a member gets it.
pub const SERVICE_INDEX: u16 = 0;

/// An app as a service of its project.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProjectService {
    pub project: AppName,
    /// In lower case. The first is unique in the project.
    pub names: Vec<String>,
    pub process: ProcessName,
    /// The port for which the routing table lists the process's backends.
    pub port: Option<u16>,
}

impl ProjectService {
    /// The form in the routing table's protocols: JSON, and empty for `None`.
    pub fn encode(service: Option<&Self>) -> String {
        let json =
            service.map(|service| serde_json::to_string(service).expect("a service serializes to JSON"));
        json.unwrap_or_default()
    }

    pub fn decode(json: &str) -> Result<Option<Self>, serde_json::Error> {
        if json.is_empty() { Ok(None) } else { serde_json::from_str(json).map(Some) }
    }
}
