//! Reads an engine's version from an image's environment, and decides whether one image may replace another.

use super::{Database, Engine};
use crate::command::Rejection;

/// Part of the refusal of an image that can only take a copy of the data.
pub const NEEDS_COPY: &str = "It needs a copy in a new database";

/// The variable of a database's server that holds the digest of its image.
pub const DIGEST_VARIABLE: &str = "NODECTL_IMAGE_DIGEST";

/// The build of an engine in an image.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Version {
    pub major: u32,
    /// Such as `18.1`.
    pub number: String,
    /// The Debian release that a Postgres image is built on. `None` on Alpine.
    debian: Option<u32>,
}

impl Engine {
    pub fn default_image(self) -> &'static str {
        match self {
            Engine::Postgres => "postgres:19",
            Engine::Valkey => "valkey/valkey:9",
        }
    }
}

impl Version {
    /// `env` has the image's `NAME=value` entries. Images that extend an official one inherit them.
    ///
    /// # Errors
    /// The image is not one of `engine`.
    pub fn of_image(engine: Engine, image: &str, env: &[String]) -> Result<Self, Rejection> {
        let variable =
            |name: &str| env.iter().rev().find_map(|entry| entry.strip_prefix(name)?.strip_prefix('='));
        let (name, text) = match engine {
            Engine::Postgres => ("PG_VERSION", variable("PG_VERSION").or_else(|| variable("PG_MAJOR"))),
            Engine::Valkey => ("VALKEY_VERSION", variable("VALKEY_VERSION")),
        };

        text.and_then(Self::parse).ok_or_else(|| {
            Rejection::Invalid(format!(
                "image {image} is not a {engine} image, because it does not set {name}: use one such as {}, or \
                 an image built from it",
                engine.default_image()
            ))
        })
    }

    /// Reads `18.1-1.pgdg13+2`, `17.6`, `18rc1` or `9.0.0`.
    pub fn parse(text: &str) -> Option<Self> {
        let leading = |text: &str| text.split(|c: char| !c.is_ascii_digit()).next()?.parse::<u32>().ok();
        let number = text.split('-').next().filter(|number| number.len() <= 32)?;
        // Debian 12 is written `pgdg120` or `pgdg12`.
        let debian = text.split_once("pgdg").and_then(|(_, rest)| leading(rest));
        let debian = debian.map(|release| if release >= 100 { release / 10 } else { release });
        Some(Self { major: leading(number)?, number: number.to_owned(), debian })
    }

    /// Checks that the data of `database`, which runs this version, works with `new` from the image `image`.
    ///
    /// # Errors
    /// Explains how to move the data instead.
    pub fn check_upgrade(&self, database: &Database, new: &Version, image: &str) -> Result<(), Rejection> {
        let (name, engine) = (&database.key, database.engine);
        let is_postgres = engine == Engine::Postgres;
        let cause = if is_postgres && new.major != self.major {
            format!(
                "is another major version ({}, not {}), which cannot read the data",
                new.major, self.major
            )
        } else if is_postgres && new.debian != self.debian {
            format!(
                "is built on {}, not {}, which may sort text differently and so corrupt the indexes",
                new.system(),
                self.system()
            )
        } else if new.major < self.major {
            return Err(Rejection::Invalid(format!(
                "image {image} is {engine} {}, which may not read the data of {engine} {}",
                new.major, self.major
            )));
        } else {
            return Ok(());
        };

        Err(Rejection::Invalid(format!(
            "image {image} {cause} of database {name}. {NEEDS_COPY}: \
             nodectl db upgrade {name} --image {image} --keep-name (or --into NEW)"
        )))
    }

    /// The base system, such as `Debian 13`. Data and backups store this text, so it must not change.
    pub fn system(&self) -> String {
        self.debian.map_or("another system than Debian".to_owned(), |release| format!("Debian {release}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::database::Origin;
    use crate::ids::{AppKey, AppName, TenantName};

    fn check(engine: Engine, old: &str, new: &str) -> Result<(), String> {
        let key = AppKey { tenant: TenantName::default_tenant(), app: AppName::new("main").unwrap() };
        let database = Database::new(key, String::new(), engine, 0, 1, Origin::Empty);
        let (old, new) = (Version::parse(old).unwrap(), Version::parse(new).unwrap());
        old.check_upgrade(&database, &new, "new").map_err(|rejection| rejection.to_string())
    }

    #[test]
    fn version_is_read_from_the_variables_of_official_images() {
        for (engine, entry, major, number) in [
            (Engine::Postgres, "PG_VERSION=18.1-1.pgdg13+2", 18, "18.1"),
            (Engine::Postgres, "PG_VERSION=17.6", 17, "17.6"),
            (Engine::Postgres, "PG_VERSION=19~beta1-1.pgdg13+1", 19, "19~beta1"),
            (Engine::Postgres, "PG_MAJOR=15", 15, "15"),
            (Engine::Valkey, "VALKEY_VERSION=9.0.0", 9, "9.0.0"),
        ] {
            let version = Version::of_image(engine, "image", &[entry.to_owned()]).unwrap();
            assert_eq!((version.major, version.number.as_str()), (major, number));
        }

        let other = Version::of_image(Engine::Postgres, "nginx", &["PG_VERSIONS=1".to_owned()]);
        assert!(other.unwrap_err().to_string().contains("not a postgres image"));
    }

    #[test]
    fn only_compatible_images_replace_each_other() {
        assert_eq!(check(Engine::Postgres, "17.4-1.pgdg120+2", "17.6-1.pgdg12+1"), Ok(()));
        assert_eq!(check(Engine::Postgres, "17.6", "17.5"), Ok(()));
        assert_eq!(check(Engine::Valkey, "8.1.0", "9.0.0"), Ok(()));

        for (engine, old, new, part) in [
            (
                Engine::Postgres,
                "17.6",
                "18.1",
                "nodectl db upgrade main --image new --keep-name (or --into NEW)",
            ),
            (Engine::Postgres, "18.1", "17.6", "another major version"),
            (Engine::Postgres, "17.4-1.pgdg120+2", "17.6-1.pgdg13+1", "Debian 13, not Debian 12"),
            (Engine::Postgres, "17.6-1.pgdg13+1", "17.6", "sort text differently"),
            (Engine::Valkey, "9.0.0", "8.1.0", "may not read"),
        ] {
            let message = check(engine, old, new).unwrap_err();
            assert!(message.contains(part), "{message}");
        }
    }
}
