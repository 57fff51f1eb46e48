//! `nodectl node add --cloud-init`: user data that joins a new machine at its first boot.

use super::machine::join_script;
use super::member::{MemberFlags, quoted};
use super::{AddArguments, cluster};
use crate::client::Client;
use crate::client::address::Address;
use crate::commands::nodes::token::parse_lifetime;
use crate::failure::Failure;
use crate::output::Out;
use anyhow::Context;
use nodectl_pki::Token;
use nodectl_pki::mesh::dial_pinned;

const SCRIPT_PATH: &str = "/run/nodectl-join.sh";
const PROGRAM: &str = "/usr/local/bin/nodectl";
const DEFAULT_LIFETIME: &str = "1h";
/// The network may come up late.
const CURL: &str = "curl -fsS --retry 10 --retry-connrefused";

/// Where the machine gets the binary.
enum Source<'a> {
    /// The server's own, verified with this PEM certificate of the cluster's CA.
    Server(String),
    /// A release at this base URL.
    Release(&'a str),
}

pub async fn print(args: &AddArguments, client: &Client, out: &Out) -> anyhow::Result<()> {
    let (uses, lifetime) = (args.uses.unwrap_or(1), args.expires.as_deref().unwrap_or(DEFAULT_LIFETIME));
    let lifetime_s = parse_lifetime(Some(lifetime))?;
    args.member.check(uses as usize)?;
    if uses > 1 && args.member.of_init(0) != args.member.of_init(1) {
        return Err(Failure::usage(
            "machines that share user data cannot have different names, addresses or zones",
        )
        .into());
    }
    if cluster::find(client).await?.is_none() {
        return Err(Failure::new("there is no cluster for the machine to join")
            .hint("create one with `nodectl node add USER@HOST`, or log in to one")
            .into());
    }

    let (token, server) =
        cluster::create_join_token(client, args.member.token_kind(), lifetime_s, uses).await?;
    let source = match &args.url {
        Some(url) => Source::Release(url.trim_end_matches('/')),
        None => Source::Server(authority_pem(client, &server, &token).await?),
    };
    let user_data = user_data(&script(&source, &server, &token, &args.member)?);

    if out.is_json() {
        return out.json(&serde_json::json!({ "user_data": user_data }));
    }
    out.write(user_data.as_bytes())?;
    out.note(format!("this holds a join token (--uses {uses}, --expires {lifetime}): keep it secret"));
    Ok(())
}

pub fn parse_url(text: &str) -> Result<String, String> {
    let has_scheme = text.starts_with("https://") || text.starts_with("http://");
    if !has_scheme || text.contains(|c: char| c.is_whitespace() || c.is_control()) {
        return Err("expected the https:// address of a directory with a release's files".to_owned());
    }
    Ok(text.to_owned())
}

async fn authority_pem(client: &Client, server: &str, token: &str) -> anyhow::Result<String> {
    let token: Token = token.parse()?;
    let authority = match client.address()? {
        Address::Mesh { login, .. } => {
            login.credentials.roots().iter().find(|root| token.is_for(root)).cloned()
        }
        Address::Socket { .. } => {
            let server = crate::commands::nodes::enrol::address(server)?.to_string();
            dial_pinned(&server, token.pin).await?.1.found().map(|(_, authority)| authority)
        }
    };

    let base64 = data_encoding::BASE64.encode(&authority.context("could not find the cluster's CA")?);
    let lines: Vec<_> = base64.as_bytes().chunks(64).map(String::from_utf8_lossy).collect();
    Ok(format!("-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----", lines.join("\n")))
}

fn script(source: &Source<'_>, server: &str, token: &str, flags: &MemberFlags) -> anyhow::Result<String> {
    let download = match source {
        Source::Server(authority) => format!(
            "cat >ca.pem <<PEM\n{authority}\nPEM\n\
             {}\n\
             printf 'Authorization: Bearer %s\\n' {} |\n  \
             {CURL} --noproxy '*' -H @- --cacert ca.pem --connect-to \"::$server\" -o nodectl https://servers.nodectl.invalid/binary\n\
             install -D nodectl {PROGRAM}\n\
             {PROGRAM} --version || {{ echo 'for another architecture, use node add --cloud-init --url' >&2; exit 1; }}",
            choose_server(server)?,
            shlex::try_quote(token)?,
        ),
        Source::Release(url) => {
            let url = shlex::try_quote(url)?;
            format!("{CURL} -L -o install.sh {url}/install.sh\nsh install.sh {url}")
        }
    };

    Ok(format!(
        r#"set -eu
work=$(mktemp -d)
trap '[ $? = 0 ] || echo "nodectl: step \"$step\" failed" >&2; rm -rf "$work" {SCRIPT_PATH}' EXIT
cd "$work"
step=copy
{download}
step=doctor
{PROGRAM} doctor {} {}
step=join
{}"#,
        shlex::try_quote(server)?,
        quoted(&flags.of_doctor())?,
        join_script(PROGRAM, server, token, &flags.of_join(0))?,
    ))
}

/// Sets `$server` to the cluster address, unless only the public one answers.
fn choose_server(addresses: &str) -> anyhow::Result<String> {
    let Some((private, public)) = addresses.split_once(',') else {
        return Ok(format!("server={}", shlex::try_quote(addresses)?));
    };
    let private = shlex::try_quote(private)?;
    let public = shlex::try_quote(public)?;
    Ok(format!(
        "answers() {{ curl -s -m 10 --noproxy '*' --cacert ca.pem --connect-to \"::$1\" -o /dev/null https://servers.nodectl.invalid/binary; }}\n\
         if ! answers {private} && answers {public}; then server={public}; else server={private}; fi"
    ))
}

/// The script is a file, because cloud-init would log a command of `runcmd` that fails.
fn user_data(script: &str) -> String {
    let content: Vec<String> = script.lines().map(|line| format!("      {line}")).collect();
    format!(
        "#cloud-config\n\
         # Joins this machine to a nodectl cluster. The output is in /var/log/cloud-init-output.log.\n\
         write_files:\n  - path: {SCRIPT_PATH}\n    permissions: \"0600\"\n    content: |\n{}\n\
         runcmd:\n  - [sh, {SCRIPT_PATH}]\n",
        content.join("\n")
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn script_is_valid_and_passes_the_token_only_to_printf() {
        for source in [Source::Server("CERTIFICATE".into()), Source::Release("https://a.test/it's;x")] {
            let script =
                script(&source, "[fd00::1]:7400,192.0.2.1:7400", "nodectl1-secret", &MemberFlags::default())
                    .unwrap();
            assert!(
                std::process::Command::new("sh").args(["-nc", &script]).status().unwrap().success(),
                "{script}"
            );

            let mut with_token = script.lines().filter(|line| line.contains("nodectl1-secret"));
            assert!(with_token.all(|line| line.starts_with("printf ")), "{script}");
            assert!(user_data(&script).starts_with("#cloud-config\n"));
        }
    }
}
