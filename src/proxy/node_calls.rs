//! Serves the node's own connections to apps, such as those of a log sink. `control/dialer.rs` opens them.
//!
//! They arrive at the listener for containers, from a loopback address. A preamble takes the place of the source
//! address and the original destination, and carries the node's key, since any user of the host could connect.

use super::worker::Worker;
use super::{direct, inside, stream};
use nodectl_model::ids::{InstanceId, NodeId};
use nodectl_model::routes::policy::Caller;
use nodectl_model::sign_in::signed::Key;
use serde::{Deserialize, Serialize};
use std::io;
use std::net::SocketAddrV4;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// The node sends it at once, but may be short of CPU.
const PREAMBLE_TIMEOUT: Duration = Duration::from_secs(3);
const PREAMBLE_BYTES_MAX: u32 = 4096;

/// JSON after its length. The proxy accepts it with one byte.
#[derive(Serialize, Deserialize)]
pub struct Preamble {
    pub key: Key,
    pub to: Destination,
    pub is_quiet: bool,
}

#[derive(Serialize, Deserialize)]
pub enum Destination {
    /// An address that a container could connect to.
    Address {
        address: SocketAddrV4,
        caller: Arc<Caller>,
    },
    Instance {
        id: InstanceId,
        node: NodeId,
        port: u16,
    },
}

impl Preamble {
    pub fn encode(&self) -> Vec<u8> {
        let json = serde_json::to_vec(self).expect("a preamble serializes to JSON");
        [&(json.len() as u32).to_be_bytes()[..], &json[..]].concat()
    }
}

pub fn take(worker: &Rc<Worker>, mut client: TcpStream) {
    worker.spawn_connection(|registration, watched, _| async move {
        watched.becomes_raw();
        let worker = &registration.worker;
        let Ok(Ok(preamble)) = tokio::time::timeout(PREAMBLE_TIMEOUT, admit(worker, &mut client)).await
        else {
            return stream::cut(&client);
        };

        match preamble.to {
            Destination::Address { address, caller } => {
                inside::take_from_node(worker, client, address, caller, preamble.is_quiet);
            }
            Destination::Instance { id, node, port } => {
                stream::resets_when_dropped(&client);
                direct::carry(worker, client, (id, node), port, None).await;
            }
        }
    });
}

async fn admit(worker: &Worker, client: &mut TcpStream) -> io::Result<Preamble> {
    let length = client.read_u32().await?;
    if length > PREAMBLE_BYTES_MAX {
        return Err(io::ErrorKind::InvalidData.into());
    }
    let mut json = vec![0; length as usize];
    client.read_exact(&mut json).await?;

    let preamble: Preamble = serde_json::from_slice(&json)?;
    if !worker.edge().is_node_key(&preamble.key) {
        return Err(io::ErrorKind::PermissionDenied.into());
    }
    client.write_u8(1).await?;
    Ok(preamble)
}
