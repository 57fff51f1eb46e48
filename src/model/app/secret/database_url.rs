//! Recognizes the variables that lead to a database, also to one outside the cluster.

const SCHEMES: &str = "postgres postgresql postgis pgsql mysql mysql2 mariadb mongodb redis rediss valkey sqlserver \
    mssql oracle cockroachdb libsql clickhouse prisma cassandra neo4j bolt couchbase ecto jdbc";
/// A name with one of these words and one of [`ADDRESS_WORDS`] holds a database's address.
const DATABASE_WORDS: &str =
    "DATABASE DB DATASOURCE POSTGRES POSTGRESQL PG MYSQL MARIADB MONGO MONGODB REDIS";
const ADDRESS_WORDS: &str = "URL URI DSN HOST HOSTNAME SERVER";

/// The database that a variable leads to, without credentials and options: `db.example.com:5432/shop`.
///
/// `None` for a file and for a loopback address, which no two containers share.
pub fn database_in<'a>(name: &str, value: &'a str) -> Option<&'a str> {
    let scheme = value.split_once(':').and_then(|(scheme, _)| scheme.split('+').next()).unwrap_or_default();
    let is_url = is_among(scheme, SCHEMES) && value.contains("://");
    let is_file = scheme.starts_with("sqlite") || scheme == "file" || value.starts_with(['/', '.', ':']);
    if is_file || !(is_url || names_address(name)) {
        return None;
    }

    let rest = value.split_once("://").map_or(value, |(_, rest)| rest);
    let rest = rest.rsplit_once('@').map_or(rest, |(_, rest)| rest);
    let address = rest.split(['?', ';', ' ']).next()?;
    let host = address.split([':', '/']).next()?;
    (!["", "localhost", "127.0.0.1"].contains(&host)).then_some(address)
}

fn names_address(name: &str) -> bool {
    let has_word = |words: &str| name.split('_').any(|word| is_among(word, words));
    let letters = name.replace('_', "").to_ascii_uppercase();
    (has_word(DATABASE_WORDS) && has_word(ADDRESS_WORDS))
        || letters == "PGHOST"
        || letters.contains("CONNECTIONSTRING")
}

fn is_among(word: &str, words: &str) -> bool {
    words.split_whitespace().any(|known| known.eq_ignore_ascii_case(word))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn database_is_recognized_by_its_scheme_or_its_variable() {
        for (name, value, expected) in [
            ("STORE", "postgres://shop:pw@db.test:5432/shop?sslmode=require", Some("db.test:5432/shop")),
            ("STORE", "postgresql+psycopg://db.test/shop", Some("db.test/shop")),
            ("STORE", "jdbc:mysql://db.test/shop", Some("db.test/shop")),
            ("TURSO_DATABASE_URL", "https://shop.turso.test", Some("shop.turso.test")),
            ("DB_HOST", "db.test", Some("db.test")),
            ("PGHOST", "db.test", Some("db.test")),
            ("ConnectionStrings__Main", "Server=db.test;Password=pw", Some("Server=db.test")),
            ("DATABASE_URL", "file:./dev.db", None),
            ("DATABASE_URL", "sqlite:///data/shop.db", None),
            ("DATABASE_URL", "postgres://localhost/shop", None),
            ("DATABASE_URL", "", None),
            ("DB_POOL", "5", None),
            ("IMAGE", "postgres:15", None),
            ("API_URL", "https://api.test", None),
        ] {
            assert_eq!(database_in(name, value), expected, "{name}={value}");
        }
    }
}
