//! Finds the inputs that give a build access to an app's data or services. A plan runs no build that has one, because
//! build scripts often migrate.

use nodectl_model::app::secret::database_url::database_in;
use nodectl_model::app::secret::passwords::password_in;
use nodectl_model::routes::internal::DOMAIN;
use std::collections::BTreeMap;

/// The first variable that holds a password, a database's address or the address of an app in the cluster.
pub fn among(variables: &BTreeMap<String, String>) -> Option<&str> {
    variables.iter().find(|(name, value)| gives_access(name, value)).map(|(name, _)| name.as_str())
}

/// As [`among`], for an env file. Frameworks accept lines that `dotenv` refuses, so this reads any text.
pub fn in_env_file(text: &str) -> Option<&str> {
    let lines = text.lines().map(|line| line.trim().trim_start_matches("export "));
    let assignments = lines.filter(|line| !line.starts_with('#')).filter_map(|line| line.split_once('='));
    let mut variables = assignments.map(|(name, value)| (name.trim(), unquoted(value)));
    variables.find(|(name, value)| gives_access(name, value)).map(|(name, _)| name)
}

/// Whether frameworks read the file during a build, as they do `.env.production` but not `.env.example`.
pub fn is_env_file(name: &str) -> bool {
    let has_word = |words: &[&str]| name.split('.').any(|word| words.contains(&word));
    (name.starts_with(".env") || name.ends_with(".env"))
        && !has_word(&["example", "sample", "template", "test"])
}

/// Whether a Dockerfile has a database's address.
pub fn is_in_dockerfile(text: &str) -> bool {
    let lines = text.lines().filter(|line| !line.trim_start().starts_with('#'));
    lines.flat_map(str::split_whitespace).any(|word| {
        let mut readings = word.split_once('=').into_iter().chain([("", word)]);
        readings
            .any(|(name, value)| database_in(name, unquoted(value)).is_some_and(|it| !it.starts_with('$')))
    })
}

fn gives_access(name: &str, value: &str) -> bool {
    let is_internal = |host: &str| host.rsplit_once('.').is_some_and(|(_, domain)| domain == DOMAIN);
    password_in(name, value).is_some()
        || database_in(name, value).is_some()
        || value.split([':', '/']).any(is_internal)
}

fn unquoted(value: &str) -> &str {
    value.trim().trim_matches(['"', '\''])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn password_database_and_internal_address_give_access() {
        for (text, expected) in [
            ("MODE=fast\nexport STORE='postgres://db.test/shop'", Some("STORE")),
            ("STRIPE_SECRET_KEY = sk_0123456789", Some("STRIPE_SECRET_KEY")),
            ("SEARCH_URL=http://search.internal:80/", Some("SEARCH_URL")),
            ("# STORE=postgres://db.test/shop\nAPI_URL=https://api.test\nDATABASE_URL=file:./dev.db", None),
        ] {
            assert_eq!(in_env_file(text), expected, "{text}");
        }
    }

    #[test]
    fn dockerfile_gives_access_only_with_an_address() {
        for (text, expected) in [
            ("ENV DATABASE_URL=\"postgres://db.test/shop?sslmode=require\"", true),
            ("RUN psql postgres://db.test/shop?sslmode=require -f up.sql", true),
            ("FROM postgres:15\nARG DATABASE_URL\nENV DATABASE_URL=$DATABASE_URL", false),
            ("# postgres://db.test/shop", false),
        ] {
            assert_eq!(is_in_dockerfile(text), expected, "{text}");
        }
    }

    #[test]
    fn sample_is_no_env_file() {
        let names = [".env", ".env.production", "app.env", ".env.example", "env.js"];
        assert_eq!(names.map(is_env_file), [true, true, true, false, false]);
    }
}
