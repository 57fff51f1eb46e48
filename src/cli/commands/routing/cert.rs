//! `nodectl ingress cert`: uploads, lists, renews and removes HTTPS certificates.

use crate::client::{Client, request};
use crate::failure::{Failure, from_status};
use crate::output::{Cell, Out, OutputArguments, OutputOnly, Table, Tone, plain, print_warnings, units};
use anyhow::Context;
use clap::{Args, Subcommand, ValueHint};
use nodectl_proto::v1;
use serde::Serialize;
use serde_json::json;
use std::io::Read;
use std::path::{Path, PathBuf};

/// A chain has a few kilobytes; this leaves room for `openssl x509 -text` output around it.
const FILE_BYTES_MAX: u64 = 256 * 1024;

#[derive(Subcommand, Debug)]
pub enum CertVerb {
    /// Upload a certificate, or replace the one of the same name
    #[command(after_help = "Example:\n  nodectl ingress cert add --cert fullchain.pem --key privkey.pem")]
    Add(AddArguments),
    /// List certificates, and hosts that are waiting for one
    #[command(after_help = "Example:\n  nodectl ingress cert ls")]
    Ls(OutputOnly),
    /// Remove a certificate
    #[command(after_help = "Example:\n  nodectl ingress cert rm '*.example.com'")]
    Rm(NameArguments),
    /// Order an automatic certificate now, such as after fixing DNS
    #[command(after_help = "Example:\n  nodectl ingress cert renew shop.example.com")]
    Renew(NameArguments),
}

#[derive(Args, Debug)]
pub struct AddArguments {
    /// The certificate and its intermediates, in PEM
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    cert: PathBuf,
    /// The private key, in PEM [default: read from the --cert file]
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    key: Option<PathBuf>,
    /// The name to store it under [default: its first host]
    #[arg(long)]
    name: Option<String>,
    #[command(flatten)]
    output: OutputArguments,
}

#[derive(Args, Debug)]
pub struct NameArguments {
    /// The name shown by `nodectl ingress cert ls`
    name: String,
    #[command(flatten)]
    output: OutputArguments,
}

#[derive(Serialize)]
struct CertificateView {
    name: String,
    hosts: Vec<String>,
    source: String,
    status: String,
    issuer: String,
    expires_at: Option<String>,
    renews_at: Option<String>,
    detail: String,
}

impl From<v1::CertificateView> for CertificateView {
    fn from(view: v1::CertificateView) -> Self {
        let v1::CertificateView { name, hosts, source, status, issuer, not_after_ms, renew_at_ms, detail } =
            view;
        let [expires_at, renews_at] = [not_after_ms, renew_at_ms].map(|at_ms| at_ms.map(units::rfc3339));
        Self { name, hosts, source, status, issuer, expires_at, renews_at, detail }
    }
}

impl CertificateView {
    fn expiry_date(&self) -> &str {
        self.expires_at.as_deref().and_then(|at| at.split('T').next()).unwrap_or("-")
    }
}

pub async fn run(verb: CertVerb, client: Client) -> anyhow::Result<()> {
    match verb {
        CertVerb::Add(args) => add(args, client).await,
        CertVerb::Ls(args) => list(Out::new(args.output), client).await,
        CertVerb::Rm(NameArguments { name, output }) => {
            let reply = client
                .ingress()
                .await?
                .remove_certificate(request(v1::CertificateName { name, warnings: Vec::new() }))
                .await;
            confirm(Out::new(output), reply.map_err(from_status)?.get_ref(), "removed")
        }
        CertVerb::Renew(NameArguments { name, output }) => {
            let reply = client
                .ingress()
                .await?
                .renew_certificate(request(v1::CertificateName { name, warnings: Vec::new() }))
                .await;
            confirm(Out::new(output), reply.map_err(from_status)?.get_ref(), "requested")
        }
    }
}

async fn add(args: AddArguments, client: Client) -> anyhow::Result<()> {
    let out = Out::new(args.output);
    let chain_pem = read_pem(&args.cert)?;
    let key_pem = args.key.as_deref().map_or_else(|| Ok(chain_pem.clone()), read_pem)?;
    let message = v1::AddCertificateRequest { name: args.name.unwrap_or_default(), chain_pem, key_pem };
    let reply = client.ingress().await?.add_certificate(request(message)).await.map_err(from_status)?;
    let view = CertificateView::from(reply.into_inner());
    if out.is_json() {
        return out.json(&view);
    }

    out.line(format!(
        "certificate {} added for {}; it expires on {}",
        view.name,
        view.hosts.join(", "),
        view.expiry_date()
    ))
}

async fn list(out: Out, client: Client) -> anyhow::Result<()> {
    let reply = client.ingress().await?.list_certificates(request(v1::ListCertificatesRequest {})).await;
    let v1::CertificateList { certificates, warnings } = reply.map_err(from_status)?.into_inner();
    print_warnings(&warnings);
    let views: Vec<CertificateView> = certificates.into_iter().map(Into::into).collect();
    if out.is_json() {
        return out.json(&json!({ "certificates": views }));
    }
    if views.is_empty() {
        return out.line(
            "no certificates stored: set tls = \"auto\" on a route, or run `nodectl ingress cert add`",
        );
    }

    let mut table = Table::new(&["NAME", "SOURCE", "STATUS", "EXPIRES", "HOSTS"]);
    for view in &views {
        let tone = match view.status.as_str() {
            "valid" => Tone::Good,
            "expired" | "missing" => Tone::Bad,
            _ => Tone::Warn,
        };
        table.row(vec![
            view.name.clone().into(),
            view.source.clone().into(),
            Cell::toned(&view.status, tone),
            view.expiry_date().to_owned().into(),
            view.hosts.join(" ").into(),
        ]);
    }

    out.table(&table)?;
    for view in views.iter().filter(|view| !view.detail.is_empty()) {
        out.line("")?;
        out.prose(format!("{}: {}", view.name, plain(&view.detail)), 2)?;
    }

    Ok(())
}

fn confirm(out: Out, certificate: &v1::CertificateName, outcome: &str) -> anyhow::Result<()> {
    print_warnings(&certificate.warnings);
    if out.is_json() {
        return out.json(&json!({ "name": certificate.name, "status": outcome }));
    }
    out.line(format!("certificate {} {outcome}", certificate.name))
}

pub(crate) fn read_pem(path: &Path) -> anyhow::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    std::fs::File::open(path)
        .and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes))
        .with_context(|| format!("could not read {}", path.display()))?;

    let problem = match bytes.len() as u64 {
        0 => "is empty".to_owned(),
        1..=FILE_BYTES_MAX => return Ok(bytes),
        _ => format!("is too large for a key or certificate: the limit is {} KiB", FILE_BYTES_MAX / 1024),
    };
    Err(Failure::new(format!("{} {problem}", path.display())).into())
}
