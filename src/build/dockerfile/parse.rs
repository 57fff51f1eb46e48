//! Parses a Dockerfile into stages and steps. Variables are expanded later, when a step runs.

use super::expand::split_words;
use super::lines::{self, Heredoc, Line};
use crate::executor::{Failure, Result, fail};
use nodectl_model::syntax::text::{InvalidBytes, check_values, without_mark};
use parse_dockerfile::{self as syntax, HealthcheckArguments, JsonOrStringArray, UnescapedString};

const FILE_BYTES_MAX: usize = 1 << 20;
/// Stages are built recursively, so their number bounds the stack.
const STAGES_MAX: usize = 128;
/// Each step copies the variables before it, so a build's time grows with the square of this.
const INSTRUCTIONS_MAX: usize = 2000;
/// Replaces `<<` in the text that the library sees; `lines.rs` has read the here-documents already.
const HEREDOC_MASK: &str = "\u{e000}";

pub(super) struct Dockerfile {
    pub escape: char,
    /// The `ARG` steps before the first `FROM`.
    pub global_args: Vec<Step>,
    pub stages: Vec<Stage>,
}

pub(super) struct Stage {
    /// In lower case.
    pub name: Option<String>,
    pub base: String,
    pub from: Step,
    pub steps: Vec<Step>,
}

pub(super) struct Step {
    /// `Dockerfile:12`.
    pub location: String,
    pub text: String,
    /// A flag without a value has the value `true`.
    pub flags: Vec<(String, String)>,
    pub heredocs: Vec<Heredoc>,
    pub instruction: Instruction,
}

#[derive(Debug, PartialEq)]
pub(super) enum Instruction {
    From { image: String, name: Option<String> },
    Arg(Vec<(String, Option<String>)>),
    Run(CommandLine),
    Copy { sources: Vec<String>, destination: String, is_add: bool },
    Workdir(String),
    Set(Setting),
}

/// An instruction that changes only the image's configuration.
#[derive(Debug, PartialEq)]
pub(super) enum Setting {
    Cmd(CommandLine),
    Entrypoint(CommandLine),
    Env(Vec<(String, String)>),
    Expose(Vec<String>),
    Healthcheck(Option<CommandLine>),
    Label(Vec<(String, String)>),
    Maintainer(String),
    OnBuild(String),
    Shell(Vec<String>),
    StopSignal(String),
    User(String),
    Volume(Vec<String>),
}

#[derive(Debug, PartialEq)]
pub(super) enum CommandLine {
    Exec(Vec<String>),
    Shell(String),
}

impl Step {
    pub fn flag_values(&self, name: &'static str) -> impl Iterator<Item = &str> {
        self.flags.iter().filter(move |(flag, _)| flag == name).map(|(_, value)| value.as_str())
    }

    pub fn flag(&self, name: &'static str) -> Option<&str> {
        self.flag_values(name).last()
    }
}

/// Parses a whole file. Errors start with `file:line`.
pub(super) fn parse(file: &str, text: &str) -> Result<Dockerfile> {
    if text.len() > FILE_BYTES_MAX {
        fail!("{file} is larger than 1 MiB");
    }

    let text = without_mark(text);
    let escape = lines::escape_character(text);
    let instructions = |text: &str| {
        let lines = lines::split(file, text, escape).ok()?;
        Some(lines.into_iter().map(|line| (line.text, line.heredocs)).collect::<Vec<_>>())
    };
    if let Err(InvalidBytes { line }) = check_values(text, instructions) {
        fail!("{file}:{line}: it {}", InvalidBytes::PROBLEM);
    }

    let (mut global_args, mut stages) = (Vec::new(), Vec::<Stage>::new());
    for step in parse_steps(file, text, escape)? {
        match (&step.instruction, stages.last_mut()) {
            (Instruction::From { image, name }, _) => {
                stages.push(Stage { name: name.clone(), base: image.clone(), from: step, steps: Vec::new() });
            }
            (_, Some(stage)) => stage.steps.push(step),
            (Instruction::Arg(_), None) => global_args.push(step),
            (_, None) => fail!("{}: only ARG may come before the first FROM", step.location),
        }
    }

    match stages.len() {
        0 => fail!("{file} has no FROM instruction"),
        1..=STAGES_MAX => Ok(Dockerfile { escape, global_args, stages }),
        _ => fail!("{file} has more than {STAGES_MAX} stages"),
    }
}

