//! Rewords the API's advice about CLI flags for the forms that have a control for the same thing.

const PHRASES: [(&str, &str); 10] = [
    ("use --yes (nodectl 0.8 or later; leave_volumes in the API)", "tick the box that leaves it behind"),
    ("or add --allow-http", "or tick the box that allows plain http"),
    ("add --token-stdin", "connect the repository again with an access token"),
    ("connect it again with --previews", "connect it again, and tick the box for previews"),
    ("use --yes to leave them pending", "tick the box to leave them pending"),
    ("then add --replace to move", "then tick the box to move"),
    ("or remove it with --force", "or tick the box to remove it anyway"),
    ("choose less with --memory", "choose less memory"),
    ("choose a new name with --name", "choose a new name"),
    ("use --port, or port", "use the Port field, or port"),
];

pub(super) fn for_browser(message: &str) -> String {
    let found = PHRASES.iter().filter(|(advice, _)| message.contains(advice));
    found.fold(message.to_owned(), |text, (advice, replacement)| text.replace(advice, replacement))
}
