//! The table of chat and push services: the request, the length limit and the pace of each. Pure.
//!
//! Text from apps and users appears only where the service reads neither markup nor mentions.

use super::message;
use super::outbox::Item;
use super::receiver::Kind;
use reqwest::Url;
use serde_json::{Value, json};
use std::time::Duration;

const DISCORD_HOSTS: [&str; 4] = ["discord.com", "discordapp.com", "canary.discord.com", "ptb.discord.com"];
/// Discord's message flag that turns off the previews of links.
const SUPPRESS_EMBEDS: u32 = 1 << 2;
const NTFY_TOPIC_BYTES_MAX: usize = 64;
/// A title has only names, which may be long in the alert of a host or a node.
const TITLE_BYTES_MAX: usize = 300;

pub(super) struct Chat {
    kind: Kind,
    /// For all titles and texts of a message. No character has fewer bytes than the units that a service counts.
    bytes_max: usize,
    /// The time between two messages.
    pub pause: Duration,
    /// The form of its URL, for an error.
    pub example: &'static str,
    /// Turns the user's URL into the one to post to. `None` if it lacks a part.
    target: fn(&Url) -> Option<Target>,
    /// Protects a text from the service's markup.
    escape: fn(&str) -> String,
    body: fn(&[Section]) -> Value,
}

const CHATS: [Chat; 4] = [
    // 2,000 characters. Its responses also tell when to wait.
    Chat {
        kind: Kind::Discord,
        bytes_max: 2000,
        pause: Duration::from_secs(2),
        example: "https://discord.com/api/webhooks/ID/TOKEN",
        target: discord_target,
        escape: separate_backticks,
        body: discord,
    },
    // 4,096 characters, and 20 messages a minute in a group.
    Chat {
        kind: Kind::Telegram,
        bytes_max: 4096,
        pause: Duration::from_secs(3),
        example: "https://api.telegram.org/botTOKEN/sendMessage?chat_id=CHAT",
        target: telegram_target,
        escape: str::to_owned,
        body: telegram,
    },
    // 28 kB for the whole card, in which JSON's escapes may double a text, and four requests a second.
    Chat {
        kind: Kind::Teams,
        bytes_max: 8000,
        pause: Duration::from_secs(1),
        example: "https://HOST/PATH",
        target: |url| Some(Target { url: url.clone(), fields: Vec::new() }),
        escape: disarm_card_functions,
        body: teams,
    },
    // 4,096 bytes, and a request every five seconds once a burst is used up.
    Chat {
        kind: Kind::Ntfy,
        bytes_max: 4000,
        pause: Duration::from_secs(5),
        example: "https://ntfy.sh/TOPIC",
        target: ntfy_target,
        escape: str::to_owned,
        body: ntfy,
    },
];

struct Target {
    url: Url,
    /// The parts of the user's URL that go into the body.
    fields: Vec<(&'static str, Value)>,
}

/// One alert or notice.
struct Section {
    title: String,
    text: String,
    urgency: Urgency,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Urgency {
    Notice,
    Warning,
    Critical,
}

/// The bytes that a service's own markup adds to a section, at most.
const MARKUP_BYTES: usize = 16;

impl Chat {
    pub fn of(kind: Kind) -> Option<&'static Self> {
        CHATS.iter().find(|chat| chat.kind == kind)
    }

    /// The URL that messages go to. `None` if the user's URL lacks a part that the service needs.
    pub fn post_url(&self, url: &Url) -> Option<Url> {
        (self.target)(url).map(|target| target.url)
    }

    /// The number of leading items that fit into one message; at least 1.
    pub fn capacity(&self, items: &[Item], cluster: &str) -> usize {
        let mut bytes = 0;
        let fits = |item: &&Item| {
            let section = self.section(item, cluster);
            bytes += section.title.len() + section.text.len() + MARKUP_BYTES;
            bytes <= self.bytes_max
        };
        items.iter().take_while(fits).count().max(1)
    }

    /// The URL and the body of a message. `None` as for [`Self::post_url`].
    pub fn request(&self, url: &Url, items: &[Item], cluster: &str) -> Option<(Url, Value)> {
        let Target { url, fields } = (self.target)(url)?;
        let sections: Vec<Section> = items.iter().map(|item| self.section(item, cluster)).collect();
        let mut body = (self.body)(&sections);
        for (name, value) in fields {
            body[name] = value;
        }
        Some((url, body))
    }

