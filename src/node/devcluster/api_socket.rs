//! `DIR/api.sock`: forwards each connection to the API of a live server, so that the CLI keeps
//! working when `chaos` takes a node away.

use super::client;
use super::machine::{Machine, State};
use nodectl_base::background;
use std::time::Duration;
use tokio::net::{UnixListener, UnixStream};

pub const NAME: &str = "api.sock";
/// Delay after a failed accept, such as a brief shortage of file descriptors.
const RETRY: Duration = Duration::from_millis(50);

/// Forwards connections for as long as it is polled.
pub async fn run(listener: UnixListener, machines: Vec<Machine>) {
    loop {
        match listener.accept().await {
            Ok((client, _)) => drop(background::spawn(forward(client, candidates(&machines)))),
            Err(error) => {
                tracing::warn!(%error, "could not accept an API connection");
                tokio::time::sleep(RETRY).await;
            }
        }
    }
}

/// Running machines, those with the fewest cut links first: they are on a partition's larger side.
fn candidates(machines: &[Machine]) -> Vec<Machine> {
    let mut running: Vec<Machine> =
        machines.iter().filter(|machine| machine.state() == State::Running).cloned().collect();
    running.sort_by_cached_key(|machine| {
        let is_cut = |other: &&Machine| {
            machine.cuts().contains(&other.address) || other.cuts().contains(&machine.address)
        };
        machines.iter().filter(is_cut).count()
    });
    running
}

async fn forward(mut client: UnixStream, candidates: Vec<Machine>) {
    for machine in candidates {
        if let Ok(mut server) = client::connect(&machine.socket()).await {
            // Either side reports a broken connection itself.
            let _ = tokio::io::copy_bidirectional(&mut client, &mut server).await;
            return;
        }
    }
}
