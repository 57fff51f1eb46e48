//! `nodectl node doctor`: its arguments and its report. The checks themselves are in `node`.

use crate::client::Client;
use crate::failure::Failure;
use crate::output::{Out, OutputArguments, Tone};
use clap::{Args, ValueHint};
use serde::Serialize;
use std::net::SocketAddr;
use std::path::PathBuf;

#[derive(Args, Debug)]
pub struct DoctorArguments {
    /// A server that this machine should reach: HOST or HOST:PORT
    server: Option<String>,
    /// Data directory [default: /var/lib/nodectl]
    #[arg(long, value_name = "DIR", value_hint = ValueHint::DirPath)]
    data_dir: Option<PathBuf>,
    /// Cluster listen address to check, before joining
    #[arg(long, value_name = "ADDR", default_value = "0.0.0.0:7400")]
    listen: SocketAddr,
    /// Proxy-to-proxy listen address to check, before joining
    #[arg(long, value_name = "ADDR", default_value = "0.0.0.0:7401")]
    hop: SocketAddr,
    /// HTTP listen address to check, before joining
    #[arg(long, value_name = "ADDR", default_value = "0.0.0.0:80")]
    http: SocketAddr,
    /// Also write an archive for a bug report, without secrets [default: nodectl-bundle-TIME.tar.gz]
    #[arg(long, value_name = "FILE", num_args = 0..=1, value_hint = ValueHint::FilePath)]
    bundle: Option<Option<PathBuf>>,
    #[command(flatten)]
    output: OutputArguments,
}

/// The arguments of `doctor`, resolved.
#[derive(Debug)]
pub struct DoctorOptions {
    pub data_dir: PathBuf,
    pub ports: Vec<SocketAddr>,
    pub server: Vec<SocketAddr>,
    bundle: Option<Box<(PathBuf, Client)>>,
    output: OutputArguments,
}

#[derive(Debug, Serialize)]
pub struct DoctorCheck {
    pub name: &'static str,
    pub detail: String,
    /// `None` if the check passed.
    pub fix: Option<&'static str>,
    pub is_failure: bool,
}

pub fn options(args: DoctorArguments, client: Client) -> anyhow::Result<DoctorOptions> {
    let is_other_node =
        args.data_dir.is_some() && !client.has_given_address() && client.given_context().is_none();
    let data_dir =
        std::path::absolute(args.data_dir.map_or_else(crate::client::address::default_data_dir, Ok)?)?;
    let socket = data_dir.join("api.sock");
    let client =
        if is_other_node { Client::new(Some(format!("unix://{}", socket.display()))) } else { client };
    let default_file =
        || format!("nodectl-bundle-{}.tar.gz", jiff::Timestamp::now().strftime("%Y%m%d-%H%M%S")).into();

    Ok(DoctorOptions {
        data_dir,
        bundle: args.bundle.map(|file| Box::new((file.unwrap_or_else(default_file), client))),
        ports: vec![args.listen, args.hop, args.http],
        server: args.server.as_deref().map(super::enrol::address).transpose()?.into_iter().collect(),
        output: args.output,
    })
}

impl DoctorOptions {
    /// Prints the results, and writes the bundle if one was requested.
    ///
    /// # Errors
    /// The bundle cannot be written, or without one, a check failed. Warnings do not count.
    pub fn report(&self, checks: &[DoctorCheck]) -> anyhow::Result<()> {
        let out = Out::new(self.output);
        let failed = checks.iter().filter(|check| check.is_failure).count();
        let mut report = serde_json::json!({ "ok": failed == 0, "checks": checks });
        if !out.is_json() {
            checks.iter().try_for_each(|check| print(&out, check))?;
        }

        if let Some((file, client)) = self.bundle.as_deref() {
            for missing in super::bundle::write(file, &self.data_dir, checks, client)? {
                out.note(format!("the bundle lacks {}", crate::output::plain(&missing)));
            }
            report["bundle"] = file.display().to_string().into();
            if !out.is_json() {
                out.line(format!(
                    "wrote {}; it names your nodes, apps and hosts, so read it before you share it",
                    file.display()
                ))?;
            }
        }
        if out.is_json() {
            out.json(&report)?;
        }

        match failed == 0 || self.bundle.is_some() {
            true => Ok(()),
            false => Err(Failure::new(format!("{failed} of {} checks failed", checks.len())).into()),
        }
    }
}

fn print(out: &Out, check: &DoctorCheck) -> anyhow::Result<()> {
    let (tone, verdict) = match check.fix {
        None => (Tone::Good, "ok  "),
        Some(_) if check.is_failure => (Tone::Bad, "FAIL"),
        Some(_) => (Tone::Warn, "warn"),
    };
    out.line(format!("{}  {:<9}{}", out.paint.paint(tone, verdict), check.name, check.detail))?;
    check.fix.map_or(Ok(()), |fix| out.line(format!("{:15}fix: {fix}", "")))
}
