//! Wildcard patterns in the dialect of Dockerfiles. Unlike gitignore and most glob libraries, it
//! has no `{a,b}`, and `**` may stand next to other characters.

use regex::Regex;

/// Compiles a pattern that must match a whole path. `*` and `?` stop at slashes; `**` does not.
pub fn path_pattern(pattern: &str) -> Result<Regex, String> {
    compile(&format!("^{}$", translate(pattern, "[^/]")), pattern)
}

/// Compiles a shell pattern, in which slashes are ordinary characters.
pub fn text_pattern(pattern: &str, is_anchored: bool) -> Result<Regex, String> {
    let regex = translate(pattern, ".");
    compile(&if is_anchored { format!("^{regex}$") } else { regex }, pattern)
}

pub fn has_wildcard(text: &str) -> bool {
    text.contains(['*', '?', '['])
}

fn compile(regex: &str, pattern: &str) -> Result<Regex, String> {
    Regex::new(&format!("(?s){regex}")).map_err(|_| format!("invalid pattern {pattern:?}"))
}

fn translate(pattern: &str, any: &str) -> String {
    let literal = |c: char| regex::escape(c.encode_utf8(&mut [0; 4]));
    let mut regex = String::new();
    let mut chars = pattern.chars().peekable();
    let mut in_class = false;
    while let Some(c) = chars.next() {
        match c {
            '\\' => regex += &literal(chars.next().unwrap_or('\\')),
            ']' | '-' | '^' if in_class => {
                in_class = c != ']';
                regex.push(c);
            }
            _ if in_class => regex += &literal(c),
            '[' => {
                in_class = true;
                regex.push(c);
            }
            '*' if chars.next_if_eq(&'*').is_some() => {
                regex += if chars.next_if_eq(&'/').is_some() { "(?:.*/)?" } else { ".*" };
            }
            '*' => regex += &format!("{any}*"),
            '?' => regex += any,
            _ => regex += &literal(c),
        }
    }

    regex
}
