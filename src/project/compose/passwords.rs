//! Recognizes the passwords in a Compose project, so that they are stored as secrets.

use super::yaml::entries;
use super::{Outcome, Source, Target, names};
use crate::dotenv;
use nodectl_model::app::secret::VALUE_BYTES_MAX;
use nodectl_model::app::secret::passwords::{PASSWORD_BYTES_MIN, password_in};
use std::collections::BTreeSet;
use std::io;

impl Source {
    /// Makes a secret of each password among the variables, and of every variable or argument that contains one.
    pub fn encrypt_passwords(&mut self) {
        let given = self.variables.iter().map(|(name, value)| (name.as_str(), value.as_str()));
        let written = self.services().flat_map(|(_, service)| entries(&service["environment"]));
        let written = written.filter_map(|(name, value)| Some((name, value.as_str()?)));
        let passwords: BTreeSet<String> = given
            .chain(written)
            .filter_map(|(name, value)| password_in(name, value))
            .filter(|password| password.len() >= PASSWORD_BYTES_MIN)
            .map(str::to_owned)
            .collect();

        self.unencrypted = Some(Box::new(self.clone()));
        self.secret_values.extend(passwords);
        self.uses_placeholders = true;
    }

    /// For manifests that people commit: makes a secret of each password, and of everything that contains a value from
    /// outside the Compose files, whatever its name.
    ///
    /// A value that the files spell out is committed already, and may be a word such as `postgres`. Other variables and
    /// commands that contain it therefore stay readable.
    pub fn separate_private_values(&mut self) -> io::Result<()> {
        let written: String =
            self.files.iter().map(|file| dotenv::read_text(file)).collect::<io::Result<_>>()?;
        self.encrypt_passwords();

        let used = self.inputs.values.iter().filter(|(name, _)| *name != "COMPOSE_PROJECT_NAME");
        let mut values: Vec<String> = used.map(|(_, value)| value.clone()).collect();
        for (_, service) in self.services() {
            values.extend(
                entries(&service["environment"]).filter_map(|(_, value)| value.as_str()).map(str::to_owned),
            );
        }
        self.secret_values.extend(values);
        self.secret_values.retain(|value| !written.contains(value.as_str()));
        Ok(())
    }

    /// The report on a key of a build, if a conversion writes a password with it. `values` are names and texts.
    ///
    /// The values stay, because a name such as `PUBLIC_MAPS_KEY` also looks like that of a password.
    pub(super) fn report_build_passwords<'a>(
        &self,
        target: Target<'_>,
        values: impl IntoIterator<Item = (&'a str, &'a str)>,
    ) -> Outcome {
        let has_password =
            |(name, text): &(&str, &str)| password_in(name, text).is_some() || self.has_secret(text);
        let names: Vec<&str> = values.into_iter().filter(has_password).map(|(name, _)| name).collect();
        match target {
            Target::Import if !names.is_empty() => Outcome::Changed(format!(
                "{} may hold a password; move that to `secrets` in [build] before you commit the files",
                names.join(", ")
            )),
            _ => Outcome::Kept,
        }
    }

    /// The project before [`Self::encrypt_passwords`], as version 0.5 deployed it.
    pub fn unencrypted(&self) -> Option<&Source> {
        self.unencrypted.as_deref()
    }

    /// Keeps the variables encrypted that the running services have in these secrets. Otherwise a change of the rule
    /// would restart a service, and store its value unencrypted.
    pub fn keep_encrypted(&mut self, secrets: impl IntoIterator<Item = String>) {
        self.secrets_in_use.extend(secrets);
    }

    pub(super) fn is_secret_variable(&self, service: &str, name: &str, value: &str) -> bool {
        let is_password = self.unencrypted.is_some() && password_in(name, value).is_some();
        let secret = names::secret(&self.name, &format!("{service}/{name}"));
        let is_encrypted = self.secrets_in_use.contains(&secret) && !value.is_empty();
        (is_password || is_encrypted || self.has_secret(value)) && value.len() <= VALUE_BYTES_MAX
    }
}
