//! The gate between a cluster and the outside world. It is closed in a rehearsal: a copy that
//! `nodectl cluster restore --read-only` made, whose state names production's DNS zone, addresses, receivers and store.
//!
//! A new feature is behind the gate unless it opts out:
//!
//! - a leader loop does not run in a rehearsal (`controller::leader`);
//! - the vault does not decrypt a setting's credentials ([`ClusterState::may_open_setting`]);
//! - the backup store refuses every change ([`ClusterState::backup_store`]);
//! - the firewall keeps apps and their tasks inside the cluster ([`ClusterState::egress_ranges`]).
//!
//! A request that acts at once calls [`ClusterState::check_outside_effect`]. `tests/tidy.rs` fails for code that
//! opens a connection without being listed there.

use super::condition::{Condition, Kind};
use super::settings::SettingChange;
use crate::command::Rejection;
use crate::state::ClusterState;

/// Present only in a rehearsal.
pub(crate) const REHEARSAL_KEY: &str = "cluster/rehearsal";
/// The CIDR group of each tenant that has the only outside networks which its apps reach in a rehearsal.
pub const REHEARSAL_GROUP: &str = "rehearsal";

/// The settings whose secrets only serve clients, or read from elsewhere.
const READABLE_IN_REHEARSAL: [&str; 10] = [
    crate::backup::project::CONTENT,
    crate::backup::source::SOURCES,
    crate::operation::DATA,
    crate::ingress::certificates::CERTIFICATES,
    crate::sign_in::PROVIDER,
    crate::backup::STORE_KEY,
    crate::backup::PASSWORD_KEY,
    crate::backup::built_in::PASSWORD_KEY,
    "registry/login/",
    "registry/tenant-login/",
];

/// The change that makes a cluster a rehearsal, or production.
pub fn set_rehearsal<S>(is_rehearsal: bool) -> SettingChange<S> {
    if is_rehearsal { SettingChange::set(REHEARSAL_KEY, "") } else { SettingChange::remove(REHEARSAL_KEY) }
}

impl ClusterState {
    pub fn is_rehearsal(&self) -> bool {
        self.settings.contains_key(REHEARSAL_KEY)
    }

    /// `effect` completes the sentence "a rehearsal does not ...".
    ///
    /// # Errors
    /// The cluster is a rehearsal.
    pub fn check_outside_effect(&self, effect: &str) -> Result<(), Rejection> {
        if !self.is_rehearsal() {
            return Ok(());
        }
        Err(Rejection::Conflict(format!(
            "this cluster is a rehearsal, so it does not {effect}: `nodectl backups set --take-over` makes it \
             production"
        )))
    }

    /// Whether the secret of the setting `key` may be used.
    pub fn may_open_setting(&self, key: &str) -> bool {
        !self.is_rehearsal() || READABLE_IN_REHEARSAL.iter().any(|prefix| key.starts_with(prefix))
    }

    pub(super) fn rehearsal_condition(&self) -> Option<Condition> {
        let message = "this cluster is a rehearsal: it makes no backups, runs no jobs, sends no alerts or logs, \
                       blocks its apps' egress, and leaves DNS, floating addresses, certificates and forges alone";
        self.is_rehearsal().then(|| Condition {
            kind: Kind::Rehearsal,
            node: None,
            app: None,
            message: message.to_owned(),
            alert_message: None,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rehearsal_opens_no_credentials_but_the_listed_ones() {
        let keys = ["ingress/cert/acme/a.test", "backup/store", "alert/receiver/pager", "future/feature"];
        let mut state = ClusterState::default();

        state.change_settings(&[set_rehearsal(true)]).unwrap();
        assert_eq!(keys.map(|key| state.may_open_setting(key)), [true, true, false, false]);

        state.change_settings(&[set_rehearsal(false)]).unwrap();
        assert_eq!(keys.map(|key| state.may_open_setting(key)), [true; 4]);
    }
}
