//! Commands written as one string.

/// Characters that join several commands.
const OPERATORS: &[char] = &[';', '&', '|', '(', ')', '\n'];
/// Characters that expand or redirect within one command.
const EXPANSIONS: &[char] = &['$', '`', '<', '>', '*', '?', '[', '~'];
/// First words that only a shell understands.
const BUILTINS: &[&str] =
    &["exec", "exit", "cd", "export", "eval", "set", "source", "command", "trap", ".", ":", "!"];

/// Turns a command line into a program and its arguments.
///
/// A line without shell syntax is only split. It then works in an image without a shell, and
/// entrypoint scripts that look at their first argument (postgres, redis) see the real one.
pub(crate) fn shell_words(line: &str) -> Vec<String> {
    let line = line.trim();
    let shell = |script: String| vec!["/bin/sh".to_owned(), "-c".to_owned(), script];
    let Some(words) = shlex::split(line) else { return shell(line.to_owned()) };

    let is_shell_word =
        |word: &String| BUILTINS.contains(&word.as_str()) || (word.contains('=') && !word.starts_with('-'));
    let syntax = unquoted(line).replace(">&", ">");
    if syntax.contains(OPERATORS) || words.first().is_some_and(is_shell_word) {
        shell(line.to_owned())
    } else if syntax.contains(EXPANSIONS) {
        // Without exec the shell would stay PID 1 and ignore the stop signal.
        shell(format!("exec {line}"))
    } else {
        words
    }
}

/// The words of a command whose only argument may be a whole command line; `None` for any other command.
pub fn command_line_words(command: &[String]) -> Option<Vec<String>> {
    let [line] = command else { return None };
    Some(shell_words(line)).filter(|words| !words.is_empty() && words != command)
}

/// The characters of a line that quotes and backslashes leave to the shell.
fn unquoted(line: &str) -> String {
    let (mut active, mut quote) = (String::new(), None);
    let mut characters = line.chars();
    while let Some(character) = characters.next() {
        match (quote, character) {
            (None | Some('"'), '\\') => _ = characters.next(),
            (None, '"' | '\'') => quote = Some(character),
            (Some(open), _) if open == character => quote = None,
            (None, _) | (Some('"'), '$' | '`') => active.push(character),
            _ => {}
        }
    }

    active
}

#[cfg(test)]
mod tests {
    use super::shell_words;

    #[test]
    fn a_shell_is_used_only_where_the_line_needs_one() {
        assert_eq!(shell_words("nginx -g 'daemon off;'"), ["nginx", "-g", "daemon off;"]);
        assert_eq!(shell_words("--port=1 \"a b\" '$X'"), ["--port=1", "a b", "$X"]);
        for line in ["serve -b :$PORT", "serve \"$PORT\"", "serve 2>&1", "java -jar *.jar"] {
            assert_eq!(shell_words(line), ["/bin/sh", "-c", &format!("exec {line}")]);
        }
        for line in ["migrate && serve", "A=1 serve", "exec serve", "a\nb"] {
            assert_eq!(shell_words(line), ["/bin/sh", "-c", line]);
        }
    }
}
