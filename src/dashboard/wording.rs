//! Rewords the API's advice about CLI flags for the forms that have a control for the same thing.

/// For the forms of pages, and for advice that a dialog's flags do not cover.
const PHRASES: [(&str, &str); 8] = [
    (" (nodectl 0.9 or later; a consent in the API)", ""),
    (" (a consent in the API)", ""),
    ("add --token-stdin", "connect the repository again with an access token"),
    ("connect it again with --previews", "connect it again, and tick the box for previews"),
    ("use --port, or port", "use the Port field, or port"),
    ("set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or give --credentials FILE", "fill in both keys,"),
    ("deploy --remove-orphans removes such apps", "they keep running, unless you use --remove-orphans"),
    ("; a time without an offset is in UTC", ""),
];
/// For a flag that stands for a cleared box, such as `--no-deploy`. Naming the box alone would advise the opposite.
const CLEARED_PHRASES: [(&str, &str); 3] = [
    ("with FLAG", "with FLAG cleared"),
    ("leave out FLAG", "tick FLAG"),
    ("FLAG saves", "clearing FLAG saves"),
];
/// The words that tell people to give a flag.
const VERBS: [&str; 4] = ["add", "give", "pass", "use"];

/// A dialog's box or field that stands for a flag.
pub(super) struct Control {
    pub flag: String,
    /// Such as `tick`.
    pub verb: &'static str,
    pub label: String,
}

pub(super) fn for_browser(message: &str) -> String {
    let found = PHRASES.iter().filter(|(advice, _)| message.contains(advice));
    found.fold(message.to_owned(), |text, (advice, replacement)| text.replace(advice, replacement))
}

/// Names the `controls` in place of their flags. A whole command stays as it is.
pub(super) fn for_dialog(message: &str, controls: &[Control]) -> String {
    let message = for_browser(message);
    let mut pieces = Vec::new();
    for piece in message.split_inclusive(['`', '\n']) {
        pieces.push(if piece.contains("nodectl ") {
            piece.to_owned()
        } else {
            name_controls(piece, controls)
        });
    }
    pieces.concat()
}

fn name_controls(text: &str, controls: &[Control]) -> String {
    let mut text = text.to_owned();
    for Control { flag, .. } in controls.iter().filter(|control| control.verb == "clear") {
        for (advice, replacement) in CLEARED_PHRASES {
            text = text.replace(&advice.replace("FLAG", flag), &replacement.replace("FLAG", flag));
        }
    }

    let mut words: Vec<String> = Vec::new();
    let mut follows_flag = false;
    for word in text.split(' ') {
        let bare = word.trim_matches(|c: char| !c.is_alphanumeric() && c != '-');
        let control = controls.iter().find(|control| !bare.is_empty() && control.flag == bare);
        let is_placeholder = follows_flag && !bare.is_empty() && bare.chars().all(|c| c.is_ascii_uppercase());
        follows_flag = control.is_some();

        match (control, words.last_mut()) {
            (None, Some(last)) if is_placeholder => last.push_str(&word.replace(bare, "")),
            (None, _) => words.push(word.to_owned()),
            (Some(control), last) => {
                if let Some(last) = last.filter(|last| VERBS.contains(&last.as_str())) {
                    control.verb.clone_into(last);
                }
                words.push(word.replace(bare, &format!("“{}”", control.label)));
            }
        }
    }
    words.join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_name_the_controls_of_a_dialog() {
        let controls = [
            Control { flag: "--force".into(), verb: "tick", label: "Supersede".into() },
            Control { flag: "--as".into(), verb: "fill in", label: "Variable".into() },
            Control { flag: "--no-deploy".into(), verb: "clear", label: "Deploy now".into() },
        ];
        for (message, expected) in [
            ("v2 is in progress: wait, or use --force", "v2 is in progress: wait, or tick “Supersede”"),
            ("it is taken: add --as VARIABLE, or detach", "it is taken: fill in “Variable”, or detach"),
            ("it has a volume (--force strands it)", "it has a volume (“Supersede” strands it)"),
            ("save it with --no-deploy, or wait", "save it with “Deploy now” cleared, or wait"),
            (
                "only a rollout removes it: leave out --no-deploy",
                "only a rollout removes it: tick “Deploy now”",
            ),
            ("--no-deploy saves it", "clearing “Deploy now” saves it"),
            ("use --force-all or --other", "use --force-all or --other"),
            (
                "run `nodectl deploy --force`, or add --force",
                "run `nodectl deploy --force`, or tick “Supersede”",
            ),
        ] {
            assert_eq!(for_dialog(message, &controls), expected);
        }
    }
}
