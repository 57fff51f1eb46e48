//! With `-o json`, a failure also prints one JSON object, with the shape and the codes of the JSON API's errors.
//!
//! The object is the last line of standard error, because scripts take any JSON on standard output for a result.

use crate::advice::qualify;
use crate::failure::Failure;
use crate::output::{Format, escapes};
use crate::views;
use clap::ArgMatches;
use std::ffi::OsString;
use std::io::{self, Write};
use std::process::ExitCode;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use tonic::Code;

const INTERRUPTED: u8 = 130;

/// Set from the command line until the object is printed. These are global because the process's streams are.
static IS_WANTED: AtomicBool = AtomicBool::new(false);
static RESULT_MESSAGE: OnceLock<String> = OnceLock::new();

/// Enables the object if the command line selects JSON. One that could not be parsed is judged by its words.
pub fn select(line: &[OsString], matches: Option<&ArgMatches>) {
    IS_WANTED.store(matches.map_or_else(|| mentions_json(line), selects_json), Ordering::Relaxed);
}

/// Enables the object in a process that has no command line.
pub fn enable() {
    IS_WANTED.store(true, Ordering::Relaxed);
}

pub fn selects_json(matches: &ArgMatches) -> bool {
    let mut commands = std::iter::successors(Some(matches), |outer| Some(outer.subcommand()?.1));
    commands.any(|command| matches!(command.try_get_one::<Format>("format"), Ok(Some(Format::Json))))
}

/// Gives the message for [`print_exit`].
pub fn note_failed_result(message: &str) {
    RESULT_MESSAGE.get_or_init(|| message.to_owned());
}

pub fn print(failure: &Failure) {
    if !IS_WANTED.swap(false, Ordering::Relaxed) {
        return;
    }

    let mut object = serde_json::json!({"error": {
        "code": code_of(failure),
        "message": qualify(&failure.message),
        "hint": failure.hint.as_deref().map(qualify),
        "exit_status": failure.code,
    }});
    if !failure.findings.is_empty() {
        let findings: Vec<views::Finding> = failure.findings.iter().map(views::Finding::qualified).collect();
        object["error"]["findings"] = serde_json::json!(findings);
    }
    _ = writeln!(io::stderr(), "{}", escapes::harmless_json(object.to_string()));
}

pub fn print_usage_error(error: &clap::Error) {
    let text = error.to_string();
    let text = text.trim().trim_start_matches("error: ");
    print(&match text.split_once("\n\n") {
        Some((message, hint)) => Failure::usage(message).hint(hint.trim()),
        None => Failure::usage(text),
    });
}

/// For a command that reports a failure through its result and its exit status. Does nothing after a success.
pub fn print_exit(exit: ExitCode) {
    let Some(code) = (1..=u8::MAX).find(|code| ExitCode::from(*code) == exit) else { return };
    let failure = match RESULT_MESSAGE.get() {
        _ if code == INTERRUPTED => Failure::new("the command was interrupted").kind(Code::Cancelled),
        Some(message) => Failure::new(message),
        None => Failure::new("the command failed").hint("its output has the details"),
    };
    print(&Failure { code, ..failure });
}

fn mentions_json(line: &[OsString]) -> bool {
    let options: Vec<_> =
        line.iter().filter_map(|word| word.to_str()).take_while(|word| *word != "--").collect();
    options.iter().any(|word| matches!(*word, "--json" | "-ojson" | "-o=json" | "--output=json"))
        || options.windows(2).any(|pair| matches!(pair, ["-o" | "--output", "json"]))
}

/// Scripts depend on these names; docs/api.md lists them.
fn code_of(failure: &Failure) -> &'static str {
    match failure.kind {
        Code::InvalidArgument => "INVALID_ARGUMENT",
        Code::NotFound => "NOT_FOUND",
        Code::AlreadyExists => "ALREADY_EXISTS",
        Code::FailedPrecondition => "FAILED_PRECONDITION",
        Code::Aborted => "ABORTED",
        Code::Unauthenticated => "UNAUTHENTICATED",
        Code::PermissionDenied => "PERMISSION_DENIED",
        Code::ResourceExhausted | Code::OutOfRange => "RESOURCE_EXHAUSTED",
        Code::Unavailable => "UNAVAILABLE",
        Code::DeadlineExceeded => "DEADLINE_EXCEEDED",
        Code::Cancelled => "CANCELLED",
        Code::Unimplemented => "UNIMPLEMENTED",
        Code::Internal | Code::DataLoss => "INTERNAL",
        Code::Unknown | Code::Ok => "FAILED",
    }
}
