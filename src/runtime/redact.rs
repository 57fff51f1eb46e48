//! Wrappers for a container's environment and secret files. They are never printed and are zeroed
//! on drop.

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::fmt;
use std::ops::Deref;
use zeroize::Zeroize;

/// Environment variables; `Debug` prints only their names.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Variables(Vec<(String, String)>);

impl From<Vec<(String, String)>> for Variables {
    fn from(variables: Vec<(String, String)>) -> Self {
        Self(variables)
    }
}

impl Deref for Variables {
    type Target = [(String, String)];
    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl fmt::Debug for Variables {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.0.iter().map(|(name, _)| name)).finish()
    }
}

impl Drop for Variables {
    fn drop(&mut self) {
        self.0.iter_mut().for_each(|(_, value)| value.zeroize());
    }
}

/// A file's content; `Debug` prints only its length.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Content(Vec<u8>);

impl From<Vec<u8>> for Content {
    fn from(bytes: Vec<u8>) -> Self {
        Self(bytes)
    }
}

impl Deref for Content {
    type Target = [u8];
    fn deref(&self) -> &[u8] {
        &self.0
    }
}

impl fmt::Debug for Content {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.0.len())
    }
}

impl Drop for Content {
    fn drop(&mut self) {
        self.0.zeroize();
    }
}

/// Serializes as hex digits.
impl Serialize for Content {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(&hex::encode(&self.0))
    }
}

impl<'de> Deserialize<'de> for Content {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let text = String::deserialize(from)?;
        hex::decode(text).map(Self).map_err(serde::de::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_round_trip_but_are_redacted_in_debug_output() {
        let variables = Variables::from(vec![("PASSWORD".to_owned(), "hunter2".to_owned())]);
        let content = Content::from(b"hunter2\xff".to_vec());
        assert_eq!(format!("{variables:?} {content:?}"), "[\"PASSWORD\"] 8 bytes");
        let text = serde_json::to_string(&(&variables, &content)).unwrap();
        assert_eq!(serde_json::from_str::<(Variables, Content)>(&text).unwrap(), (variables, content));
        // The serialized format must stay readable by older shims.
        assert!(text.starts_with("[[[\"PASSWORD\",\"hunter2\"]]"), "{text}");
    }
}
