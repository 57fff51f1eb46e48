//! Protobuf conversions for the reasons of messages, which are stated only if their text does not yield them.

use crate::v1;
use nodectl_model::reason::{Message, Reasons, Topic};

impl v1::Observed {
    /// The reasons of its message.
    pub fn reasons(&self) -> Reasons {
        reasons_from_wire(Topic::Health, &self.message, self.stated_reasons)
    }
}

impl v1::Deployment {
    /// The reasons of its message.
    pub fn reasons(&self) -> Reasons {
        reasons_from_wire(Topic::Deployment, &self.message, self.stated_reasons)
    }

    pub fn warning_reasons(&self) -> Reasons {
        reasons_from_wire(Topic::Deployment, &self.warning, self.stated_warning_reasons)
    }
}

pub(super) fn reasons_to_wire(topic: Topic, message: &Message) -> Option<v1::Reasons> {
    let Reasons { bits, only_port } = message.reasons;
    let is_implied = message.reasons == Reasons::decode(topic, &message.text);
    (!is_implied).then_some(v1::Reasons { bits, only_port: only_port.map(u32::from) })
}

pub(super) fn message_from_wire(topic: Topic, text: String, stated: Option<v1::Reasons>) -> Message {
    Message { reasons: reasons_from_wire(topic, &text, stated), text }
}

fn reasons_from_wire(topic: Topic, text: &str, stated: Option<v1::Reasons>) -> Reasons {
    let Some(v1::Reasons { bits, only_port }) = stated else { return Reasons::decode(topic, text) };
    Reasons { bits, only_port: only_port.and_then(|port| port.try_into().ok()) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodectl_model::instance::{Observed, Phase};
    use nodectl_model::reason::Reason;

    fn running(message: Message) -> Observed {
        Observed { phase: Phase::Running, message, ..Observed::default() }
    }

    #[test]
    fn a_reason_survives_the_wire_whatever_the_wording() {
        for (message, is_stated, is_busy) in [
            (Message::new(Reason::Busy, "busy or stuck: no answer"), false, true),
            (Message::new(Reason::Busy, "overloaded"), true, true),
            (Message::from("busy or stuck, says the check's output"), true, false),
        ] {
            let wire = v1::Observed::from(&running(message));
            assert_eq!(wire.stated_reasons.is_some(), is_stated, "{wire:?}");
            assert_eq!(wire.reasons().has(Reason::Busy), is_busy, "{wire:?}");
            assert_eq!(Observed::try_from(wire).unwrap().is_busy(), is_busy);
        }
    }
}
