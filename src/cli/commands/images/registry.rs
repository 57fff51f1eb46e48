//! `nodectl image registry`: logins, mirrors and TLS settings of the registries that the cluster pulls from.

use crate::client::{Client, request};
use crate::failure::{Failure, from_status};
use crate::output::{Cell, Out, OutputArguments, OutputOnly, Table, Tone};
use crate::terminal;
use anyhow::Context;
use clap::builder::NonEmptyStringValueParser;
use clap::{ArgGroup, Args, Subcommand, ValueHint};
use nodectl_proto::v1;
use serde_json::json;
use std::io::{self, IsTerminal, Read};
use std::path::PathBuf;

/// Limit for a password or a CA file: the size of one cluster setting.
const INPUT_BYTES_MAX: u64 = 64 << 10;

#[derive(Subcommand, Debug)]
pub enum RegistryVerb {
    /// Store credentials for a registry, encrypted
    #[command(after_help = "Examples:\n  nodectl image registry login ghcr.io\n  \
        echo \"$TOKEN\" | nodectl image registry login ghcr.io -u ann --password-stdin\n  \
        nodectl image registry login 123456789012.dkr.ecr.us-east-1.amazonaws.com --credential-helper ecr-login")]
    Login(LoginArguments),
    /// Remove the credentials for a registry
    #[command(after_help = "Example:\n  nodectl image registry logout ghcr.io")]
    Logout(HostArguments),
    /// Set a registry's mirrors or private CA, or allow plain HTTP
    #[command(
        after_help = "Examples:\n  nodectl image registry set docker.io --mirror mirror.example.com\n  \
        nodectl image registry set registry.example.com --ca ca.pem"
    )]
    Set(SetArguments),
    /// List registries that have credentials or settings
    #[command(after_help = "Example:\n  nodectl image registry ls")]
    Ls(OutputOnly),
}

#[derive(Args, Debug)]
pub struct HostArguments {
    /// The registry, with its port if it has one; HOST/PREFIX for only the repositories below PREFIX
    #[arg(default_value = "docker.io")]
    host: String,
    #[command(flatten)]
    output: OutputArguments,
}

#[derive(Args, Debug)]
pub struct LoginArguments {
    #[command(flatten)]
    registry: HostArguments,
    /// The account's name [default: ask]
    #[arg(short, long, alias = "user", value_name = "NAME")]
    username: Option<String>,
    /// Read the password or token from standard input (the default without a terminal)
    #[arg(long)]
    password_stdin: bool,
    /// Have the servers run docker-credential-NAME for each pull (administrators only)
    #[arg(long, value_name = "NAME", value_parser = NonEmptyStringValueParser::new(), conflicts_with_all = ["username", "password_stdin"])]
    credential_helper: Option<String>,
    // Docker's flag, parsed only to explain the alternative.
    #[arg(short, long, hide = true, allow_hyphen_values = true)]
    password: Option<String>,
}

#[derive(Args, Debug)]
#[command(group(ArgGroup::new("change").required(true).multiple(true)))]
pub struct SetArguments {
    /// The registry, with its port if it has one
    host: String,
    /// Try [http://]HOST[:PORT][/PREFIX] first; repeat for several. Replaces the earlier list
    #[arg(long = "mirror", value_name = "MIRROR", group = "change")]
    mirrors: Vec<String>,
    /// Trust these PEM certificates for this registry, besides the system's
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath, group = "change")]
    ca: Option<PathBuf>,
    /// Use HTTP without TLS; credentials then travel unencrypted
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", group = "change")]
    plain_http: Option<bool>,
    /// Forget the earlier settings; the login stays
    #[arg(long, group = "change")]
    reset: bool,
    #[command(flatten)]
    output: OutputArguments,
}

