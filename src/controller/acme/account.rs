//! The cluster's account at a CA: registered on first use, then kept encrypted in the state.

use super::http::{Client, RetryAfter};
use super::{Error, Issuer};
use instant_acme::{Account, NewAccount};
use nodectl_model::app::secret::SecretValue;
use nodectl_model::cluster::settings::SettingWrite;
use nodectl_model::ingress::options::IngressOption;

impl Issuer {
    /// Loads or registers the account at `directory`, and keeps its contact address current.
    pub(super) async fn account(&self, directory: &str, retry_after: RetryAfter) -> Result<Account, Error> {
        let _guard = self.account_lock.lock().await;
        let (state, key) = (self.raft.view().state, account_key(directory));
        let client = Client::new(IngressOption::AcmeCa.get(&state), retry_after)?;
        let builder = Account::builder_with_http(Box::new(client));
        let mailto = IngressOption::AcmeEmail.get(&state).map(|email| format!("mailto:{email}"));
        let contact: Vec<&str> = mailto.as_deref().into_iter().collect();

        let stored = self.vault.open_setting(&state, &key).ok();
        let stored = stored.and_then(|secret| Some((serde_json::from_slice(secret.expose()).ok()?, secret)));
        let (account, secret) = match stored {
            Some((credentials, secret)) => {
                let account = builder.from_credentials(credentials).await?;
                if state.setting(&key).is_some_and(|setting| setting.value == contact.concat()) {
                    return Ok(account);
                }
                self.check_account(directory, account.update_contacts(&contact).await).await?;
                (account, secret)
            }
            None => {
                let new = NewAccount {
                    contact: &contact,
                    terms_of_service_agreed: true,
                    only_return_existing: false,
                };
                let (account, credentials) = builder.create(&new, directory.to_owned(), None).await?;
                let json = serde_json::to_vec(&credentials).map_err(instant_acme::Error::from)?;
                (account, SecretValue::new(json))
            }
        };

        let write = SettingWrite::set(&key, contact.concat()).with_secret(secret);
        self.write(vec![write.if_version(state.setting_version(&key))]).await?;
        Ok(account)
    }

    /// Passes `result` on. If the CA no longer knows the account, forgets it, so that the next
    /// attempt registers a new one.
    pub(super) async fn check_account<T>(
        &self,
        directory: &str,
        result: Result<T, instant_acme::Error>,
    ) -> Result<T, Error> {
        match result {
            Err(instant_acme::Error::Api(problem))
                if problem.r#type.as_ref().is_some_and(|kind| kind.ends_with(":accountDoesNotExist")) =>
            {
                self.write(vec![SettingWrite::remove(account_key(directory))]).await?;
                Err(Error::Interrupted(
                    "the CA no longer knows the account; a new one will be registered".into(),
                ))
            }
            other => Ok(other?),
        }
    }
}

fn account_key(directory: &str) -> String {
    format!("acme/account/{}", blake3::hash(directory.as_bytes()))
}
