//! Lets containers through firewalld, by putting the bridge into its `trusted` zone as Podman does. The node's own
//! tables still filter the same packets.
//!
//! Only firewalld's runtime configuration changes. Its state is read from its nftables table, because
//! `firewall-cmd` takes most of a second to start. `foreign` covers firewalld's iptables backend.

use crate::network::Warning;
use crate::network::netlink::Socket;
use crate::network::nft::{self, Family, ListedRule};
use std::io;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

const TABLE: &str = "firewalld";
/// `firewall-cmd` waits for a firewalld that is still starting.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);

/// How firewalld treats a bridge.
#[derive(Debug, PartialEq, Eq)]
enum Binding {
    NotRunning,
    Trusted,
    /// In no zone, so the default zone rejects its traffic.
    Unbound,
    /// The administrator chose another zone, which is left alone.
    OtherZone,
}

/// Puts the bridge into the trusted zone if it is in none. Returns the problem that remains, if any.
pub fn admit(bridge: &str) -> io::Result<Option<Warning>> {
    let binding = read_binding(bridge)?;
    if binding != Binding::Unbound {
        return Ok(warning(&binding, bridge));
    }

    match firewall_cmd(&format!("--add-interface={bridge}")) {
        Ok(()) => Ok(None),
        Err(error) => Ok(Some(Warning {
            message: format!(
                "firewalld blocks containers, and firewall-cmd failed ({error}); run: {}",
                fix(bridge)
            ),
        })),
    }
}

/// Like [`admit`], but changes nothing.
pub fn inspect(bridge: &str) -> io::Result<Option<Warning>> {
    Ok(warning(&read_binding(bridge)?, bridge))
}

/// Undoes [`admit`]. A failure leaves only the name of a deleted link in the zone, until firewalld restarts.
pub fn dismiss(bridge: &str) {
    if read_binding(bridge).is_ok_and(|binding| binding == Binding::Trusted) {
        _ = firewall_cmd(&format!("--remove-interface={bridge}"));
    }
}

fn read_binding(bridge: &str) -> io::Result<Binding> {
    Ok(binding(&nft::rules(&mut Socket::netfilter()?, Family::Inet as u8, TABLE)?, bridge))
}

/// firewalld dispatches with rules such as `iifname "NAME" goto filter_FWD_trusted`.
fn binding(rules: &[ListedRule], bridge: &str) -> Binding {
    let name = format!("{bridge}\0");
    let mut of_bridge = rules.iter().filter(|rule| rule.mentions(&name)).peekable();
    match of_bridge.peek() {
        None if rules.is_empty() => Binding::NotRunning,
        None => Binding::Unbound,
        Some(_) => match of_bridge.any(|rule| rule.mentions("_trusted\0")) {
            true => Binding::Trusted,
            false => Binding::OtherZone,
        },
    }
}

fn warning(binding: &Binding, bridge: &str) -> Option<Warning> {
    matches!(binding, Binding::Unbound | Binding::OtherZone).then(|| Warning {
        message: format!(
            "firewalld may block containers, because {bridge} is not in its trusted zone; run: {}",
            fix(bridge)
        ),
    })
}

fn fix(bridge: &str) -> String {
    let change = format!("--zone=trusted --change-interface={bridge}");
    format!("firewall-cmd {change} && firewall-cmd --permanent {change}")
}

fn firewall_cmd(action: &str) -> io::Result<()> {
    let mut command = Command::new("firewall-cmd");
    command.args(["--quiet", "--zone=trusted", action]);
    let mut child = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;

    let deadline = Instant::now() + COMMAND_TIMEOUT;
    while Instant::now() < deadline {
        match child.try_wait()? {
            Some(status) if status.success() => return Ok(()),
            Some(status) => return Err(io::Error::other(status.to_string())),
            None => std::thread::sleep(Duration::from_millis(20)),
        }
    }

    child.kill()?;
    child.wait()?;
    Err(io::ErrorKind::TimedOut.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zone_of_the_bridge_is_read_from_the_dispatch_rules() {
        for (rules, expected) in [
            (&[][..], Binding::NotRunning),
            (&["filter_FWD_public\0"], Binding::Unbound),
            (&["ndctl-ab\0filter_FWD_trusted\0"], Binding::Unbound),
            (&["eth0\0ndctl-a\0filter_FWD_public\0", "ndctl-a\0filter_FWD_trusted\0"], Binding::Trusted),
            (&["ndctl-a\0filter_FWD_untrusted\0", "eth1\0filter_FWD_trusted\0"], Binding::OtherZone),
        ] {
            let rule =
                |text: &&str| ListedRule { chain: String::new(), expressions: text.as_bytes().to_vec() };
            assert_eq!(binding(&Vec::from_iter(rules.iter().map(rule)), "ndctl-a"), expected, "{rules:?}");
        }
    }
}