    /// Fits into a message by itself. The app's output comes last, so only that is cut.
    fn section(&self, item: &Item, cluster: &str) -> Section {
        let alert = &item.alert;
        let title = cut((self.escape)(&message::headline(alert)), TITLE_BYTES_MAX);
        let text = (self.escape)(&message::describe_with_runbook(item, cluster));
        let urgency = match (alert.is_firing(), alert.is_critical) {
            (false, _) => Urgency::Notice,
            (true, false) => Urgency::Warning,
            (true, true) => Urgency::Critical,
        };
        Section { text: cut(text, self.bytes_max - title.len() - MARKUP_BYTES), title, urgency }
    }
}

fn cut(text: String, bytes_max: usize) -> String {
    if text.len() <= bytes_max {
        return text;
    }
    format!("{}…", &text[..text.floor_char_boundary(bytes_max - '…'.len_utf8())])
}

/// Without `wait`, Discord reports success for a message that it then fails to store.
fn discord_target(given: &Url) -> Option<Target> {
    let mut url = given.clone();
    // A URL without a version gets an old API, whose waits are not in seconds. A relay may know no versions.
    let is_own = given.host_str().is_some_and(|host| DISCORD_HOSTS.contains(&host));
    if let Some(webhook) = given.path().strip_prefix("/api/webhooks/").filter(|_| is_own) {
        url.set_path(&format!("/api/v10/webhooks/{webhook}"));
    }

    let others = given.query_pairs().filter(|(name, _)| name != "wait");
    url.query_pairs_mut().clear().extend_pairs(others).append_pair("wait", "true");
    Some(Target { url, fields: Vec::new() })
}

/// Three backticks would end the code block, so a zero-width space goes between any two.
fn separate_backticks(text: &str) -> String {
    text.replace("``", "`\u{200b}`").replace("``", "`\u{200b}`")
}

fn discord(sections: &[Section]) -> Value {
    let block = |it: &Section| format!("```\n{}\n{}\n```", it.title, it.text);
    let content = sections.iter().map(block).collect::<Vec<_>>().join("\n");
    json!({"content": content, "allowed_mentions": {"parse": []}, "flags": SUPPRESS_EMBEDS})
}

fn telegram_target(given: &Url) -> Option<Target> {
    let parameter = |wanted: &str| {
        given
            .query_pairs()
            .find(|(name, value)| name == wanted && !value.is_empty())
            .map(|(_, it)| it.into_owned())
    };
    let mut fields = vec![("chat_id", Value::from(parameter("chat_id")?))];
    if let Some(thread) = parameter("message_thread_id") {
        fields.push(("message_thread_id", thread.parse::<i64>().ok()?.into()));
    }

    let mut url = given.clone();
    url.set_query(None);
    given.path().ends_with("/sendMessage").then_some(Target { url, fields })
}

/// Telegram finds mentions, commands and links even in plain text, but not in a `pre` entity.
fn telegram(sections: &[Section]) -> Value {
    let mut text = String::new();
    let mut entities = Vec::new();
    for section in sections {
        for (kind, part) in [("bold", &section.title), ("pre", &section.text)] {
            let offset = text.encode_utf16().count();
            entities.push(json!({"type": kind, "offset": offset, "length": part.encode_utf16().count()}));
            text += part;
            text.push('\n');
        }
    }
    text.pop();
    json!({"text": text, "entities": entities, "link_preview_options": {"is_disabled": true}})
}

/// A card replaces `{{DATE(…)}}` and `{{TIME(…)}}` even in a `TextRun`.
fn disarm_card_functions(text: &str) -> String {
    text.replace("{{", "{\u{200b}{").replace("{{", "{\u{200b}{")
}

/// An Adaptive Card. A `TextRun` has no Markdown, and a mention would need an entity.
fn teams(sections: &[Section]) -> Value {
    let mut blocks = Vec::new();
    for Section { title, text, urgency } in sections {
        let color = match urgency {
            Urgency::Notice => "default",
            Urgency::Warning => "warning",
            Urgency::Critical => "attention",
        };
        let title = json!({"type": "TextRun", "text": title, "weight": "bolder", "color": color});
        blocks.push(json!({"type": "RichTextBlock", "inlines": [title]}));
        blocks.push(json!({"type": "RichTextBlock", "inlines": [{"type": "TextRun", "text": text}]}));
    }

    let card = json!({
        "$schema": "http://adaptivecards.io/schemas/adaptive-card.json",
        "type": "AdaptiveCard",
        "version": "1.4",
        "body": blocks,
        "msteams": {"width": "Full"},
    });
    let attachment = json!({"contentType": "application/vnd.microsoft.card.adaptive", "contentUrl": null, "content": card});
    json!({"type": "message", "attachments": [attachment]})
}

/// JSON is posted to the server's root, and names the topic.
fn ntfy_target(given: &Url) -> Option<Target> {
    let (root, topic) = given.path().trim_end_matches('/').rsplit_once('/')?;
    let is_valid = (1..=NTFY_TOPIC_BYTES_MAX).contains(&topic.len())
        && topic.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '_'));

    let mut url = given.clone();
    url.set_path(&format!("{root}/"));
    is_valid.then(|| Target { url, fields: vec![("topic", topic.into())] })
}

