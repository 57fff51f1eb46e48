//! Subjects that do not come from the request of a change: those of refused reads, and of replies.

use super::custom::of_config_key;
use super::subject::{Subject, in_app, named, without_credentials};
use crate::schema;
use bytes::Bytes;
use nodectl_proto::v1;
use prost::Message;
use prost_reflect::DynamicMessage;

/// The request fields of reads that start with an app's name.
const APP_FIELDS: [&str; 3] = ["target", "volume", "app"];
/// The request fields of reads that name something else.
const NAME_FIELDS: [&str; 3] = ["image", "node", "id"];

/// `None` for a malformed request.
pub(super) fn of_read(method: &str, message: &Bytes) -> Option<Subject> {
    if method == "Config/Show" || method == "Config/History" {
        return Some(of_config_key(v1::ShowConfigRequest::decode(message.clone()).ok()?.key?));
    }

    let request = DynamicMessage::decode(schema::method(method)?.input(), message.clone()).ok()?;
    let text = |name: &str| {
        let field = request.get_field_by_name(name)?;
        field.as_str().filter(|text| !text.is_empty()).map(str::to_owned)
    };

    let tenant = text("tenant").unwrap_or_default();
    Some(match APP_FIELDS.into_iter().find_map(text) {
        Some(target) => in_app(tenant, target),
        None => {
            let name = NAME_FIELDS.into_iter().find_map(text).unwrap_or_default();
            named(tenant, without_credentials(&name).to_owned())
        }
    })
}

/// The subject in one frame of a reply, if the request could not tell it. An archive names its own images.
pub(super) fn of_reply(method: &str, frame: &[u8]) -> Option<Subject> {
    if method != "Images/Load" {
        return None;
    }

    let images = v1::LoadProgress::decode(*schema::messages_in(frame)?.last()?).ok()?.images;
    let names: Vec<&str> = images.iter().flat_map(|image| &image.names).map(String::as_str).collect();
    let digests: Vec<&str> = images.iter().map(|image| image.digest.as_str()).collect();
    let subject = Subject { target: names.join(" "), detail: digests.join(" "), ..Subject::default() };
    (!images.is_empty()).then_some(subject)
}
