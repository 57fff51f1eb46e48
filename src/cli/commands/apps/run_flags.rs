//! Refuses `nodectl run CMD -a APP`. Everything after CMD belongs to the command, so it would run in the
//! app of the current directory, which may be production.

use crate::client::login::Contexts;
use crate::client::{Client, request};
use crate::failure::{Failure, from_status};
use crate::output::{Tone, plain, say, states};
use crate::target::{TargetArguments, choose_optional, parse_app};
use nodectl_proto::v1::tenants_client::TenantsClient;
use nodectl_proto::v1::{ListAppsRequest, ListTenantsRequest, WhoAmIRequest};

/// A flag among the command's arguments that may be meant for nodectl.
#[derive(Debug, PartialEq, Eq)]
struct Flag<'a> {
    value: &'a str,
    /// No operand follows, unlike in `cp -a src dst`, and the value is not attached, unlike in `ls -al`.
    is_trailing: bool,
}

/// Checks the command of `run`. `has_app` says whether `-a` came before it.
///
/// # Errors
/// The command's arguments seem to name another app, tenant or context than the one that it would run in.
pub(super) async fn check(command: &[String], has_app: bool, client: &Client) -> anyhow::Result<()> {
    // clap drops a `--` before the command, whose words are the last on the command line.
    if std::env::args_os().rev().nth(command.len()).is_some_and(|word| word == "--") {
        return Ok(());
    }

    let is_other =
        |name: &str| name != client.context() && Contexts::of_user().names().iter().any(|it| it == name);
    if let Some(flag) = flags(command, None, "--context").iter().find(|flag| is_other(flag.value)) {
        return Err(ambiguous("--context", flag.value, "context").into());
    }
    check_tenant(command, client).await?;
    if has_app {
        return Ok(());
    }

    let default = choose_optional(&TargetArguments::default())?.map(|chosen| chosen.target.app);
    for flag in flags(command, None, "--environment") {
        if crate::target::app_of_environment(flag.value).is_ok_and(|it| Some(&it.app) != default.as_ref()) {
            return Err(ambiguous("--environment", flag.value, "environment").into());
        }
    }
    for flag in flags(command, Some("-a"), "--app") {
        // A trailing name is refused even if no such app exists, since it may be mistyped.
        let may_be_mistyped = flag.is_trailing && !has_own_a_flag(command);
        if Some(flag.value) != default.as_deref() && (may_be_mistyped || is_app(flag.value, client).await?) {
            return Err(ambiguous("-a", flag.value, "app").into());
        }
    }

    Ok(())
}

/// Refuses another tenant of the caller. Programs have a `--tenant` of their own too, so other names only get a warning.
async fn check_tenant(command: &[String], client: &Client) -> anyhow::Result<()> {
    let mut before = std::env::args_os().rev().skip(command.len());
    let has_tenant = before.any(|word| word.to_string_lossy().split('=').next() == Some("--tenant"));
    let Some(flag) = flags(command, None, "--tenant").pop().filter(|_| !has_tenant) else { return Ok(()) };

    // A node without tenants answers neither call.
    let mut tenants = TenantsClient::new(client.channel().await?);
    let caller = tenants.who_am_i(request(WhoAmIRequest {})).await;
    let current = caller.map_or_else(|_| "default".to_owned(), |reply| reply.into_inner().tenant);
    let known = tenants.list(request(ListTenantsRequest::default())).await;
    let is_known = known.is_ok_and(|reply| reply.get_ref().tenants.iter().any(|it| it.name == flag.value));

    if is_known && flag.value != current {
        return Err(ambiguous("--tenant", flag.value, "tenant").into());
    }
    let warning = format!(
        "warning: `--tenant {}` goes to the command, which runs in tenant {}; `nodectl run -- CMD` hides this warning",
        flag.value,
        plain(&current)
    );
    say(Tone::Warn, &warning);
    Ok(())
}

/// Whether the program is a standard tool for which `-a NAME` is ordinary, as in `ls -a public`.
fn has_own_a_flag(command: &[String]) -> bool {
    const TOOLS: [&str; 12] =
        ["df", "du", "file", "grep", "ls", "od", "rubocop", "strings", "tee", "touch", "tree", "which"];
    command.first().and_then(|program| program.rsplit('/').next()).is_some_and(|name| TOOLS.contains(&name))
}

/// The occurrences of a flag with a valid name as its value, up to the first `--`.
fn flags<'a>(command: &'a [String], short: Option<&str>, long: &str) -> Vec<Flag<'a>> {
    let words: Vec<&str> = command.iter().map(String::as_str).take_while(|word| *word != "--").collect();
    let ends_at = |index: usize| words.get(index + 1).is_none_or(|next| next.starts_with('-'));

    let mut found = Vec::new();
    for (index, word) in words.iter().copied().enumerate() {
        let after_short = short.and_then(|short| word.strip_prefix(short));
        let Some(rest) = word.strip_prefix(long).or(after_short) else { continue };
        found.extend(match rest.strip_prefix('=') {
            Some(value) => Some(Flag { value, is_trailing: ends_at(index) }),
            None if rest.is_empty() => {
                words.get(index + 1).copied().map(|value| Flag { value, is_trailing: ends_at(index + 1) })
            }
            None => after_short.map(|value| Flag { value, is_trailing: false }),
        });
    }

    found.retain(|flag| parse_app(flag.value).is_ok());
    found
}

pub(super) async fn is_app(name: &str, client: &Client) -> anyhow::Result<bool> {
    let reply = client.apps().await?.list(request(ListAppsRequest::default())).await.map_err(from_status)?;
    let mut apps = reply.into_inner().apps.into_iter().filter_map(|status| status.app);
    Ok(apps.any(|app| states::app_name(app.key.as_ref()) == name))
}

fn ambiguous(flag: &str, value: &str, kind: &str) -> Failure {
    Failure::usage(format!("`{flag} {value}` after the command is ambiguous, so nothing was run")).hint(
        format!(
            "to run in {kind} {value}: nodectl run {flag} {value} CMD\n\
         to pass it to the command: nodectl run -- CMD {flag} {value}"
        ),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn standard_tools_keep_their_own_a_flag() {
        assert!(has_own_a_flag(&["/bin/ls".into(), "-a".into(), "public".into()]));
        assert!(!has_own_a_flag(&["rake".into(), "-a".into(), "stagign".into()]));
    }

    #[test]
    fn app_flags_are_found_among_a_commands_arguments() {
        for (line, expected) in [
            ("rake migrate -a staging", Some(("staging", true))),
            ("rake --app staging --trace", Some(("staging", true))),
            ("rake --app=staging", Some(("staging", true))),
            ("rake -astaging", Some(("staging", false))),
            ("cp -a src dst", Some(("src", false))),
            ("ls -a", None),
            ("ls -a /srv", None),
            ("ls -a -l", None),
            ("tee --append log", None),
            ("npm test -- -a staging", None),
        ] {
            let command: Vec<String> = line.split(' ').map(str::to_owned).collect();
            let expected = expected.map(|(value, is_trailing)| Flag { value, is_trailing });
            assert_eq!(flags(&command, Some("-a"), "--app").pop(), expected, "{line}");
        }
    }
}
