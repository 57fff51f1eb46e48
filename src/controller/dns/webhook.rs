//! Signed webhooks, in the format of <https://www.standardwebhooks.com>, which has verifiers for most languages.

use super::client::{Change, Value};
use super::{Credentials, Error, http};
use aws_lc_rs::hmac;
use data_encoding::BASE64;
use nodectl_base::clock;
use reqwest::Url;
use serde_json::json;
use std::collections::BTreeSet;
use zeroize::Zeroizing;

const SERVER: &str = "the webhook";
/// Marks a key that is written in base64.
const KEY_PREFIX: &str = "whsec_";
const KEY_BYTES_MIN: usize = 16;

pub(super) struct Webhook {
    client: reqwest::Client,
    url: Url,
    key: Zeroizing<Vec<u8>>,
}

impl Webhook {
    pub fn new(ca_pem: &str, credentials: &Credentials) -> Result<Self, Error> {
        let url = http::parse_url(&credentials.url)?;
        Ok(Self { client: http::client(&url, ca_pem)?, url, key: parse_key(&credentials.key)? })
    }

    pub async fn ping(&self) -> Result<(), Error> {
        self.send(&json!({ "type": "ping" })).await
    }

    pub async fn apply(&self, zone: &str, name: &str, ttl_s: u32, change: &Change) -> Result<(), Error> {
        self.send(&change_message(zone, name, ttl_s, change)).await
    }

    pub async fn send(&self, message: &serde_json::Value) -> Result<(), Error> {
        let (id, body) = (format!("msg_{:032x}", clock::random_u128()), message.to_string());
        let timestamp = (clock::now().unix_ms / 1000).to_string();
        let request = self
            .client
            .post(self.url.clone())
            .header("content-type", "application/json")
            .header("webhook-signature", signature(&self.key, &id, &timestamp, &body))
            .header("webhook-id", id)
            .header("webhook-timestamp", timestamp)
            .body(body);

        let response = http::send(SERVER, request).await?;
        match response.status {
            status if status.is_success() => Ok(()),
            status if status.is_redirection() => Err(response.refusal(SERVER, "use the final URL")),
            _ => Err(response.refusal(SERVER, &response.text())),
        }
    }
}

fn change_message(zone: &str, name: &str, ttl_s: u32, change: &Change) -> serde_json::Value {
    let types: BTreeSet<&str> = change.add.iter().chain(&change.remove).map(Value::record_type).collect();
    let records = types.into_iter().map(|record_type| {
        let of_type = |values: &[Value]| -> Vec<String> {
            values.iter().filter(|value| value.record_type() == record_type).map(Value::to_string).collect()
        };
        let (add, remove, values) = (of_type(&change.add), of_type(&change.remove), of_type(&change.result));
        json!({ "name": name, "type": record_type, "ttl": ttl_s, "add": add, "remove": remove, "values": values })
    });

    let records: Vec<_> = records.collect();
    json!({ "type": "records", "zone": zone, "records": records })
}

fn parse_key(text: &str) -> Result<Zeroizing<Vec<u8>>, Error> {
    let key = match text.strip_prefix(KEY_PREFIX) {
        Some(encoded) => BASE64.decode(encoded.as_bytes()).ok(),
        None => Some(text.as_bytes().to_vec()),
    };
    key.map(Zeroizing::new).filter(|key| key.len() >= KEY_BYTES_MIN).ok_or_else(|| {
        Error::new(format!(
            "the signing key must have at least {KEY_BYTES_MIN} bytes, as text or as {KEY_PREFIX}BASE64"
        ))
    })
}

fn signature(key: &[u8], id: &str, timestamp: &str, body: &str) -> String {
    let key = hmac::Key::new(hmac::HMAC_SHA256, key);
    let tag = hmac::sign(&key, format!("{id}.{timestamp}.{body}").as_bytes());
    format!("v1,{}", BASE64.encode(tag.as_ref()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signatures_match_the_published_examples() {
        let key = parse_key("whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw").unwrap();
        assert_eq!(
            signature(&key, "msg_p5jXN8AQM9LWM0D4loKWxJek", "1614265330", r#"{"test": 2432232314}"#),
            "v1,g0hM9SsE+OTPJTGt/tmIKtSyZlE3uFJELVlNIOLJ1OE="
        );
    }

    #[test]
    fn a_message_has_one_entry_for_each_changed_type() {
        let value = |text: &str| Value::Address(text.parse().unwrap());
        let change = Change {
            add: Vec::new(),
            remove: vec![value("192.0.2.2")],
            result: vec![value("192.0.2.1"), value("2001:db8::1")],
        };
        assert_eq!(
            change_message("example.com", "*.example.com", 30, &change)["records"],
            json!([{
                "name": "*.example.com", "type": "A", "ttl": 30,
                "add": [], "remove": ["192.0.2.2"], "values": ["192.0.2.1"],
            }])
        );
    }
}
