//! The cluster's account at a CA: registered when the CA is chosen or first used, kept encrypted
//! in the state, and replaced when the CA has deactivated or forgotten it.

use super::http::{Client, Hints};
use super::{Error, Issuer};
use crate::vault::Vault;
use instant_acme::{Account, AccountBuilder, ExternalAccountKey, NewAccount};
use nodectl_base::background;
use nodectl_model::ClusterState;
use nodectl_model::app::secret::SecretValue;
use nodectl_model::cluster::settings::SettingWrite;
use nodectl_model::ingress::options::IngressOption;
use std::sync::Arc;
use tokio_util::task::AbortOnDropHandle;

/// A CA that refuses every account must not make the cluster register them without end. Let's Encrypt
/// allows ten in three hours.
const REPLACEMENTS_PER_HOUR_MAX: usize = 3;
const HOUR_MS: u64 = 3_600_000;

/// The URL of the account in use at `directory`; `None` until it is registered.
pub fn account_url(vault: &Vault, state: &ClusterState, directory: &str) -> Option<String> {
    #[derive(serde::Deserialize)]
    struct Credentials {
        id: String,
    }

    let secret = vault.open_setting(state, &account_key(state, directory)).ok()?;
    serde_json::from_slice::<Credentials>(secret.expose()).ok().map(|credentials| credentials.id)
}

/// Registers the account as soon as an operator chooses a CA, because a CAA record that names the account
/// has to exist before the first order. There is no retry: an order tries again, and reports its errors.
pub(super) async fn register_when_chosen(issuer: &Arc<Issuer>) {
    let versions = |state: &ClusterState| {
        [IngressOption::AcmeDirectory, IngressOption::AcmeCa, IngressOption::AcmeEabKid]
            .map(|option| state.setting_version(option.key()))
    };
    let mut views = issuer.raft.subscribe().relaxed();
    let mut seen = versions(&issuer.raft.view().state);
    let mut _registration = None;

    while let Ok((view, _)) = views.changed().await {
        let current = versions(&view.state);
        if std::mem::replace(&mut seen, current) == current {
            continue;
        }

        _registration = IngressOption::AcmeDirectory.get(&view.state).map(|directory| {
            let (issuer, directory) = (Arc::clone(issuer), directory.to_owned());
            AbortOnDropHandle::new(background::spawn(async move {
                if let Err(error) = issuer.account(&directory, Hints::default()).await {
                    tracing::warn!(directory, %error, "could not register an ACME account");
                }
            }))
        });
    }
}

/// The times at which this leader discarded an account.
#[derive(Default)]
pub(super) struct Replacements(Vec<u64>);

impl Replacements {
    /// Counts one, unless there were too many in the last hour.
    fn try_add(&mut self, now_ms: u64) -> bool {
        self.0.retain(|at_ms| at_ms + HOUR_MS > now_ms);
        let is_allowed = self.0.len() < REPLACEMENTS_PER_HOUR_MAX;
        self.0.extend(is_allowed.then_some(now_ms));
        is_allowed
    }
}

impl Issuer {
    /// Loads or registers the account at `directory`.
    pub(super) async fn account(&self, directory: &str, hints: Hints) -> Result<Account, Error> {
        let _guard = self.account_lock.lock().await;
        let state = self.raft.view().state;
        let client = Client::new(directory, IngressOption::AcmeCa.get(&state), hints)?;
        let builder = Account::builder_with_http(Box::new(client));

        let stored = self.vault.open_setting(&state, &account_key(&state, directory)).ok();
        match stored.and_then(|secret| serde_json::from_slice(secret.expose()).ok()) {
            Some(credentials) => Ok(builder.from_credentials(credentials).await?),
            None => self.register(builder, &state, directory).await,
        }
    }

    /// Sends the contact address to the CA if it has changed.
    pub(super) async fn update_contact(&self, directory: &str, account: &Account) -> Result<(), Error> {
        let _guard = self.account_lock.lock().await;
        let state = self.raft.view().state;
        let (key, contact) = (account_key(&state, directory), contact(&state));
        let is_outdated = state.setting(&key).is_some_and(|setting| setting.value != contact.concat());
        let Some(secret) = self.vault.open_setting(&state, &key).ok().filter(|_| is_outdated) else {
            return Ok(());
        };

        account.update_contacts(&as_strs(&contact)).await?;
        let write = SettingWrite::set(&key, contact.concat()).with_secret(secret);
        Ok(self.write(vec![write.if_version(state.setting_version(&key))]).await?)
    }

