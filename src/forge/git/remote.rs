//! The repository that a server fetches from: its URL, its credentials and the ref, checked before git sees them.

use super::Error;
use zeroize::Zeroizing;

/// Bitbucket needs this name with a token. GitHub, GitLab and Gitea accept any.
const TOKEN_USER: &str = "x-token-auth";
const TEXT_BYTES_MAX: usize = 2048;

pub struct Remote {
    /// `SCHEME://HOST[:PORT]`, or the part of an SSH URL before its path.
    pub origin: String,
    pub host: String,
    pub port: u16,
    /// Without credentials.
    pub url: String,
    pub reference: String,
    /// In the format of git's credential helpers.
    pub credentials: Option<Zeroizing<String>>,
}

impl Remote {
    /// Errors never quote `url` or `token`, since either may hold a password.
    pub fn parse(url: &str, reference: &str, token: &str) -> Result<Self, Error> {
        let refuse = |reason: &str| Error::Refused(reason.to_owned());
        let (url, reference, token) = (url.trim(), reference.trim(), token.trim());
        if [url, reference, token].iter().any(|text| text.len() > TEXT_BYTES_MAX) {
            return Err(refuse("the URL, the ref and the token may each have at most 2048 bytes"));
        }

        let (scheme, rest) = match url.split_once("://") {
            Some((scheme, rest)) => (scheme.to_ascii_lowercase(), rest),
            None if url.contains('@') || url.starts_with(['/', '.']) => (String::new(), url),
            None => ("https".to_owned(), url),
        };
        let default_port: u16 = match scheme.as_str() {
            "https" => 443,
            "http" => 80,
            _ => {
                return Err(refuse(
                    "the repository must be an https or http URL; a server has no SSH key, so give a token for a private one",
                ));
            }
        };

        let (authority, path) = rest.split_once('/').unwrap_or((rest, ""));
        let (user_info, address) = authority.rsplit_once('@').unwrap_or(("", authority));
        let path = path.split(['?', '#']).next().unwrap_or_default();
        let (host, port) = host_and_port(address, default_port)
            .filter(|_| !path.contains(|c: char| c.is_control() || c.is_whitespace()))
            .ok_or_else(|| {
                refuse("invalid repository URL: use one such as https://example.com/team/shop.git")
            })?;

        let in_url = percent_encoding::percent_decode_str(user_info).decode_utf8_lossy();
        let token: &str = if token.is_empty() { &in_url } else { token };
        let origin = format!("{scheme}://{}", address.to_ascii_lowercase());
        Ok(Self {
            url: format!("{origin}/{path}"),
            origin,
            host,
            port,
            reference: checked_reference(reference)?,
            credentials: credentials(token)?,
        })
    }

    /// Reads `ssh://[USER@]HOST[:PORT]/PATH` or `USER@HOST:PATH`. Returns `None` for any other form.
    pub fn parse_ssh(url: &str, reference: &str) -> Result<Option<Self>, Error> {
        let url = url.trim();
        let (authority, path, separator) = match url.split_once("://") {
            Some(("ssh" | "git+ssh", rest)) => {
                let (authority, path) = rest.split_once('/').unwrap_or((rest, ""));
                (authority, path, '/')
            }
            None => match url.split_once(':').filter(|(authority, _)| authority.contains('@')) {
                Some((authority, path)) => (authority, path, ':'),
                None => return Ok(None),
            },
            Some(_) => return Ok(None),
        };

        // None of the parts may look like an option to ssh.
        let is_plain = |text: &str| {
            !text.is_empty()
                && !text.starts_with('-')
                && text.chars().all(|c| c.is_ascii_alphanumeric() || "._-/~+".contains(c))
        };
        let (user, address) = authority.rsplit_once('@').unwrap_or(("git", authority));
        let is_valid =
            is_plain(user) && is_plain(path) && !address.starts_with('-') && url.len() <= TEXT_BYTES_MAX;
        let (host, port) = host_and_port(address, 22).filter(|_| is_valid).ok_or_else(|| {
            Error::Refused("invalid repository URL: use one such as git@example.com:team/shop.git".into())
        })?;

        let scheme = if separator == '/' { "ssh://" } else { "" };
        let origin = format!("{scheme}{user}@{}", address.to_ascii_lowercase());
        let (url, reference) = (format!("{origin}{separator}{path}"), checked_reference(reference.trim())?);
        Ok(Some(Self { origin, host, port, url, reference, credentials: None }))
    }

