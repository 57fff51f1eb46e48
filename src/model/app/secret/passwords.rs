//! Recognizes the variables that hold passwords. Listings mask them, and logs hide even the short ones.

/// A shorter value occurs in other text by chance.
pub const PASSWORD_BYTES_MIN: usize = 6;

/// Words that also end unrelated ones, such as `BYPASS` and `MONKEY`.
const WORDS: [&str; 7] = ["PASS", "PWD", "KEY", "KEYS", "SALT", "JWT", "BASE64"];
/// Words that count at the end of any word too, as in `PGPASSWORD`.
const ENDINGS: [&str; 8] =
    ["PASSWORD", "PASSWORDS", "PASSWD", "PASSPHRASE", "PASSCODE", "SECRET", "SECRETS", "TOKEN"];
/// The words that are commonly joined to one of [`WORDS`], as in `APIKEY` and `DBPASS`.
const QUALIFIERS: [&str; 20] = [
    "ACCESS",
    "ADMIN",
    "API",
    "APP",
    "AUTH",
    "DB",
    "ENCRYPTION",
    "LICENSE",
    "MAIL",
    "MASTER",
    "PASS",
    "PG",
    "PRIVATE",
    "REQUIRE",
    "ROOT",
    "SECRET",
    "SIGNING",
    "SMTP",
    "STORE",
    "USER",
];
/// A name that ends in one of these holds a fact about a password, such as its file. A URL or a header may hold more.
const ATTRIBUTES: &str =
    "FILE PATH DIR NAME PREFIX LENGTH ALGORITHM ISSUER AUDIENCE TTL TIMEOUT LIFETIME EXPIRY";

/// The whole value if its name suggests a password, or else the password of a URL.
pub fn password_in<'a>(name: &str, value: &'a str) -> Option<&'a str> {
    let is_switch =
        ["", "0", "1", "true", "false", "yes", "no"].iter().any(|it| it.eq_ignore_ascii_case(value));
    let is_attribute = words(name).last().is_some_and(|last| ATTRIBUTES.split(' ').any(|it| it == last));
    // The shell's `PWD` is a directory.
    if suggests_password(name) && !is_switch && !is_attribute && name != "PWD" {
        return Some(value);
    }
    url_password(value)
}

/// Whether a whole word of the name stands for a password or a key. `KEYCLOAK_URL` has none.
pub fn suggests_password(name: &str) -> bool {
    let is_password = |word: &String| {
        let is_qualified = |start: &str| start.is_empty() || QUALIFIERS.contains(&start);
        let unnumbered = word.trim_end_matches(|c: char| c.is_ascii_digit());
        WORDS.contains(&word.as_str())
            || WORDS.iter().filter_map(|it| unnumbered.strip_suffix(it)).any(is_qualified)
            || ENDINGS.iter().any(|ending| unnumbered.ends_with(ending))
    };
    // Templates generate the values of `SERVICE_HEX_…`.
    name.starts_with("SERVICE_HEX") || words(name).iter().any(is_password)
}

/// The names of the variables that hold passwords.
pub fn among<'a>(variables: impl IntoIterator<Item = (&'a String, &'a String)>) -> Vec<&'a str> {
    let passwords = variables.into_iter().filter(|(name, value)| password_in(name, value).is_some());
    passwords.map(|(name, _)| name.as_str()).collect()
}

/// The password before a URL's host, or else in its query, where JDBC has it.
pub fn url_password(value: &str) -> Option<&str> {
    let (_, rest) = value.split_once("://")?;
    let before_host = || rest.split('/').next()?.rsplit_once('@')?.0.split_once(':').map(|(_, it)| it);
    let in_query = || {
        let mut parameters = rest.split(['?', '&', ';']).skip(1).filter_map(|it| it.split_once('='));
        parameters.find(|(name, _)| name.eq_ignore_ascii_case("password")).map(|(_, it)| it)
    };
    before_host().or_else(in_query).filter(|password| !password.is_empty())
}

/// The words of `SMTP_PASSWORD`, `smtp.password` or `smtpPassword`, in upper case.
fn words(name: &str) -> Vec<String> {
    let mut spaced = String::new();
    let mut follows_lower_case = false;
    for character in name.chars() {
        if character.is_ascii_uppercase() && follows_lower_case {
            spaced.push(' ');
        }
        spaced.push(if character.is_ascii_alphanumeric() { character.to_ascii_uppercase() } else { ' ' });
        follows_lower_case = character.is_ascii_lowercase();
    }
    spaced.split_whitespace().map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_whole_word_of_a_name_makes_a_password() {
        let passwords = "STRIPE_SECRET_KEY SECRET_KEY_BASE DB_PASS PGPASSWORD MYSQL_PWD APIKEY apiKey smtp.password \
                         GITHUB_TOKEN NEXTAUTH_SECRET AUTH_SALT PASSWORD2 KEY_1 SERVICE_BASE64_64_APP SERVICE_HEX_32_A";
        for name in passwords.split_whitespace() {
            assert_eq!(password_in(name, "open sesame"), Some("open sesame"), "{name}");
        }

        let others = "KEYCLOAK_URL KEYBOARD MONKEY BYPASS_CACHE PASSENGER_APP_ENV COMPASS MAX_TOKENS TOKENIZER \
                      SECRETARY BASALT PWD DB_PASSWORD_FILE tls.key.path KEY_DIR CACHE_KEY_PREFIX TOKEN_TTL";
        for name in others.split_whitespace() {
            assert_eq!(password_in(name, "open sesame"), None, "{name}");
        }
    }

    #[test]
    fn a_switch_is_no_password_but_a_url_may_have_one() {
        for (name, value, expected) in [
            ("REQUIRE_PASSWORD", "True", None),
            ("API_KEY", "", None),
            ("DATABASE_URL", "postgres://app:s3cret@db/shop", Some("s3cret")),
            ("REDIS_URL", "redis://:s3cret@cache:6379", Some("s3cret")),
            ("JDBC_URL", "jdbc:postgresql://db/shop?user=app&password=s3cret&ssl=true", Some("s3cret")),
            ("DATABASE_URL", "postgres://app@db:5432/shop", None),
            ("KEYCLOAK_URL", "https://id.example.com:8443/a@b", None),
        ] {
            assert_eq!(password_in(name, value), expected, "{name}={value}");
        }
    }
}