pub(super) fn parse_steps(file: &str, text: &str, escape: char) -> Result<Vec<Step>> {
    let mut steps = Vec::new();
    let mut count = 0;
    for line in lines::split(file, text, escape)? {
        let location = format!("{file}:{}", line.number);
        let (instruction, flags) = parse_line(&line, escape).map_err(|error| error.at(&location))?;

        count += match &instruction {
            Instruction::Arg(variables) => variables.len().max(1),
            Instruction::Set(Setting::Env(variables)) => variables.len().max(1),
            _ => 1,
        };
        if count > INSTRUCTIONS_MAX {
            fail!(
                "{location}: a Dockerfile can have at most {INSTRUCTIONS_MAX} instructions, and each variable of \
                 ENV or ARG counts as one"
            );
        }
        steps.push(Step { location, text: line.text, flags, heredocs: line.heredocs, instruction });
    }

    Ok(steps)
}

fn parse_line(line: &Line, escape: char) -> Result<(Instruction, Vec<(String, String)>)> {
    // The library rejects the empty list, which clears an inherited entrypoint.
    if line.text.split_whitespace().collect::<String>().eq_ignore_ascii_case("ENTRYPOINT[]") {
        return Ok((Instruction::Set(Setting::Entrypoint(CommandLine::Exec(Vec::new()))), Vec::new()));
    }
    let source = format!("# escape={escape}\nFROM scratch\n{}", line.text.replace("<<", HEREDOC_MASK));
    let parsed = syntax::parse(&source).map_err(|error| Failure(format!("{error:#}")))?;
    let [_, parsed] = &parsed.instructions[..] else { fail!("expected one instruction on this line") };
    Ok((instruction(parsed, line, escape)?, flags(parsed)?))
}

fn instruction(parsed: &syntax::Instruction<'_>, line: &Line, escape: char) -> Result<Instruction> {
    use syntax::Instruction as I;

    Ok(match parsed {
        I::From(from) => Instruction::From {
            image: string(&from.image),
            name: from.as_.as_ref().map(|(_, name)| name.value.to_lowercase()),
        },
        I::Arg(arg) => Instruction::Arg(
            split_words(&string(&arg.arguments), escape).into_iter().map(assignment).collect(),
        ),
        I::Run(run) => Instruction::Run(command(&run.arguments)?),
        I::Copy(copy) => copy_instruction(&copy.src, &copy.dest, false),
        I::Add(add) => copy_instruction(&add.src, &add.dest, true),
        I::Workdir(workdir) => Instruction::Workdir(string(&workdir.arguments)),
        other => Instruction::Set(setting(other, line, escape)?),
    })
}

fn setting(parsed: &syntax::Instruction<'_>, line: &Line, escape: char) -> Result<Setting> {
    use syntax::Instruction as I;

    Ok(match parsed {
        I::Cmd(cmd) => Setting::Cmd(command(&cmd.arguments)?),
        I::Entrypoint(entrypoint) => Setting::Entrypoint(command(&entrypoint.arguments)?),
        I::Env(env) => Setting::Env(pairs(&string(&env.arguments), escape)?),
        I::Expose(expose) => Setting::Expose(strings(&expose.arguments)),
        I::Healthcheck(check) => Setting::Healthcheck(match &check.arguments {
            HealthcheckArguments::Cmd { arguments, .. } => Some(command(arguments)?),
            _ => None,
        }),
        I::Label(label) => Setting::Label(pairs(&string(&label.arguments), escape)?),
        I::Maintainer(maintainer) => Setting::Maintainer(string(&maintainer.name)),
        I::Onbuild(trigger) if matches!(*trigger.instruction, I::From(_) | I::Maintainer(_)) => {
            fail!("FROM and MAINTAINER are not allowed after ONBUILD")
        }
        I::Onbuild(_) => {
            let (_, trigger) = line.text.split_once(char::is_whitespace).unwrap_or_default();
            Setting::OnBuild(lines::with_heredocs(trigger.trim_start(), &line.heredocs))
        }
        I::Shell(shell) => Setting::Shell(strings(&shell.arguments)),
        I::Stopsignal(signal) => Setting::StopSignal(string(&signal.arguments)),
        I::User(user) => Setting::User(string(&user.arguments)),
        I::Volume(volume) => Setting::Volume(match &volume.arguments {
            JsonOrStringArray::Json(paths) => strings(&paths.value),
            JsonOrStringArray::String(paths) => strings(paths),
        }),
        _ => fail!("unsupported instruction"),
    })
}

