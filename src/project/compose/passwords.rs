//! Recognizes the passwords in a Compose project, so that they are stored as secrets.

use super::Source;
use super::yaml::entries;
use nodectl_model::app::secret::VALUE_BYTES_MAX;
use std::collections::BTreeSet;

/// A shorter value occurs in other text by chance.
pub(super) const PASSWORD_BYTES_MIN: usize = 6;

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

    /// The project before [`Self::encrypt_passwords`], as version 0.5 deployed it.
    pub fn unencrypted(&self) -> Option<&Source> {
        self.unencrypted.as_deref()
    }

    pub(super) fn is_secret_variable(&self, name: &str, value: &str) -> bool {
        let is_password = self.unencrypted.is_some() && password_in(name, value).is_some();
        (is_password || self.has_secret(value)) && value.len() <= VALUE_BYTES_MAX
    }
}

pub(super) fn suggests_password(name: &str) -> bool {
    let name = name.to_uppercase();
    ["PASS", "SECRET", "KEY", "TOKEN", "SALT", "JWT", "BASE64", "SERVICE_HEX"]
        .iter()
        .any(|word| name.contains(word))
}

/// The whole value if its name suggests a password, or else the password of a URL.
pub(crate) fn password_in<'a>(name: &str, value: &'a str) -> Option<&'a str> {
    let is_switch =
        ["", "0", "1", "true", "false", "yes", "no"].iter().any(|it| it.eq_ignore_ascii_case(value));
    let is_path = ["_FILE", "_PATH", "_DIR"].iter().any(|end| name.ends_with(end));
    if suggests_password(name) && !is_switch && !is_path {
        return Some(value);
    }

    let authority = value.split_once("://")?.1.split('/').next()?;
    let (_, password) = authority.rsplit_once('@')?.0.split_once(':')?;
    (!password.is_empty()).then_some(password)
}
