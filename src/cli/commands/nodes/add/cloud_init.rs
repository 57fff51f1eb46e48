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
const REFUSAL_ADVICE: &str =
    "the token is spent, expired or revoked, or the keys were rotated: renew the user data";
/// Sets `$zone` to the cloud's availability zone, as a DNS label. Not every cloud has one.
const DETECT_ZONE: &str = "zone=$(cloud-init query v1.availability_zone | tr A-Z a-z | tr -c 'a-z0-9\\n' - | cut -c-40 | \
                           sed 's/^-*//; s/-*$//')\ncase $zone in '' | none | null) zone=default ;; esac\n";

/// Where the machine gets the binary.
enum Source<'a> {
    /// The server's own, verified with this PEM certificate of the cluster's CA.
    Server(String),
    /// A release at this base URL.
    Release(&'a str),
}

pub async fn print(args: &AddArguments, client: &Client, out: &Out) -> anyhow::Result<()> {
    // A scaling group makes any number of machines, for years.
    let is_disposable = args.member.disposable;
    let uses = args.uses.or((!is_disposable).then_some(1));
    let lifetime = args.expires.as_deref().unwrap_or(if is_disposable { "never" } else { DEFAULT_LIFETIME });
    let lifetime_s = parse_lifetime(Some(lifetime))?;
    let is_shared = uses != Some(1);
    if is_shared && args.member.tells_machines_apart() {
        return Err(Failure::usage(
            "machines that share user data cannot have different names, addresses or zones",
        )
        .hint("leave --name and --advertise out; without --zone, each machine takes its zone from cloud-init")
        .into());
    }
    args.member.check(1)?;
    if cluster::find(client).await?.is_none() {
        return Err(Failure::new("there is no cluster for the machine to join")
            .hint("create one with `nodectl node add USER@HOST`, or log in to one")
            .into());
    }

    let created = cluster::create_join_token(client, args.member.token_kind(), lifetime_s, uses).await?;
    let token = &created.token;
    let servers = &created.addresses;
    let source = match &args.url {
        Some(url) => Source::Release(url.trim_end_matches('/')),
        None => Source::Server(authority_pem(client, &servers.join(","), token).await?),
    };
    let detects_zone = (is_shared || is_disposable) && !args.member.has_zone();
    let user_data = user_data(&script(&source, servers, token, &args.member, detects_zone)?);

    if out.is_json() {
        return out.json(&serde_json::json!({ "user_data": user_data }));
    }
    out.write(user_data.as_bytes())?;
    let uses = uses.map_or_else(|| "any number of uses".to_owned(), |uses| format!("--uses {uses}"));
    out.note(format!("this holds a join token ({uses}, --expires {lifetime}): keep it secret"));
    if is_shared {
        out.note(
            "create it again after `nodectl cluster rotate-keys`, and when the servers' addresses change",
        );
    }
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

fn script(
    source: &Source<'_>,
    servers: &[String],
    token: &str,
    flags: &MemberFlags,
    detects_zone: bool,
) -> anyhow::Result<String> {
    let download = match source {
        Source::Server(authority) => download_from_servers(authority, servers, token)?,
        Source::Release(url) => {
            let url = shlex::try_quote(url)?;
            format!("{CURL} -L -o install.sh {url}/install.sh\nsh install.sh {url}")
        }
    };
    let zone = if detects_zone { DETECT_ZONE } else { "" };
    let zone_flag = if detects_zone { r#" --zone="$zone""# } else { "" };

    let servers = servers.join(",");
    Ok(format!(
        r#"set -eu
work=$(mktemp -d)
trap '[ $? = 0 ] || echo "nodectl: step \"$step\" failed" >&2; rm -rf "$work" {SCRIPT_PATH}' EXIT
cd "$work"
step=copy
{download}
step=doctor
{PROGRAM} node doctor {} {}
step=join
{zone}{}{zone_flag}"#,
        shlex::try_quote(&servers)?,
        quoted(&flags.of_doctor())?,
        join_script(PROGRAM, &servers, token, &flags.of_join(0))?,
    ))
}

/// Tries each server in turn, and repeats that for four minutes. A refused token (curl's status 22) or an unknown CA
/// (60) is final.
fn download_from_servers(authority: &str, servers: &[String], token: &str) -> anyhow::Result<String> {
    let servers = quoted(servers)?;
    let token = shlex::try_quote(token)?;
    Ok(format!(
        r#"cat >ca.pem <<PEM
{authority}
PEM
refused=
for pause in 1 2 4 8 15 30 60 60 60 0; do
  for server in {servers}; do
    printf 'Authorization: Bearer %s\n' {token} |
      curl -fsS --connect-timeout 5 --speed-time 30 --noproxy '*' -H @- --cacert ca.pem --connect-to "::$server" \
        -o nodectl https://servers.nodectl.invalid/binary && break 2 || status=$?
    case $status in 22 | 60) refused=$status ;; esac
  done
  [ -z "$refused" ] || {{ echo '{REFUSAL_ADVICE}' >&2; exit $refused; }}
  [ $pause != 0 ] || {{ echo 'no server answers: open port 7400' >&2; exit $status; }}
  sleep $pause
done
install -D nodectl {PROGRAM}
{PROGRAM} --version || {{ echo 'for another architecture, use node add --cloud-init --url' >&2; exit 1; }}"#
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
            let servers = ["[fd00::1]:7400".to_owned(), "192.0.2.1:7400".to_owned()];
            let script = script(&source, &servers, "nodectl1-secret", &MemberFlags::default(), true).unwrap();
            assert!(script.contains(" join '[fd00::1]:7400,192.0.2.1:7400' "), "{script}");
            assert!(
                std::process::Command::new("sh").args(["-nc", &script]).status().unwrap().success(),
                "{script}"
            );

            let mut with_token = script.lines().filter(|line| line.contains("nodectl1-secret"));
            assert!(with_token.all(|line| line.trim_start().starts_with("printf ")), "{script}");
            assert!(user_data(&script).starts_with("#cloud-config\n"));
        }
    }

    #[test]
    fn zone_from_cloud_init_becomes_a_valid_name() {
        for (reported, expected) in [
            ("eu-west-1a", "eu-west-1a"),
            ("Uocm:PHX-AD-1", "uocm-phx-ad-1"),
            ("None", "default"),
            ("", "default"),
        ] {
            let detect =
                DETECT_ZONE.replace("cloud-init query v1.availability_zone", &format!("echo {reported}"));
            let output = std::process::Command::new("sh")
                .args(["-euc", &format!("{detect}printf %s \"$zone\"")])
                .output();
            assert_eq!(String::from_utf8(output.unwrap().stdout).unwrap(), expected);
        }
    }
}