    /// The repository that `url` in this one's `.gitmodules` names. It has this one's credentials only at the same origin.
    ///
    /// An SSH URL is written for a developer's key, so it is reached like this repository if it has the same host, and
    /// otherwise over HTTPS.
    pub(super) fn submodule(&self, url: &str, commit: &str) -> Result<Self, Error> {
        let (prefix, own_path) = self.url.split_at(self.origin.len() + 1);
        let url = if url.starts_with("./") || url.starts_with("../") {
            format!("{prefix}{}", resolve(own_path, url)?)
        } else if let Some(ssh) = Self::parse_ssh(url, commit)? {
            let path = &ssh.url[ssh.origin.len() + 1..];
            if ssh.host == self.host {
                // A forge may be served below a path, which its SSH URLs lack. It ends before the owner's name.
                let owner = path.split('/').next().unwrap_or_default();
                let base = own_path.split_once(&format!("/{owner}/")).filter(|_| !self.origin.contains('@'));
                let base = base.filter(|_| !own_path.starts_with(&format!("{owner}/")));
                format!("{prefix}{}{path}", base.map_or_else(String::new, |(base, _)| format!("{base}/")))
            } else {
                format!("{}/{path}", ssh.web_origin())
            }
        } else {
            url.strip_prefix("git://").unwrap_or(url).to_owned()
        };

        let mut remote = Self::parse_ssh(&url, commit)?.map_or_else(|| Self::parse(&url, commit, ""), Ok)?;
        if remote.origin == self.origin && self.credentials.is_some() {
            remote.credentials.clone_from(&self.credentials);
        }
        Ok(remote)
    }

    /// The origin, or for an SSH URL that of HTTPS on its host.
    pub(super) fn web_origin(&self) -> String {
        if !self.origin.contains('@') {
            self.origin.clone()
        } else if self.host.contains(':') {
            format!("https://[{}]", self.host)
        } else {
            format!("https://{}", self.host)
        }
    }

    /// The user and the password.
    pub(super) fn login(&self) -> Option<(&str, &str)> {
        self.credentials.as_ref()?.strip_prefix("username=")?.trim_end_matches('\n').split_once("\npassword=")
    }

    /// The part of the URL after the host, without `.git`: `team/shop`.
    pub fn path(&self) -> &str {
        let path = self.url.get(self.origin.len() + 1..).unwrap_or_default().trim_matches('/');
        path.strip_suffix(".git").unwrap_or(path)
    }

    /// `USER:TOKEN`, or the token alone if no user was given.
    pub fn token(&self) -> Option<Zeroizing<String>> {
        let (user, password) = self.login()?;
        Some(Zeroizing::new(if user == TOKEN_USER {
            password.to_owned()
        } else {
            format!("{user}:{password}")
        }))
    }

    /// Whether a fetch would send the credentials without encryption.
    pub fn exposes_credentials(&self) -> bool {
        self.credentials.is_some() && self.origin.starts_with("http://")
    }
}

/// Follows a relative URL from a repository's path, which git treats as a directory.
fn resolve(path: &str, relative: &str) -> Result<String, Error> {
    let mut names: Vec<&str> = path.trim_end_matches('/').split('/').collect();
    for name in relative.split('/') {
        match name {
            "" | "." => {}
            ".." => {
                _ = names.pop().ok_or_else(|| Error::Refused("its relative URL leaves the server".into()))?
            }
            _ => names.push(name),
        }
    }
    Ok(names.join("/"))
}

fn host_and_port(address: &str, default_port: u16) -> Option<(String, u16)> {
    let (host, port): (&str, u16) = match address.rsplit_once(':') {
        Some((host, port)) if !address.ends_with(']') => (host, port.parse().ok()?),
        _ => (address, default_port),
    };

    if let Some(inside) = host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
        return Some((inside.parse::<std::net::Ipv6Addr>().ok()?.to_string(), port));
    }
    let is_name = !host.is_empty() && host.chars().all(|c| c.is_ascii_alphanumeric() || "._-".contains(c));
    is_name.then(|| (host.to_ascii_lowercase(), port))
}

/// Refuses what git would read as an option, a pattern or a destination.
fn checked_reference(reference: &str) -> Result<String, Error> {
    let is_special = |c: char| c.is_control() || c.is_whitespace() || ":*^~?[\\".contains(c);
    if reference.starts_with(['-', '+']) || reference.contains(is_special) {
        return Err(Error::Refused(format!("{reference:?} is not a branch, a tag or a commit id")));
    }
    Ok(if reference.is_empty() { "HEAD" } else { reference }.to_owned())
}

