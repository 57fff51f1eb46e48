//! Reads a provider's credentials, in the files that its own tools write.

use crate::failure::Failure;
use crate::{input, terminal};
use anyhow::Context;
use std::io::{self, IsTerminal};
use std::path::Path;

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct TsigKey {
    pub name: String,
    pub algorithm: String,
    pub secret: String,
}

/// Reads `file`, else a prompt or standard input.
pub(super) fn read(file: Option<&Path>, subject: &str) -> anyhow::Result<String> {
    let text = match file {
        None if io::stdin().is_terminal() => {
            let typed = terminal::EchoGuard::enter()?.read(&format!("{subject} (not shown): "))?;
            String::from_utf8_lossy(&typed).into_owned()
        }
        _ => {
            let path = file.unwrap_or(Path::new("-"));
            let text = input::read_text(path, input::CREDENTIAL_BYTES_MAX);
            text.with_context(|| format!("could not read the {subject} from {}", path.display()))?
        }
    };

    match text.trim() {
        "" => Err(Failure::usage(format!("the {subject} is empty"))
            .hint("pass it on standard input, or with --secret-file FILE")
            .into()),
        text => Ok(text.to_owned()),
    }
}

/// The key in `file`, else a new one, which is also returned for display.
pub(super) fn signing_key(file: Option<&Path>) -> anyhow::Result<(String, Option<String>)> {
    if file.is_some() {
        return Ok((read(file, "signing key")?, None));
    }
    let key = format!("whsec_{}", data_encoding::BASE64.encode(&nodectl_base::clock::random_bytes::<32>()));
    Ok((key.clone(), Some(key)))
}

/// The token alone, or from a line such as certbot's `dns_cloudflare_api_token = TOKEN`.
pub(super) fn api_token(text: &str) -> String {
    let mut assignments = text
        .lines()
        .filter(|line| !line.trim_start().starts_with('#'))
        .filter_map(|line| line.split_once('='));
    let assigned = assignments.find(|(name, _)| name.trim().to_ascii_lowercase().ends_with("_token"));
    assigned.map_or(text, |(_, token)| token).trim().trim_matches(['"', '\'']).to_owned()
}

impl TsigKey {
    /// Reads the output of BIND's `tsig-keygen` or Knot's `keymgr -t`, `[ALGORITHM:]NAME:SECRET` as for
    /// `nsupdate -y`, or the secret alone. `name` selects among several keys.
    pub fn parse(text: &str, name: Option<&str>) -> Result<Self, Failure> {
        let mut keys = Self::all_in(text);
        let same = |one: &str, other: &str| {
            one.trim_end_matches('.').eq_ignore_ascii_case(other.trim_end_matches('.'))
        };
        if let Some(name) = name {
            keys.retain(|key| key.name.is_empty() || same(&key.name, name));
            keys.iter_mut().for_each(|key| key.name = name.to_owned());
        }

        let problem = match keys.pop() {
            None if name.is_some() => "the key file has no key with that name",
            None => "the key file has no TSIG key: expected the output of tsig-keygen or keymgr -t",
            Some(_) if !keys.is_empty() => "the key file has several keys: choose one with --key-name",
            Some(key) if key.name.is_empty() => "the key has no name: add --key-name",
            Some(key) => return Ok(key),
        };
        Err(Failure::usage(problem))
    }

    fn all_in(text: &str) -> Vec<Self> {
        // `//` can occur in base64, so it starts a comment only at the start of a line.
        let lines = text.lines().map(|line| line.split('#').next().unwrap_or_default().trim());
        let words: Vec<&str> = lines
            .filter(|line| !line.starts_with("// "))
            .flat_map(|line| line.split([' ', '\t', ';', '{', '}', '"', '\'']))
            .filter(|word| !word.is_empty())
            .collect();

        if let [only] = words[..] {
            let mut parts = only.rsplitn(3, ':').map(str::to_owned);
            let mut next = || parts.next().unwrap_or_default();
            return vec![Self { secret: next(), name: next(), algorithm: next() }];
        }

        let (mut keys, mut words) = (Vec::<Self>::new(), words.into_iter());
        while let Some(word) = words.next() {
            let mut value = || words.next().unwrap_or_default().to_owned();
            match (word, keys.last_mut()) {
                ("key" | "id:", _) => keys.push(Self { name: value(), ..Self::default() }),
                ("algorithm" | "algorithm:", Some(key)) => key.algorithm = value(),
                ("secret" | "secret:", Some(key)) => key.secret = value(),
                _ => {}
            }
        }
        keys.retain(|key| !key.secret.is_empty());
        keys
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_read_as_each_server_writes_it() {
        let bind = "key \"other\" {\r\n\talgorithm hmac-sha1;\n\tsecret \"eA==\";\n};\n// The cluster.\n\
            key \"nodectl.\" { algorithm hmac-sha512; secret \"c2//ZXQ=\"; };";
        let knot = "# hmac-sha512:nodectl:c2//ZXQ=\nkey:\n  - id: nodectl\n    algorithm: hmac-sha512\n    \
            secret: c2//ZXQ=\nacl:\n  - id: update\n    key: nodectl\n";
        for (text, name, algorithm) in [
            (bind, Some("nodectl"), "hmac-sha512"),
            (knot, None, "hmac-sha512"),
            ("hmac-sha512:nodectl:c2//ZXQ=", None, "hmac-sha512"),
            ("nodectl:c2//ZXQ=", None, ""),
            ("c2//ZXQ=", Some("nodectl"), ""),
        ] {
            let expected =
                TsigKey { name: "nodectl".into(), algorithm: algorithm.into(), secret: "c2//ZXQ=".into() };
            assert_eq!(TsigKey::parse(text, name).ok(), Some(expected), "{text}");
        }
        assert!(TsigKey::parse(bind, None).is_err() && TsigKey::parse("c2//ZXQ=", None).is_err());
    }

    #[test]
    fn a_token_is_read_alone_or_from_an_assignment() {
        for text in
            ["abc-123", "# Cloudflare\ndns_cloudflare_api_token = abc-123", "CF_DNS_API_TOKEN=\"abc-123\""]
        {
            assert_eq!(api_token(text), "abc-123");
        }
    }
}