fn ntfy(sections: &[Section]) -> Value {
    let (title, message) = match sections {
        [only] => (only.title.clone(), only.text.clone()),
        _ => {
            let first = sections.first().map_or("", |section| section.title.as_str());
            let texts: Vec<String> = sections.iter().map(|it| format!("{}\n{}", it.title, it.text)).collect();
            (format!("{first} and {} more", sections.len().saturating_sub(1)), texts.join("\n\n"))
        }
    };
    let priority = match sections.iter().map(|section| section.urgency).max() {
        Some(Urgency::Critical) => 5,
        Some(Urgency::Warning) => 4,
        _ => 3,
    };
    json!({"title": title, "message": message, "priority": priority, "markdown": false})
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::alert::records::Alert;
    use nodectl_scheduler::testing::key;
    use std::sync::Arc;

    const TITLE: &str = "[FIRING] oom shop/web (warning)";

    fn item(output: &str) -> Item {
        let alert = Alert::new("oom", Some(&key("shop")), "shop/web", "out of memory").with_details(output);
        Item { alert: Arc::new(alert), affected: Default::default() }
    }

    fn request(kind: Kind, url: &str, output: &str) -> Option<(String, Value)> {
        let (url, body) = Chat::of(kind)?.request(&Url::parse(url).unwrap(), &[item(output)], "c1")?;
        Some((url.to_string(), body))
    }

    #[test]
    fn output_cannot_leave_discords_code_block_or_exceed_its_limit() {
        let output = format!("@everyone ````` **bold** {}", "`".repeat(3000));
        let (url, body) =
            request(Kind::Discord, "https://chat.test/1/a?thread_id=7&wait=false", &output).unwrap();
        let content = body["content"].as_str().unwrap();

        assert_eq!(url, "https://chat.test/1/a?thread_id=7&wait=true");
        assert_eq!(body["allowed_mentions"], json!({"parse": []}));
        assert!(content.starts_with("```\n[FIRING]") && content.ends_with("…\n```"), "{content}");
        assert_eq!(content.matches("``").count(), 2);
        assert!(content.chars().count() <= 2000);
    }

    #[test]
    fn only_discords_own_url_gets_a_version() {
        for (given, expected) in [
            ("discord.com/api/webhooks/1/a", "discord.com/api/v10/webhooks/1/a"),
            ("discord.com/api/v9/webhooks/1/a", "discord.com/api/v9/webhooks/1/a"),
            ("relay.test/api/webhooks/1/a", "relay.test/api/webhooks/1/a"),
        ] {
            let (url, _) = request(Kind::Discord, &format!("https://{given}"), "").unwrap();
            assert_eq!(url, format!("https://{expected}?wait=true"));
        }
    }

    #[test]
    fn telegrams_code_entity_covers_all_output_in_utf_16_units() {
        let url = "https://chat.test/bot1:a/sendMessage?chat_id=-100&message_thread_id=5&parse_mode=HTML";
        let (url, body) = request(Kind::Telegram, url, "🔥 @ann").unwrap();
        let text = body["text"].as_str().unwrap();

        assert_eq!(url, "https://chat.test/bot1:a/sendMessage");
        assert_eq!([&body["chat_id"], &body["message_thread_id"]], [&json!("-100"), &json!(5)]);
        assert!(text.starts_with(TITLE) && text.ends_with("| 🔥 @ann"), "{text}");
        // The emoji is one character, and two units.
        assert_eq!(
            body["entities"][1],
            json!({"type": "pre", "offset": 32, "length": text.chars().count() - 31})
        );
    }

    #[test]
    fn teams_gets_text_runs_and_ntfy_plain_text() {
        let (_, body) = request(Kind::Teams, "https://chat.test/a", "[a](b) {{{DATE(1)}}").unwrap();
        let run = &body["attachments"][0]["content"]["body"][1]["inlines"][0];
        assert_eq!(run["type"], "TextRun");
        assert!(run["text"].as_str().unwrap().ends_with("| [a](b) {\u{200b}{\u{200b}{DATE(1)}}"), "{run}");

        let (url, body) = request(Kind::Ntfy, "https://push.test/ntfy/ops/?auth=a", "").unwrap();
        assert_eq!(url, "https://push.test/ntfy/?auth=a");
        assert_eq!([&body["topic"], &body["title"]], [&json!("ops"), &json!(TITLE)]);
    }

    #[test]
    fn url_without_its_chat_or_topic_is_refused() {
        for (kind, url) in [
            (Kind::Telegram, "https://chat.test/bot1:a/sendMessage"),
            (Kind::Telegram, "https://chat.test/bot1:a?chat_id=1"),
            (Kind::Ntfy, "https://push.test/"),
            (Kind::Ntfy, "https://push.test/my%20topic"),
        ] {
            assert!(request(kind, url, "").is_none(), "{url}");
        }
    }

    #[test]
    fn message_takes_as_many_alerts_as_fit() {
        let items = vec![item(&"x".repeat(1500)); 20];
        assert_eq!(CHATS.each_ref().map(|chat| chat.capacity(&items, "c1")), [1, 2, 4, 2]);
    }
}