fn flags(parsed: &syntax::Instruction<'_>) -> Result<Vec<(String, String)>> {
    use syntax::Instruction as I;

    let (given, known): (&[syntax::Flag<'_>], &[&str]) = match parsed {
        I::From(from) => (&from.options, &["platform"]),
        I::Run(run) => (&run.options, &["mount", "network", "security"]),
        I::Copy(copy) => (&copy.options, &["from", "chown", "chmod", "link", "parents", "exclude"]),
        I::Add(add) => {
            (&add.options, &["chown", "chmod", "link", "exclude", "checksum", "unpack", "keep-git-dir"])
        }
        I::Healthcheck(check) => {
            (&check.options, &["interval", "timeout", "start-period", "start-interval", "retries"])
        }
        _ => (&[], &[]),
    };

    let flag = |flag: &syntax::Flag<'_>| {
        let name = string(&flag.name);
        if !known.contains(&name.as_str()) {
            fail!("unsupported flag --{name}; this instruction accepts --{}", known.join(", --"));
        }
        if flag.value.is_none() && !["link", "parents", "unpack", "keep-git-dir"].contains(&name.as_str()) {
            fail!("--{name} needs a value: --{name}=VALUE");
        }
        Ok((name, flag.value.as_ref().map_or_else(|| "true".to_owned(), string)))
    };

    given.iter().filter(|flag| !flag.name.value.is_empty()).map(flag).collect()
}

fn copy_instruction(
    sources: &[syntax::Source<'_>],
    destination: &UnescapedString<'_>,
    is_add: bool,
) -> Instruction {
    let paths = sources.iter().filter_map(|source| match source {
        syntax::Source::Path(path) => Some(string(path)),
        _ => None,
    });
    let sources = paths.filter(|path| !path.starts_with("<<")).collect();
    Instruction::Copy { sources, destination: string(destination), is_add }
}

fn command(parsed: &syntax::Command<'_>) -> Result<CommandLine> {
    match parsed {
        syntax::Command::Exec(words) => Ok(CommandLine::Exec(strings(&words.value))),
        syntax::Command::Shell(text) => Ok(CommandLine::Shell(text.value.replace(HEREDOC_MASK, "<<"))),
        _ => fail!("unsupported command syntax"),
    }
}

/// Parses `A=1 B=2`, or the older form `A the rest of the line`.
fn pairs(text: &str, escape: char) -> Result<Vec<(String, String)>> {
    let words = split_words(text, escape);
    if let [name, _, ..] = words[..]
        && !name.contains('=')
    {
        return Ok(vec![(name.to_owned(), text.trim_start()[name.len()..].trim().to_owned())]);
    }

    let pair = |word| match assignment(word) {
        (name, Some(value)) if !name.is_empty() => Ok((name, value)),
        _ => fail!("expected NAME=VALUE, found {word:?}"),
    };
    words.into_iter().map(pair).collect()
}

fn assignment(word: &str) -> (String, Option<String>) {
    word.split_once('=')
        .map_or((word.to_owned(), None), |(name, value)| (name.to_owned(), Some(value.to_owned())))
}

fn string(text: &UnescapedString<'_>) -> String {
    text.value.replace(HEREDOC_MASK, "<<")
}

fn strings(texts: &[UnescapedString<'_>]) -> Vec<String> {
    texts.iter().map(string).collect()
}
