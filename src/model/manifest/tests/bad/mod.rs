//! Invalid manifests and their exact error messages.

mod cases;

use super::faults;
use cases::cases;

#[test]
fn error_gives_line_key_and_fix() {
    for (text, expected) in cases() {
        let expected: Vec<String> = expected.lines().map(|line| format!("nodectl.toml:{line}")).collect();
        assert_eq!(faults(&format!("app = \"shop\"\n{text}")), expected.join("\n"), "{text}");
    }
}

#[test]
fn missing_or_invalid_app_name_is_reported() {
    for (text, expected) in [
        ("", "nodectl.toml:1: \"app\" is missing: add app = \"NAME\" as the first line"),
        (
            "image = \"a\"\n[env]\nA = \"1\"\napp = \"shop\"",
            "nodectl.toml:1: \"app\" is missing: line 4 sets it inside [env]; move it above the first [table]",
        ),
        (
            "app = 1",
            "nodectl.toml:1: \"app\" at the top level must be a name in quotes, such as \"shop\"; it is a number",
        ),
        (
            "app = \"My_Shop\"",
            "nodectl.toml:1: \"app\" at the top level is invalid: app name \"My_Shop\" has characters other than a-z, 0-9 and hyphen",
        ),
    ] {
        assert_eq!(faults(text), expected);
    }
}

#[test]
fn all_errors_are_reported_in_file_order() {
    let text = "app = \"Shop\"\nimge = \"a\"\n[process.web]\ncout = 3\nport = 0\n[[route]]\nhost = \"*\"\n[deploy]\ndeadline = 5\n";
    assert_eq!(
        faults(text).lines().map(|line| line.split(' ').next().unwrap_or_default()).collect::<Vec<_>>(),
        [
            "nodectl.toml:1:",
            "nodectl.toml:2:",
            "nodectl.toml:4:",
            "nodectl.toml:5:",
            "nodectl.toml:7:",
            "nodectl.toml:9:"
        ]
    );
}

#[test]
fn toml_syntax_error_gives_the_line() {
    for (text, line) in [
        ("app = \"shop\"\nimage = shop\n", 2),
        ("app = \"shop\"\napp = \"other\"\n", 2),
        ("app = \"shop\n", 1),
        ("app = \"shop\"\n[process.web\n", 2),
        ("a = 1\r\n\r\n]", 3),
        ("\u{0}", 1),
    ] {
        let errors = faults(text);
        assert!(errors.starts_with(&format!("nodectl.toml:{line}: not valid TOML: ")), "{text:?}: {errors}");
    }
}

#[test]
fn pathological_manifests_fail_without_panic() {
    let deep = format!("app = {}1{}", "[".repeat(100_000), "]".repeat(100_000));
    let dotted = format!("{}=1", vec!["a"; 100_000].join("."));
    let wide = (0..20_000).map(|n| format!("k{n} = 1\n")).collect::<String>();

    let long = format!("{} = 1", "x".repeat(400_000));
    let huge = "#".repeat(crate::manifest::TEXT_BYTES_MAX + 1);
    let processes = (0..51).map(|n| format!("[process.p{n}]\n")).collect::<String>();
    for text in [&deep, &dotted, &wide, &long, &huge, &processes] {
        assert!(!faults(text).is_empty());
    }

    let errors = faults(&wide);
    assert_eq!(errors.lines().count(), 101);
    assert!(errors.ends_with(" more errors"), "{errors}");
}

#[test]
fn no_prefix_of_a_manifest_makes_the_reader_panic() {
    let text = "app = \"shop\"\n[process.web]\nhealth = { http = \"/é\", interval = \"2s\" }\n[[route]]\nhost = \"ü.example\"\n[deploy]\nmax_surge = \"25%\"\n";
    for (end, _) in text.char_indices() {
        // Any result is fine, as long as it does not panic.
        let _verdict = super::parse("nodectl.toml", &text[..end]);
    }
}
