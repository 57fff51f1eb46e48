//! Notices that the host has lost the address that its node advertises.
//!
//! Behind NAT the host never has that address. A file therefore records the address once the host has had it.

use std::fs;
use std::io::ErrorKind;
use std::net::{IpAddr, UdpSocket};
use std::path::Path;

const FILE: &str = "host-address";

/// Records `advertised` if the host has it.
pub(super) fn remember(data_dir: &Path, advertised: IpAddr) {
    if !is_remembered(data_dir, advertised)
        && UdpSocket::bind((advertised, 0)).is_ok()
        && let Err(error) = fs::write(data_dir.join(FILE), advertised.to_string())
    {
        tracing::debug!(%error, "could not record this host's address");
    }
}

/// The text of the `address-changed` finding, if the address is gone.
pub(super) fn finding(data_dir: &Path, advertised: IpAddr) -> Option<String> {
    let is_absent =
        UdpSocket::bind((advertised, 0)).is_err_and(|error| error.kind() == ErrorKind::AddrNotAvailable);
    (is_absent && is_remembered(data_dir, advertised))
        .then(|| format!("advertises {advertised}, but its host no longer has that address"))
}

fn is_remembered(data_dir: &Path, address: IpAddr) -> bool {
    fs::read_to_string(data_dir.join(FILE)).is_ok_and(|text| text == address.to_string())
}