fn credentials(token: &str) -> Result<Option<Zeroizing<String>>, Error> {
    if token.contains(char::is_control) {
        return Err(Error::Refused("the token has a line break or another control character".into()));
    }
    let (user, password) = token.split_once(':').unwrap_or((TOKEN_USER, token));
    Ok((!token.is_empty()).then(|| Zeroizing::new(format!("username={user}\npassword={password}\n"))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_move_out_of_the_url() {
        let remote = Remote::parse(" HTTP://ann:p%40ss@Git.test:3000/team/shop?tab=code ", "", "").unwrap();
        assert_eq!(remote.url, "http://git.test:3000/team/shop");
        assert_eq!(
            (remote.host.as_str(), remote.port, remote.reference.as_str()),
            ("git.test", 3000, "HEAD")
        );
        assert_eq!(remote.credentials.unwrap().as_str(), "username=ann\npassword=p@ss\n");

        let remote = Remote::parse("git.test/shop.git", "feature/a", "t0ken").unwrap();
        assert_eq!((remote.url.as_str(), remote.port), ("https://git.test/shop.git", 443));
        assert_eq!(remote.credentials.unwrap().as_str(), "username=x-token-auth\npassword=t0ken\n");
    }

    #[test]
    fn ssh_urls_are_read_in_both_forms() {
        for (url, port) in [("git@Git.test:team/shop.git", 22), ("ssh://git@git.test:2222/team/shop/", 2222)]
        {
            let remote = Remote::parse_ssh(url, "").unwrap().unwrap();
            assert_eq!((remote.host.as_str(), remote.port, remote.path()), ("git.test", port, "team/shop"));
        }
        for url in ["https://ann@git.test/shop", "git.test:3000/team/shop"] {
            assert!(Remote::parse_ssh(url, "").unwrap().is_none(), "{url}");
        }
        for url in ["-v@git.test:shop", "git@-v:shop", "git@git.test:", "ssh://git.test/a b"] {
            assert!(Remote::parse_ssh(url, "").is_err(), "{url}");
        }
    }

    #[test]
    fn a_submodule_gets_the_token_only_at_the_same_origin() {
        let parent = Remote::parse("https://git.test/team/shop.git", "", "t0ken").unwrap();
        for (url, expected, has_token) in [
            ("../theme.git", "https://git.test/team/theme.git", true),
            ("../../other/theme", "https://git.test/other/theme", true),
            ("git@git.test:team/theme.git", "https://git.test/team/theme.git", true),
            ("https://ann@Git.test/theme", "https://git.test/theme", true),
            ("http://git.test/theme", "http://git.test/theme", false),
            ("https://git.test:8443/theme", "https://git.test:8443/theme", false),
            ("git@other.test:a/theme", "https://other.test/a/theme", false),
            ("git://other.test/theme", "https://other.test/theme", false),
        ] {
            let remote = parent.submodule(url, "abc").unwrap();
            assert_eq!(remote.url, expected);
            assert_eq!(remote.login(), has_token.then_some(("x-token-auth", "t0ken")), "{url}");
        }
        for url in ["", "/srv/theme", "file:///srv/theme", "ext::a", "../../../other.test/a"] {
            assert!(parent.submodule(url, "abc").is_err(), "{url}");
        }

        let parent = Remote::parse("https://a.test/git/team/shop.git", "", "").unwrap();
        assert_eq!(
            parent.submodule("git@a.test:team/theme", "abc").unwrap().url,
            "https://a.test/git/team/theme"
        );

        let parent = Remote::parse_ssh("git@git.test:team/shop.git", "").unwrap().unwrap();
        assert_eq!(parent.submodule("../theme", "abc").unwrap().url, "git@git.test:team/theme");
    }

    #[test]
    fn only_a_token_over_http_is_exposed() {
        let exposes = |url, token| Remote::parse(url, "", token).unwrap().exposes_credentials();
        assert!(exposes("http://git.test/a", "t0ken") && exposes("HTTP://ann:pw@git.test/a", ""));
        assert!(!exposes("http://git.test/a", "") && !exposes("https://git.test/a", "t0ken"));
    }

    #[test]
    fn only_http_urls_and_plain_refs_are_accepted() {
        for url in ["", "/srv/a", "../a", "file:///srv/a", "git@git.test:a.git", "ext::a", "https://a=b/c"] {
            assert!(Remote::parse(url, "", "").is_err(), "{url}");
        }
        for reference in ["--all", "main:other", "refs/*", "a b"] {
            assert!(Remote::parse("https://git.test/a", reference, "").is_err(), "{reference}");
        }
        assert!(Remote::parse("https://git.test/a", "", "a\nb").is_err());
    }
}
