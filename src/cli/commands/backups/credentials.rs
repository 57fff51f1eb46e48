//! Reads S3 settings from `AWS_*` variables, a file of them, an AWS credentials file, or the JSON that the AWS
//! CLI prints. No message repeats a value.

use crate::failure::Failure;
use crate::input::{CREDENTIAL_BYTES_MAX, read_text};
use anyhow::Context;
use serde_json::Value;
use std::collections::BTreeMap;
use std::path::Path;

/// Values by [`normalise`]d name. It has no `Debug` on purpose.
#[derive(Default)]
pub(super) struct Settings(BTreeMap<String, String>);

impl Settings {
    pub fn of_environment() -> Self {
        let all = std::env::vars_os()
            .filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
        let own = all.filter(|(name, _)| name.starts_with("AWS_"));
        Self(own.map(|(name, value)| (normalise(&name), value)).collect())
    }

    /// Reads a file, or standard input for `-`. `AWS_PROFILE` selects among its profiles.
    pub fn read(path: &Path) -> anyhow::Result<Self> {
        let name =
            if path == Path::new("-") { "standard input".to_owned() } else { path.display().to_string() };
        let text = read_text(path, CREDENTIAL_BYTES_MAX).with_context(|| format!("could not read {name}"))?;
        let profile = std::env::var("AWS_PROFILE").ok().filter(|profile| !profile.is_empty());

        Self::parse(&text, profile.as_deref())
            .map_err(|problem| Failure::new(format!("{name} {problem}")).into())
    }

    /// The first of these settings that has a value.
    pub fn get(&self, names: &[&str]) -> Option<String> {
        names.iter().filter_map(|name| self.0.get(&normalise(name))).find(|value| !value.is_empty()).cloned()
    }

    /// The access key id, the secret key and the session token; empty if absent.
    pub fn credentials(&self) -> [String; 3] {
        [
            ["access_key_id", "access_key"],
            ["secret_access_key", "secret_key"],
            ["session_token", "security_token"],
        ]
        .map(|names| self.get(&names).unwrap_or_default())
    }

    fn parse(text: &str, profile: Option<&str>) -> Result<Self, String> {
        let text = text.trim();
        let mut settings = Self::default();
        if text.starts_with('{') {
            settings.add_json(&serde_json::from_str(text).map_err(|_| "is not valid JSON".to_owned())?);
        } else {
            settings = choose_profile(read_profiles(text), profile)?;
        }

        let [id, key, _] = settings.credentials();
        if id.is_empty() || key.is_empty() {
            return Err("needs the lines AWS_ACCESS_KEY_ID=… and AWS_SECRET_ACCESS_KEY=…".to_owned());
        }
        Ok(settings)
    }

    fn add_json(&mut self, value: &Value) {
        for (name, value) in value.as_object().into_iter().flatten() {
            match value.as_str() {
                Some(text) => drop(self.0.insert(normalise(name), text.to_owned())),
                None => self.add_json(value),
            }
        }
    }
}

/// Lines before the first `[section]` belong to the profile with the empty name.
fn read_profiles(text: &str) -> BTreeMap<String, Settings> {
    let (mut profiles, mut current) = (BTreeMap::<String, Settings>::new(), String::new());
    for line in text.split(['\n', '\r']).map(str::trim).filter(|line| !line.starts_with(['#', ';'])) {
        if let Some((section, _)) = line.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
            current = section.trim().trim_start_matches("profile ").trim().to_owned();
        } else if let Some((name, value)) = line.split_once(['=', ':']) {
            let name = name.split_whitespace().last().unwrap_or_default();
            profiles
                .entry(current.clone())
                .or_default()
                .0
                .insert(normalise(name), unquote(value.trim()).to_owned());
        }
    }
    profiles
}

fn choose_profile(
    mut profiles: BTreeMap<String, Settings>,
    wanted: Option<&str>,
) -> Result<Settings, String> {
    let is_alone = profiles.len() <= 1 && (wanted.is_none() || profiles.keys().all(String::is_empty));
    if is_alone {
        return Ok(profiles.into_values().next().unwrap_or_default());
    }

    let name = wanted.unwrap_or("default");
    profiles.remove(name).ok_or_else(|| format!("has no profile {name:?}: choose one with AWS_PROFILE"))
}

/// Drops quotes, or else a comment at the end of the line.
fn unquote(value: &str) -> &str {
    let quoted = ['"', '\''].into_iter().find_map(|quote| value.strip_prefix(quote)?.split_once(quote));
    quoted.or_else(|| value.split_once(" #")).map_or(value, |(value, _)| value).trim()
}

/// `AWS_ACCESS_KEY_ID`, `aws_access_key_id` and `AccessKeyId` are the same name.
fn normalise(name: &str) -> String {
    let name: String = name.chars().filter(char::is_ascii_alphanumeric).collect();
    name.to_ascii_lowercase().trim_start_matches("aws").to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keys(text: &str, profile: Option<&str>) -> Result<String, String> {
        Settings::parse(text, profile).map(|settings| settings.credentials().join(" ").trim().to_owned())
    }

    #[test]
    fn credentials_are_read_in_the_usual_formats() {
        for text in [
            "AWS_ACCESS_KEY_ID=id\nAWS_SECRET_ACCESS_KEY=a/b+c=",
            "# keys\r\nexport AWS_ACCESS_KEY_ID=\"id\" # ops\r\nexport AWS_SECRET_ACCESS_KEY='a/b+c='\r\n",
            "[other]\naws_access_key_id = x\n[default]\naws_access_key_id = id\naws_secret_access_key = a/b+c=",
            "[profile backups]\naccess_key: id\nsecret_key: a/b+c= # new",
            r#"{"AccessKey": {"AccessKeyId": "id", "SecretAccessKey": "a/b+c="}}"#,
        ] {
            assert_eq!(keys(text, None).as_deref(), Ok("id a/b+c="), "{text}");
        }
    }

    #[test]
    fn a_profile_is_never_guessed_and_errors_repeat_no_value() {
        let two = "[a]\naccess_key=1\nsecret_key=hunter2\n[b]\naccess_key=2\nsecret_key=3";
        assert_eq!(keys(two, Some("b")).as_deref(), Ok("2 3"));

        for (text, profile) in
            [(two, None), (two, Some("c")), ("hunter2", None), ("{hunter2", None), ("", None)]
        {
            assert!(!keys(text, profile).unwrap_err().contains("hunter2"), "{text}");
        }
    }
}