pub async fn run(verb: RegistryVerb, client: Client) -> anyhow::Result<()> {
    let mut registry = client.registry().await?;
    let (reply, output, done) = match verb {
        RegistryVerb::Login(args) => {
            (registry.login(request(read_login(&args)?)).await, args.registry.output, "logged in to")
        }
        RegistryVerb::Logout(HostArguments { host, output }) => {
            (registry.logout(request(v1::RegistryLogoutRequest { host })).await, output, "logged out of")
        }
        RegistryVerb::Set(SetArguments { host, mirrors, ca, plain_http, reset, output }) => {
            let ca_pem = ca.map(read_ca).transpose()?;
            let message = v1::ConfigureRegistryRequest { host, reset, mirrors, ca_pem, plain_http };
            (registry.configure(request(message)).await, output, "updated the settings of")
        }
        RegistryVerb::Ls(args) => {
            let reply = registry.list(request(v1::ListRegistriesRequest {})).await.map_err(from_status)?;
            return show_list(&Out::new(args.output), reply.into_inner().registries);
        }
    };

    let (out, view) = (Out::new(output), reply.map_err(from_status)?.into_inner());
    if out.is_json() { out.json(&to_json(&view)) } else { out.line(format!("{done} {}", view.host)) }
}

fn read_login(args: &LoginArguments) -> anyhow::Result<v1::RegistryLoginRequest> {
    let usage = |problem: &str| {
        Failure::usage(problem)
            .hint("echo \"$TOKEN\" | nodectl image registry login HOST -u NAME --password-stdin")
    };
    if args.password.is_some() {
        return Err(usage("a password in an argument is visible to other users of this machine").into());
    }

    let host = args.registry.host.clone();
    if let Some(credential_helper) = args.credential_helper.clone() {
        return Ok(v1::RegistryLoginRequest { host, credential_helper, ..Default::default() });
    }

    let is_interactive = io::stdin().is_terminal() && !args.password_stdin;
    let username = match &args.username {
        Some(username) => username.clone(),
        None if is_interactive => {
            eprint!("username: ");
            io::stdin().lines().next().transpose()?.unwrap_or_default().trim().to_owned()
        }
        None => {
            return Err(usage("--username is required when the password comes from standard input").into());
        }
    };

    let mut password = match is_interactive {
        true => terminal::EchoGuard::enter()?.read("password or token (not shown): ")?,
        false => read_limited(io::stdin()).context("could not read the password")?,
    };
    while password.pop_if(|last| b"\r\n".contains(last)).is_some() {}
    if password.is_empty() {
        return Err(usage("the password is empty").into());
    }

    Ok(v1::RegistryLoginRequest { host, username, password, ..Default::default() })
}

fn read_ca(path: PathBuf) -> anyhow::Result<String> {
    let bytes = std::fs::File::open(&path).and_then(read_limited);
    Ok(String::from_utf8_lossy(&bytes.with_context(|| format!("could not read {}", path.display()))?)
        .into_owned())
}

fn read_limited(input: impl Read) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    if input.take(INPUT_BYTES_MAX + 1).read_to_end(&mut bytes)? as u64 > INPUT_BYTES_MAX {
        return Err(io::Error::other(format!("it is larger than the limit of {INPUT_BYTES_MAX} bytes")));
    }
    Ok(bytes)
}

fn show_list(out: &Out, registries: Vec<v1::RegistryView>) -> anyhow::Result<()> {
    if out.is_json() {
        return out.json(&json!({"registries": registries.iter().map(to_json).collect::<Vec<_>>()}));
    }
    if registries.is_empty() {
        return out.line("no registry has a login or settings; public images need neither");
    }

    let mut table = Table::new(&["REGISTRY", "LOGIN", "TRANSPORT", "MIRRORS"]);
    for view in registries {
        let transport = match (view.plain_http, view.has_ca) {
            (true, _) => "plain HTTP",
            (false, true) => "private CA",
            (false, false) => "default",
        };
        let username =
            view.username.or(view.credential_helper.map(|name| format!("helper {name}"))).unwrap_or_default();
        table.row(vec![
            Cell::toned(view.host, Tone::Bold),
            username.into(),
            transport.into(),
            view.mirrors.join(", ").into(),
        ]);
    }

    out.table(&table)
}

fn to_json(view: &v1::RegistryView) -> serde_json::Value {
    let v1::RegistryView { host, username, mirrors, has_ca, plain_http, credential_helper } = view;
    json!({
        "host": host, "username": username, "credential_helper": credential_helper,
        "mirrors": mirrors, "has_ca": has_ca, "plain_http": plain_http,
    })
}
