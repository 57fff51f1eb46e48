//! Provisioning scripts, as editors and browsers write them.

use crate::command::Rejection;
use crate::syntax::text::without_mark;

/// The size limit of a setting.
pub const BYTES_MAX: usize = crate::app::secret::VALUE_BYTES_MAX;

/// Returns the script as it is stored and run: without a byte order mark, with Unix line endings, and with
/// nothing before its `#!` line.
///
/// # Errors
/// It is too large, or not text.
pub fn normalize(text: &str) -> Result<String, Rejection> {
    let text = without_mark(text);
    let text = Some(text.trim_start()).filter(|rest| rest.starts_with("#!")).unwrap_or(text);
    let line_ending = if text.contains('\n') { "\r\n" } else { "\r" };
    let script = text.replace(line_ending, "\n");

    if script.len() > BYTES_MAX {
        return Err(Rejection::Invalid(format!(
            "the script has {} bytes, and the limit is {BYTES_MAX}: let it download larger files",
            script.len()
        )));
    }
    if script.contains('\0') {
        return Err(Rejection::Invalid("the script is not text: save it as UTF-8".into()));
    }

    Ok(script)
}

/// The program and arguments of the script's `#!` line; empty if it has none. Unlike Linux, this splits
/// the arguments, so that `#!/usr/bin/env bash -e` does what its author means.
pub fn interpreter(script: &str) -> Vec<String> {
    let line = script.lines().next().and_then(|line| line.strip_prefix("#!")).unwrap_or_default();
    let mut words =
        shlex::split(line).unwrap_or_else(|| line.split_whitespace().map(str::to_owned).collect());

    // The words are split already, and BusyBox has no `env -S`.
    if matches!(&words[..], [program, flag, ..] if program.ends_with("/env") && flag == "-S") {
        words.remove(1);
    }
    words
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_endings_and_byte_order_marks_do_not_reach_the_shell() {
        for text in [
            "#!/bin/sh\necho hi\n",
            "#!/bin/sh\r\necho hi\r\n",
            "#!/bin/sh\recho hi\r",
            "\u{feff}#!/bin/sh\r\necho hi\n",
            "\r\n  #!/bin/sh\necho hi\n",
        ] {
            assert_eq!(normalize(text).unwrap(), "#!/bin/sh\necho hi\n", "{text:?}");
        }
        assert_eq!(normalize("\n\nfalse").unwrap(), "\n\nfalse", "line numbers stay");
    }

    #[test]
    fn large_and_binary_scripts_are_refused() {
        assert!(normalize(&"#".repeat(BYTES_MAX)).is_ok());
        assert!(normalize(&"#".repeat(BYTES_MAX + 1)).unwrap_err().to_string().contains("limit is 65536"));
        assert!(normalize("e\0c\0h\0o\0").unwrap_err().to_string().contains("UTF-8"));
    }

    #[test]
    fn the_first_line_names_the_interpreter() {
        for (script, expected) in [
            ("echo hi", ""),
            ("#!\necho hi", ""),
            ("# note\n#!/bin/bash", ""),
            ("#! /bin/bash -e -u \necho", "/bin/bash|-e|-u"),
            ("#!/usr/bin/env python3", "/usr/bin/env|python3"),
            ("#!/usr/bin/env -S awk -v 'a=b c' -f", "/usr/bin/env|awk|-v|a=b c|-f"),
        ] {
            assert_eq!(interpreter(script).join("|"), expected, "{script:?}");
        }
    }
}
