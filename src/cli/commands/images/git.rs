//! `nodectl git key` and `nodectl git remote`: set up deploys by `git push`.

use crate::client::address::Address;
use crate::client::{Client, request};
use crate::commands::images::build::is_buildable;
use crate::commands::routing::cert::read_pem;
use crate::failure::{Failure, from_status};
use crate::output::{Out, OutputArguments, OutputOnly, Table};
use crate::target::{MANIFEST, choose_app, label_from, parse_app};
use anyhow::Context;
use clap::{Args, Subcommand, ValueHint};
use nodectl_proto::v1;
use serde_json::json;
use std::path::{Path, PathBuf};

#[derive(Subcommand, Debug)]
pub enum KeyVerb {
    /// Allow SSH public keys to deploy with git push
    #[command(
        after_help = "Examples:\n  nodectl git key add ~/.ssh/id_ed25519.pub\n  nodectl git key add ci.pub --app shop"
    )]
    Add {
        /// Public keys, one per line; - reads standard input
        #[arg(value_hint = ValueHint::FilePath)]
        file: PathBuf,
        /// The name to list them under [default: each key's comment]
        #[arg(long)]
        name: Option<String>,
        /// Allow only this app [default: any app]
        #[arg(short, long, value_parser = parse_app)]
        app: Option<String>,
        #[command(flatten)]
        output: OutputArguments,
    },
    /// List the keys
    #[command(after_help = "Example:\n  nodectl git key ls")]
    Ls(OutputOnly),
    /// Remove a key
    #[command(after_help = "Example:\n  nodectl git key rm ada@laptop")]
    Rm {
        /// A fingerprint, or a name to remove all keys that have it
        key: String,
        #[command(flatten)]
        output: OutputArguments,
    },
}

#[derive(Subcommand, Debug)]
pub enum GitVerb {
    /// Add the cluster as a remote of the repository in this directory
    #[command(
        after_help = "Examples:\n  nodectl git remote && git push nodectl main\n  nodectl git remote -a shop-dev --remote dev"
    )]
    Remote(RemoteArguments),
    /// Manage the SSH keys that may deploy with git push
    #[command(subcommand)]
    Key(KeyVerb),
    /// Deploy from GitHub, GitLab or Gitea on each push
    #[command(subcommand)]
    Repo(crate::commands::deployments::repo::RepoVerb),
}

#[derive(Args, Debug)]
pub struct RemoteArguments {
    /// The app to deploy [default: from ./nodectl.toml, else the directory's name]
    #[arg(short, long, value_parser = parse_app)]
    app: Option<String>,
    /// The directory or Compose file to deploy [default: this directory if it holds an app, else the root]
    #[arg(long, value_name = "DIR", value_hint = ValueHint::DirPath)]
    dir: Option<PathBuf>,
    /// The name of the remote
    #[arg(short, long, default_value = "nodectl", value_name = "NAME")]
    remote: String,
    /// Push over HTTPS with a token instead of SSH
    #[arg(long)]
    https: bool,
    #[command(flatten)]
    output: OutputArguments,
}

async fn key(verb: KeyVerb, client: Client) -> anyhow::Result<()> {
    let mut keys = client.ssh_keys().await?;
    let (output, outcome, reply) = match verb {
        KeyVerb::Add { file, name, app, output } => {
            let message = v1::AddSshKeysRequest {
                public_keys: read_public_keys(&file)?,
                name: name.unwrap_or_default(),
                app: app.unwrap_or_default(),
            };
            (output, Some("added"), keys.add(request(message)).await)
        }
        KeyVerb::Ls(args) => (args.output, None, keys.list(request(v1::ListSshKeysRequest {})).await),
        KeyVerb::Rm { key, output } => {
            (output, Some("removed"), keys.remove(request(v1::RemoveSshKeysRequest { key })).await)
        }
    };

    let (out, list) = (Out::new(output), reply.map_err(from_status)?.into_inner());
    if out.is_json() {
        let keys: Vec<_> = list.keys.iter().map(to_json).collect();
        return out.json(&json!({ "keys": keys, "host_key": list.host_key }));
    }
    if let Some(outcome) = outcome {
        return list
            .keys
            .iter()
            .try_for_each(|key| out.line(format!("key {} ({}) {outcome}", key.name, key.fingerprint)));
    }
    if list.keys.is_empty() {
        return out.line("no keys yet: add one with `nodectl git key add ~/.ssh/id_ed25519.pub`");
    }

    let columns = if list.keys.iter().any(|key| key.grant.is_some()) { 3 } else { 2 };
    let mut table = Table::new(&["NAME", "FINGERPRINT", "ACCESS"][..columns]);
    for key in list.keys {
        let access = match key.grant {
            _ if key.is_inactive => "inactive".to_owned(),
            Some(v1::Grant { app: Some(app), .. }) => format!("app {app}"),
            Some(grant) => format!("tenant {}", grant.tenant),
            None => "cluster".to_owned(),
        };
        table.row([key.name, key.fingerprint, access].into_iter().take(columns).map(Into::into).collect());
    }

    out.table(&table)
}

fn to_json(key: &v1::SshKey) -> serde_json::Value {
    let mut value = json!({ "name": key.name, "fingerprint": key.fingerprint });
    if let Some(grant) = &key.grant {
        value["tenant"] = json!(grant.tenant);
        value["app"] = json!(grant.app);
        value["inactive"] = json!(key.is_inactive);
    }
    value
}

