//! `secrets = ["tls-key", { name = "db-password", path = "/run/secrets/db" }]`: files of a process.

use super::Manifest;
use super::reader::{Field, Keys, ManifestError};
use crate::app::secret::{SECRETS_DIR, SecretFile, SecretRef};
use crate::ids::SecretName;
use crate::syntax::suggest::nearest;

const KEYS: Keys = Keys { known: &["name", "path", "mode", "user"], later: &[], elsewhere: &[] };
/// A process that needs more files than this should use a volume.
const FILES_MAX: usize = 100;

pub(super) fn read(field: &Field<'_>) -> Vec<SecretFile> {
    let mut files: Vec<SecretFile> = Vec::new();
    for element in field.elements() {
        let Some(file) = one(&element) else { continue };
        match files.iter().any(|known| known.file == file.file) {
            true => element.fail(format_args!("has two files {SECRETS_DIR}/{}", file.file)),
            false => files.push(file),
        }
    }

    if files.len() > FILES_MAX {
        field.fail(format_args!("has {} files; a process has at most {FILES_MAX}", files.len()));
    }
    files
}

fn one(field: &Field<'_>) -> Option<SecretFile> {
    if !field.is_table() {
        let name = field.secret()?;
        return Some(SecretFile::new(name.to_string(), SecretRef::newest(name)));
    }

    let section = field.section(field.inside(), "{ name = \"db-password\" }")?;
    section.check_keys(&KEYS);
    let Some(name) = section.get("name") else {
        section.fail(format!("a secret {} needs a name, such as \"db-password\"", section.place()));
        return None;
    };

    let name = name.secret()?;
    let file = match section.get("path") {
        None => name.to_string(),
        Some(path) => {
            let text = path.string("a path", "\"/run/secrets/db\"")?;
            let file = text.strip_prefix(SECRETS_DIR).and_then(|rest| rest.strip_prefix('/'));
            let is_plain = |file: &&str| {
                !matches!(*file, "" | "." | "..") && file.len() <= 255 && !file.contains(['/', '\0'])
            };
            let Some(file) = file.filter(is_plain) else {
                path.fail(format_args!(
                    "must be a file in {SECRETS_DIR}, such as \"{SECRETS_DIR}/db\"; it is {text:?}"
                ));
                return None;
            };

            file.to_owned()
        }
    };

    let mode = section.get("mode").and_then(|field| mode(&field));
    let user = section.get("user").and_then(|field| super::container::user(&field));
    Some(SecretFile { file, secret: SecretRef::newest(name), mode, user })
}

/// Always octal, as for chmod: `"0440"`, `0o440` and `440` are the same.
pub(super) fn mode(field: &Field<'_>) -> Option<u32> {
    let written = field.as_written();
    let digits = written.trim_matches(['"', '\'']).trim_start_matches("0o");
    let mode = u32::from_str_radix(digits, 8).ok().filter(|mode| *mode <= 0o777);
    if mode.is_none() {
        field.fail(format_args!("must be octal permissions, such as \"0440\"; it is {written}"));
    }
    mode
}

impl Manifest {
    /// The error for a referenced secret that does not exist. `known` lists the existing ones.
    pub fn unknown_secret<'a>(
        &self,
        secret: &SecretName,
        known: impl Iterator<Item = &'a SecretName>,
    ) -> ManifestError {
        let hint = match nearest(secret.as_str(), known.map(SecretName::as_str)) {
            Some(suggestion) => format!("did you mean {suggestion:?}?"),
            None => format!("set it with `nodectl secret set {secret}`"),
        };
        let (line, key) = match self.mentions.iter().find(|(name, ..)| name == secret) {
            Some((_, line, key)) => (*line, key.clone()),
            None => (1, String::new()),
        };
        let message = format!("refers to the secret {:?}, which does not exist: {hint}", secret.as_str());
        ManifestError { file: self.file.clone(), line, message: format!("{key:?} {message}"), key }
    }
}
