//! Parsing, expansion and configuration. Steps that need containers are in tests/cluster/builds.rs.

use super::config::Config;
use super::expand::Scope;
use super::parse::{CommandLine, Instruction, parse};
use serde_json::json;

fn scope() -> Scope {
    let variables = [("A", "one two"), ("EMPTY", ""), ("V", "1.2.3")];
    Scope { variables: variables.map(|(name, value)| (name.into(), value.into())).into(), escape: '\\' }
}

#[test]
fn variables_and_quotes_expand_as_in_docker() {
    for (text, expanded) in [
        (r#"$A/${A}x/$Ax/"$A"/'$A'/\$A"#, "one two/one twox//one two/$A/$A"),
        ("${EMPTY:-a},${EMPTY-a},${NONE-a},${EMPTY:+b},${EMPTY+b},${NONE:-${V}}", "a,,a,,b,1.2.3"),
        ("${V#*.} ${V##*.} ${V%.*} ${V%%.*} ${V/./_} ${V//./}", "2.3 3 1.2 1 1_2.3 123"),
        (r#""a\nb\"c" a\ b $(id) 5$"#, r#"a\nb"c a b $(id) 5$"#),
    ] {
        assert_eq!(scope().expand(text).unwrap(), expanded);
    }
    assert_eq!(scope().expand_heredoc(r#"'$V' "\$V" \n"#).unwrap(), r#"'1.2.3' "$V" \n"#);

    for (text, error) in
        [("${A", "missing closing }"), ("'a", "missing closing '"), ("${B:?set it}", "B: set it")]
    {
        assert_eq!(scope().expand(text).unwrap_err().0, error);
    }
    assert!(scope().expand(&"${A:-".repeat(100_000)).unwrap_err().0.contains("nested"));
}

#[test]
fn continuations_comments_and_heredocs_are_joined() {
    for (text, command, bodies) in [
        ("\u{feff}from a\r\nrun a \\ \r\n # note\r\n\r\n  b\r\n", "a   b", vec![]),
        ("# escape=`\nFROM a\nRUN a `\nb\\", "a b\\", vec![]),
        (
            "FROM a\nRUN cat <<A && cat <<-'B'\n# 1\nA\n\t2\n\tB",
            "cat <<A && cat <<-'B'",
            vec!["# 1\n", "2\n"],
        ),
        ("FROM a\nRUN cat << A\n1\nA", "cat << A", vec!["1\n"]),
        ("FROM a\nRUN a $(( 1 << 2 )) ' <<A' <<<b", "a $(( 1 << 2 )) ' <<A' <<<b", vec![]),
        ("FROM a\nRUN [ -f a ]", "[ -f a ]", vec![]),
    ] {
        let file = parse("Dockerfile", text).unwrap();
        let [step] = &file.stages[0].steps[..] else { panic!("{text}") };
        assert_eq!(step.instruction, Instruction::Run(CommandLine::Shell(command.into())));
        assert_eq!(step.heredocs.iter().map(|heredoc| &heredoc.body).collect::<Vec<_>>(), bodies);
    }
}

#[test]
fn errors_name_the_file_and_line() {
    for (text, start) in [
        ("# nothing", "F has no FROM"),
        ("RUN a", "F:1: only ARG"),
        ("FROM a\n\nRUNN a", "F:3: unknown instruction"),
        ("FROM a\nRUN a \\\n b\nCOPY --form=a b c", "F:4: unsupported flag --form"),
        ("FROM a\nCOPY --from a b c", "F:2: --from needs a value"),
        ("FROM a\nENV A=1 B", "F:2: expected NAME=VALUE"),
        ("FROM a\nRUN <<EOF\na", "F:2: the here-document is not closed"),
    ] {
        let error = parse("F", text).err().unwrap().0;
        assert!(error.starts_with(start), "{error}");
    }
}

#[test]
fn instructions_and_variables_are_limited_together() {
    let lines = |count| format!("FROM a\n{}", "ENV A=1\n".repeat(count));
    assert_eq!(parse("F", &lines(1999)).unwrap().stages[0].steps.len(), 1999);

    for (text, line) in [
        (lines(50_000), 2001),
        (format!("FROM a\nENV {}", "A=1 ".repeat(2000)), 2),
        (format!("ARG {}\nFROM a", "A ".repeat(2001)), 1),
    ] {
        let error = parse("F", &text).err().unwrap().0;
        assert!(
            error.starts_with(&format!("F:{line}: a Dockerfile can have at most 2000 instructions")),
            "{error}"
        );
    }
}

#[test]
fn settings_change_the_configuration() {
    let text = "FROM a\nENV PATH=/x B=\"$A\"\nENV C c  d\nLABEL \"a b\"=$V\nEXPOSE 80-81 53/UDP\nVOLUME [\"/$V\"]\n\
        SHELL [\"bash\", \"-c\"]\nENTRYPOINT go $A\nHEALTHCHECK --interval=1m30s CMD [\"ok\"]\nONBUILD RUN a";
    let mut config = Config::inherit(json!({ "Cmd": ["inherited"], "Labels": null }));
    for step in &parse("F", text).unwrap().stages[0].steps {
        let Instruction::Set(setting) = &step.instruction else { panic!("{}", step.text) };
        config.apply(setting, step, &scope()).unwrap();
    }

    let expected = json!({
        "Env": ["PATH=/x", "B=one two", "C=c  d"],
        "Labels": { "a b": "1.2.3" },
        "ExposedPorts": { "80/tcp": {}, "81/tcp": {}, "53/udp": {} },
        "Volumes": { "/1.2.3": {} },
        "Shell": ["bash", "-c"],
        "Entrypoint": ["bash", "-c", "go $A"],
        "Healthcheck": { "Test": ["CMD", "ok"], "Interval": 90_000_000_000_u64 },
        "OnBuild": ["RUN a"],
    });
    assert_eq!(config.fields, expected);
}

#[test]
fn an_empty_list_clears_the_entrypoint() {
    for text in ["FROM a\nENTRYPOINT []", "FROM a\nentrypoint [ ]"] {
        let file = parse("F", text).unwrap();
        let step = &file.stages[0].steps[0];
        let Instruction::Set(setting) = &step.instruction else { panic!("{text}") };
        let mut config = Config::inherit(json!({ "Entrypoint": ["uv"] }));
        config.apply(setting, step, &scope()).unwrap();
        assert_eq!(config.fields["Entrypoint"], json!([]));
    }
}

#[test]
fn modes_are_octal_or_symbolic() {
    for (text, mode) in [
        ("0750", Some(0o750)),
        ("+x", Some(0o755)),
        ("g=u,o-r", Some(0o660)),
        ("a=rX", Some(0o444)),
        ("888", None),
    ] {
        assert_eq!(super::mode::apply(text, 0o644, false), mode, "{text}");
    }
}