    /// Returns the error to record for a failed attempt. If the cause is that `account` is no longer
    /// valid, discards it, so that the next attempt registers a new one.
    pub(super) async fn check_account(&self, directory: &str, account: &Account, error: Error) -> Error {
        let Error::Unauthorized { detail, blames_account } = &error else { return error };
        if !blames_account && !self.is_refused(account).await {
            return error;
        }

        let mut replacements = self.account_lock.lock().await;
        let state = self.raft.view().state;
        // A concurrent order may have replaced it already.
        if account_url(&self.vault, &state, directory).as_deref() == Some(account.id()) {
            if !replacements.try_add(self.raft.now().unix_ms) {
                return error;
            }

            tracing::warn!(account = account.id(), detail, "replacing the ACME account");
            let key = account_key(&state, directory);
            let remove = SettingWrite::remove(&key).if_version(state.setting_version(&key));
            if let Err(error) = self.write(vec![remove]).await {
                return error.into();
            }
        }

        Error::AccountDiscarded(detail.clone())
    }

    /// Whether the CA also refuses a request about the account itself. `unauthorized` has other causes,
    /// and each CA has its own words for a deactivated account (RFC 8555 §7.3.6).
    async fn is_refused(&self, account: &Account) -> bool {
        let contact = contact(&self.raft.view().state);
        let result = account.update_contacts(&as_strs(&contact)).await;
        matches!(result.map_err(Error::from), Err(Error::Unauthorized { .. }))
    }

    async fn register(
        &self,
        builder: AccountBuilder,
        state: &ClusterState,
        directory: &str,
    ) -> Result<Account, Error> {
        let (contact, binding) = (contact(state), self.external_account(state)?);
        let addresses = as_strs(&contact);
        let new =
            NewAccount { contact: &addresses, terms_of_service_agreed: true, only_return_existing: false };
        let (account, credentials) = builder.create(&new, directory.to_owned(), binding.as_ref()).await?;

        let key = account_key(state, directory);
        let json = serde_json::to_vec(&credentials).map_err(instant_acme::Error::from)?;
        let write = SettingWrite::set(&key, contact.concat()).with_secret(SecretValue::new(json));
        self.write(vec![write.if_version(state.setting_version(&key))]).await?;
        tracing::info!(account = account.id(), "registered an ACME account");

        Ok(account)
    }

    /// The external account binding (RFC 8555 §7.3.4), if one is configured.
    fn external_account(&self, state: &ClusterState) -> Result<Option<ExternalAccountKey>, Error> {
        let Some(id) = IngressOption::AcmeEabKid.get(state) else { return Ok(None) };
        let secret = self.vault.open_setting(state, IngressOption::AcmeEabKid.key()).map_err(|error| {
            Error::Interrupted(format!("could not decrypt the key of the external account: {error}"))
        })?;
        Ok(Some(ExternalAccountKey::new(id.to_owned(), secret.expose())))
    }
}

/// An account cannot be bound after its registration, so each external account has its own.
fn account_key(state: &ClusterState, directory: &str) -> String {
    let identity = match IngressOption::AcmeEabKid.get(state) {
        Some(id) => format!("{directory}\n{id}"),
        None => directory.to_owned(),
    };
    format!("acme/account/{}", blake3::hash(identity.as_bytes()))
}

fn contact(state: &ClusterState) -> Vec<String> {
    IngressOption::AcmeEmail.get(state).map(|email| format!("mailto:{email}")).into_iter().collect()
}

fn as_strs(strings: &[String]) -> Vec<&str> {
    strings.iter().map(String::as_str).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn at_most_three_accounts_are_replaced_in_an_hour() {
        let mut replacements = Replacements::default();
        let allowed = [0, 1, 2, 3, HOUR_MS - 1, HOUR_MS].map(|now_ms| replacements.try_add(now_ms));
        assert_eq!(allowed, [true, true, true, false, false, true]);
    }
}
