//! Parses SSH public keys.

use super::Error;
use nodectl_model::syntax::text::without_mark;
use russh::keys::{Algorithm, HashAlg, PublicKey};

/// `SHA256:…`, as `ssh-keygen -l` prints it.
pub fn fingerprint(key: &PublicKey) -> String {
    key.fingerprint(HashAlg::Sha256).to_string()
}

/// Parses one key per line, as in a `.pub` file. Returns each fingerprint with the key's comment.
pub fn parse(text: &str) -> Result<Vec<(String, String)>, Error> {
    let lines = without_mark(text).split(['\r', '\n']).map(str::trim);
    let keys = lines.filter(|line| !line.is_empty() && !line.starts_with('#')).map(parse_line);
    let keys = keys.collect::<Result<Vec<_>, _>>()?;
    if keys.is_empty() {
        return Err(Error::Refused("the file contains no public key".into()));
    }
    Ok(keys)
}

fn parse_line(line: &str) -> Result<(String, String), Error> {
    let words: Vec<&str> = line.split_whitespace().collect();
    let (key, comment) = words.split_at(words.len().min(2));
    let key = PublicKey::from_openssh(&key.join(" ")).map_err(|error| {
        Error::Refused(format!("invalid public key ({error}): expected lines such as \"ssh-ed25519 AAAA… comment\", without options"))
    })?;
    if key.algorithm() == Algorithm::Dsa {
        return Err(Error::Refused(
            "DSA keys are not supported: create one with `ssh-keygen -t ed25519`".into(),
        ));
    }

    Ok((fingerprint(&key), comment.join(" ")))
}
