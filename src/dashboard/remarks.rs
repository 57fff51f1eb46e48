//! Finds the warnings and notes in the reply of any method, so that no action can drop them.

use prost_reflect::{DescriptorPool, DynamicMessage, Value};
use std::sync::LazyLock;

static POOL: LazyLock<DescriptorPool> = LazyLock::new(|| {
    DescriptorPool::decode(nodectl_proto::DESCRIPTORS).expect("the build has checked the descriptors")
});

/// The fields that lead to the remarks on each rollout or backup operation.
const NESTED_FIELDS: [&str; 4] = ["apps", "operations", "rollout", "started"];

/// The lines for the user in an encoded reply of `method`, such as `Apps/Stop`. Warnings have their prefix.
pub(super) fn find(method: &str, reply: &[u8]) -> Vec<String> {
    let decoded = method.split_once('/').and_then(|(service, name)| {
        let service = POOL.get_service_by_name(&format!("nodectl.v1.{service}"))?;
        let method = service.methods().find(|method| method.name() == name)?;
        DynamicMessage::decode(method.output(), reply).ok()
    });
    decoded.as_ref().map(of_message).unwrap_or_default()
}

fn of_message(message: &DynamicMessage) -> Vec<String> {
    let mut lines = Vec::new();
    for (field, value) in message.fields() {
        for item in value.as_list().unwrap_or(std::slice::from_ref(value)) {
            match (field.name(), item) {
                ("warnings" | "staying", Value::String(text)) => {
                    lines.push(crate::widgets::as_warning(text));
                }
                ("refused", Value::String(reason)) => {
                    let app =
                        message.get_field_by_name("app").and_then(|app| app.as_str().map(str::to_owned));
                    lines.push(format!("warning: not deployed: {} {reason}", app.unwrap_or_default()));
                }
                ("notes", Value::String(text)) => lines.push(text.clone()),
                (name, Value::Message(inner)) if NESTED_FIELDS.contains(&name) => {
                    lines.extend(of_message(inner))
                }
                _ => {}
            }
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodectl_proto::v1;
    use prost::Message;

    #[test]
    fn warnings_of_a_rollout_are_found_beside_the_notes() {
        let started = v1::RollStarted { warnings: vec!["/uploads is lost".into()], ..Default::default() };
        let app = v1::RolledApp { app: "shop".into(), what: Some(v1::rolled_app::What::Started(started)) };
        let reply = v1::EditReply { rollout: Some(app), notes: vec!["a note".into()], ..Default::default() };

        let mut lines = find("Edits/Set", &reply.encode_to_vec());
        lines.sort();
        assert_eq!(lines, ["a note", "warning: /uploads is lost"]);
    }
}
