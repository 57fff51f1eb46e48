//! Rewords the API's advice about CLI flags for the forms that have a control for the same thing, and gives
//! commands the spelling that the manual uses.

use nodectl_base::spellings::respell;

const PHRASES: [(&str, &str); 9] = [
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
    found.fold(respell(message), |text, (advice, replacement)| text.replace(advice, replacement))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_have_the_spelling_of_the_manual() {
        assert_eq!(for_browser("see `nodectl db show main`"), "see `nodectl db show main`");
    }
}