fn read_public_keys(file: &Path) -> anyhow::Result<String> {
    let bytes = read_pem(if file == Path::new("-") { Path::new("/dev/stdin") } else { file })?;
    let text = String::from_utf8_lossy(&bytes).into_owned();
    if text.contains("PRIVATE KEY") {
        return Err(Failure::usage("this is a private key").hint("use the file that ends in .pub").into());
    }
    Ok(text)
}

pub async fn run(verb: GitVerb, client: Client) -> anyhow::Result<()> {
    match verb {
        GitVerb::Remote(args) => remote(args, client).await,
        GitVerb::Key(verb) => key(verb, client).await,
        GitVerb::Repo(verb) => crate::commands::deployments::repo::run(verb, client).await,
    }
}

async fn remote(args: RemoteArguments, client: Client) -> anyhow::Result<()> {
    let out = Out::new(args.output);
    let file = args.dir.as_deref().filter(|path| path.is_file());
    if let Some(dir) = file.and_then(Path::parent).or(args.dir.as_deref()).filter(|dir| *dir != Path::new(""))
    {
        std::env::set_current_dir(dir).with_context(|| format!("could not open {}", dir.display()))?;
    }

    let top = git(&["rev-parse", "--show-toplevel"])?;
    let subdirectory = if args.dir.is_some() || holds_app(Path::new("."), Path::new(&top)) {
        git(&["rev-parse", "--show-prefix"])?.trim_end_matches('/').to_owned()
    } else {
        String::new()
    };
    let source = if subdirectory.is_empty() { &top } else { &subdirectory };
    let app = match source.rsplit('/').next().and_then(label_from) {
        Some(name) if args.app.is_none() && !Path::new(MANIFEST).exists() => name,
        _ => choose_app(args.app.as_ref())?.target.app,
    };

    let cluster = client
        .ssh_keys()
        .await?
        .list(request(v1::ListSshKeysRequest {}))
        .await
        .map_err(from_status)?
        .into_inner();

    let address = match client.address()? {
        Address::Mesh { addresses, .. } => addresses.into_iter().next().unwrap_or_default(),
        Address::Socket { .. } => cluster.api_address,
    };

    let path = match cluster.tenant.as_str() {
        "" | "default" => format!("{app}.git"),
        tenant => format!("{tenant}/{app}.git"),
    };
    let path = if subdirectory.is_empty() { path } else { format!("{path}/{}", url_path(&subdirectory)) };
    let path = match file.and_then(Path::file_name) {
        Some(name) => format!("{path}/{}", url_path(&name.to_string_lossy())),
        None => path,
    };
    let url = match (args.https, address.rsplit_once(':')) {
        (true, None) => return Err(Failure::usage("a single `dev` node accepts pushes only over SSH").into()),
        (true, Some(_)) => format!("https://git@{address}/git/{path}"),
        (false, host) => {
            format!("ssh://git@{}:{}/{path}", host.map_or("127.0.0.1", |(host, _)| host), cluster.ssh_port)
        }
    };

    let exists = git(&["remote"])?.lines().any(|name| name == args.remote);
    git(&["remote", if exists { "set-url" } else { "add" }, "--", &args.remote, &url])?;
    if args.https {
        configure_https(&url, &cluster.authority_pem)?;
    }
    if out.is_json() {
        return out.json(&json!({ "remote": args.remote, "url": url, "host_key": cluster.host_key }));
    }

    out.line(format!("remote {} is {url}", args.remote))?;
    if !subdirectory.is_empty() {
        out.note(format!("a push deploys the directory {subdirectory}"));
    }
    out.note(match (args.https, cluster.keys.is_empty()) {
        (true, _) => {
            "the password is a token from `nodectl user token add --kind push --role deployer`".to_owned()
        }
        (false, true) => {
            "no SSH key may push yet: run `nodectl git key add ~/.ssh/id_ed25519.pub`".to_owned()
        }
        (false, false) => format!("the host key is {}", cluster.host_key),
    });
    out.next(format!("git push {} main", args.remote));

    Ok(())
}

/// Whether a directory has an app of its own. An `index.html` is not one inside another app or site.
fn holds_app(directory: &Path, top: &Path) -> bool {
    let is_app = |directory: &Path| directory.join(MANIFEST).exists() || is_buildable(directory);
    let is_site = |directory: &Path| directory.join("index.html").is_file();
    is_app(directory) || (is_site(directory) && !is_app(top) && !is_site(top))
}

/// Percent-encodes a path for a URL.
fn url_path(path: &str) -> String {
    let encode = |byte: u8| {
        if byte.is_ascii_alphanumeric() || b"/-_.".contains(&byte) {
            char::from(byte).to_string()
        } else {
            format!("%{byte:02X}")
        }
    };
    path.bytes().map(encode).collect()
}

/// Makes this repository trust the cluster's CA and use HTTP/1.1, for `url` only.
fn configure_https(url: &str, authority_pem: &str) -> anyhow::Result<()> {
    let digest = blake3::hash(authority_pem.as_bytes()).to_string();
    let file = format!("{}/nodectl-ca-{}.pem", git(&["rev-parse", "--absolute-git-dir"])?, &digest[..8]);
    std::fs::write(&file, authority_pem).with_context(|| format!("could not write {file}"))?;
    let section = format!("http.{}", url.replacen("git@", "", 1));
    git(&["config", &format!("{section}.sslCAInfo"), &file])?;
    // Git with libcurl 7.88 (Debian 12) corrupts a large HTTP/2 upload when its socket buffer fills.
    git(&["config", &format!("{section}.version"), "HTTP/1.1"]).map(drop)
}

fn git(arguments: &[&str]) -> anyhow::Result<String> {
    let output = std::process::Command::new("git")
        .args(arguments)
        .output()
        .context("could not run git; is it installed?")?;
    anyhow::ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
