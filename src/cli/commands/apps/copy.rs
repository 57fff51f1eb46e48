//! `nodectl app cp`: copies files to or from an instance as a tar stream. `base::files` has the rules of both ends.

use crate::client::Client;
use crate::client::upload::{TransferBar, spawn_upload};
use crate::failure::{Failure, from_status};
use crate::output::{Out, OutputArguments, Tone, plain, say, units, warning_in};
use crate::target::{Target, choose_app, parse_target};
use bytes::Bytes;
use clap::Args;
use futures_util::{StreamExt, stream};
use nodectl_base::chunks;
use nodectl_base::files::{self, Unpacker};
use nodectl_proto::INSTANCE_KEY;
use nodectl_proto::v1::exec_output::Output;
use nodectl_proto::v1::{CopyInput, CopyStart, ExecOutput};
use serde::Serialize;
use std::io::{self, IsTerminal};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::mpsc;
use tonic::{Response, Streaming};

/// Standard input or output.
const STANDARD: &str = "-";
/// Enough for the warnings about some thousand files.
const MESSAGES_BYTES_MAX: usize = 1 << 20;

#[derive(Args, Debug)]
pub struct CopyArguments {
    /// A local path, or TARGET:PATH with APP, APP/PROCESS or APP/PROCESS.N as the target
    source: String,
    /// As the source; one of the two is in an instance
    destination: String,
    /// The target of a path that is written :PATH [default: the app in ./nodectl.toml]
    #[arg(short, long, value_parser = parse_target)]
    app: Option<Target>,
    #[command(flatten)]
    output: OutputArguments,
}

#[derive(Debug, PartialEq, Eq)]
enum Place {
    Local(PathBuf),
    /// The target is `None` in `:PATH`.
    Remote(Option<Target>, String),
}

#[derive(Serialize)]
struct Copied {
    instance: String,
    /// The size of the archive.
    bytes: u64,
}

pub async fn run(args: CopyArguments, client: Client) -> anyhow::Result<()> {
    let out = Out::new(args.output);
    let (upload, local, target, path) = match (place(&args.source), place(&args.destination)) {
        (Place::Local(local), Place::Remote(target, path)) => (true, local, target, path),
        (Place::Remote(target, path), Place::Local(local)) => (false, local, target, path),
        _ => {
            return Err(Failure::usage("one path must be local, and the other in an instance")
                .hint("write APP:PATH for a path in an instance, and ./NAME for a local name with a colon")
                .into());
        }
    };
    let target = match (target, args.app) {
        (Some(named), Some(flag)) if named.app != flag.app => {
            return Err(Failure::usage(format!(
                "the path is in app {}, but -a names {}",
                named.app, flag.app
            ))
            .into());
        }
        (Some(target), _) | (None, Some(target)) => target,
        (None, None) => choose_app(None)?.target,
    };

    let is_to_stdout = !upload && local == Path::new(STANDARD);
    if is_to_stdout && io::stdout().is_terminal() {
        return Err(Failure::usage("- writes a tar archive, which is not for a terminal: redirect it").into());
    }

    let start = CopyStart { tenant: String::new(), target: target.to_string(), path, upload };
    let bar = TransferBar::new(&out, None);
    bar.stage("copying");
    let copied = if upload {
        send(&client, start, local, &bar).await
    } else {
        receive(&client, start, local, &bar).await
    };
    bar.clear();

    let copied = copied?;
    if out.is_json() && !is_to_stdout {
        return out.json(&copied);
    }
    let direction = if upload { "to" } else { "from" };
    out.note(format!(
        "copied a tar archive of {} {direction} {}",
        units::bytes(copied.bytes),
        plain(&copied.instance)
    ));
    Ok(())
}

/// A colon after a valid target marks a path in an instance.
fn place(text: &str) -> Place {
    let remote = text.split_once(':').and_then(|(target, path)| {
        let target = if target.is_empty() { None } else { Some(parse_target(target).ok()?) };
        Some(Place::Remote(target, if path.is_empty() { "." } else { path }.to_owned()))
    });
    remote.unwrap_or_else(|| Place::Local(text.into()))
}

async fn send(
    client: &Client,
    start: CopyStart,
    source: PathBuf,
    bar: &TransferBar,
) -> anyhow::Result<Copied> {
    let is_archive = source == Path::new(STANDARD);
    if !is_archive && let Err(error) = std::fs::metadata(&source) {
        return Err(Failure::new(format!("could not read {}: {error}", source.display())).into());
    }

    let mut tunnels = client.tunnels().await?;
    let upload = spawn_upload(move |writer| {
        let written = match is_archive {
            true => io::copy(&mut io::stdin().lock(), writer).map(drop),
            false => files::pack(&source, writer, &mut warn),
        };
        Ok(written.map_err(failure)?)
    });
    let (chunks, sending) = upload.split();

    let sent = Arc::new(AtomicU64::new(0));
    let (counter, counting) = (sent.clone(), bar.clone());
    let chunks = chunks.map(move |data: Bytes| {
        counter.fetch_add(data.len() as u64, Ordering::Relaxed);
        counting.sent(data.len());
        CopyInput { start: None, data }
    });
    let inputs = stream::iter([CopyInput { start: Some(start), data: Bytes::new() }]).chain(chunks);

    let call = async {
        let response = tunnels.copy(inputs).await.map_err(from_status)?;
        let instance = instance_of(&response);
        follow(response.into_inner(), &instance, None, bar).await.map(|_| instance)
    };
    let instance = sending.drive(call).await?;
    Ok(Copied { instance, bytes: sent.load(Ordering::Relaxed) })
}

async fn receive(
    client: &Client,
    start: CopyStart,
    destination: PathBuf,
    bar: &TransferBar,
) -> anyhow::Result<Copied> {
    let source = PathBuf::from(&start.path);
    let inputs = stream::iter([CopyInput { start: Some(start), data: Bytes::new() }]);
    let response = client.tunnels().await?.copy(inputs).await.map_err(from_status)?;
    let instance = instance_of(&response);

    // A few chunks keep the disk busy.
    let (sender, mut receiver) = mpsc::channel::<Bytes>(8);
    let unpacking = tokio::task::spawn_blocking(move || {
        let mut archive = chunks::Reader::new(move || Ok(receiver.blocking_recv()));
        if destination == Path::new(STANDARD) {
            return io::copy(&mut archive, &mut io::stdout())
                .and_then(|_| io::Write::flush(&mut io::stdout()));
        }
        let unpacker =
            Unpacker { destination: &destination, expected: files::name_in_archive(&source), owner: None };
        unpacker.unpack(&mut archive, &mut warn)?;
        io::copy(&mut archive, &mut io::sink()).map(drop)
    });

    // The instance's error comes first, since it also breaks off the archive.
    let received = follow(response.into_inner(), &instance, Some(sender), bar).await;
    let unpacked = unpacking.await?;
    let bytes = received?;
    match unpacked {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Err(error.into()),
        unpacked => Ok(unpacked.map(|()| Copied { instance, bytes }).map_err(failure)?),
    }
}

/// Passes the instance's output to `sink`, prints its warnings, and returns the bytes received. Stops early if
/// `sink` does.
async fn follow(
    mut outputs: Streaming<ExecOutput>,
    instance: &str,
    sink: Option<mpsc::Sender<Bytes>>,
    bar: &TransferBar,
) -> anyhow::Result<u64> {
    let (mut received_bytes, mut messages, mut status) = (0, Vec::new(), None);
    while let Some(message) = outputs.message().await.map_err(from_status)? {
        match (message.output, &sink) {
            (Some(Output::Stdout(data)), Some(sink)) => {
                received_bytes += data.len() as u64;
                bar.sent(data.len());
                if sink.send(data).await.is_err() {
                    return Ok(received_bytes);
                }
            }
            (Some(Output::Stderr(text)), _) if messages.len() < MESSAGES_BYTES_MAX => {
                messages.extend_from_slice(&text)
            }
            (Some(Output::ExitStatus(code)), _) => status = Some(code),
            _ => {}
        }
    }

    let messages = String::from_utf8_lossy(&messages);
    let (warnings, errors): (Vec<&str>, Vec<&str>) =
        messages.lines().partition(|line| warning_in(line).is_some());
    warnings.iter().for_each(|warning| say(Tone::Warn, &plain(warning)));
    match (status, errors.last()) {
        (Some(0), _) => Ok(received_bytes),
        (_, Some(error)) => Err(Failure::new(plain(&format!("{instance}: {error}"))).into()),
        (_, None) => Err(Failure::new(format!(
            "the copy broke off: {} stopped, or ran out of memory",
            plain(instance)
        ))
        .into()),
    }
}

fn instance_of<T>(response: &Response<T>) -> String {
    response.metadata().get(INSTANCE_KEY).and_then(|name| name.to_str().ok()).unwrap_or_default().to_owned()
}

fn warn(message: String) {
    say(Tone::Warn, &format!("warning: {}", plain(&message)));
}

fn failure(error: io::Error) -> Failure {
    Failure::new(plain(&error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_is_in_an_instance_if_a_target_precedes_its_colon() {
        let remote = |target: &str, path: &str| Place::Remote(parse_target(target).ok(), path.to_owned());
        assert_eq!(place("shop:/a:b"), remote("shop", "/a:b"));
        assert_eq!(place("shop/web.2:tmp"), remote("shop/web.2", "tmp"));
        assert_eq!(place("shop:"), remote("shop", "."));
        assert_eq!(place(":/data"), remote("", "/data"));
        for local in ["file", "./a:b", "/tmp/a:b", "backup-12.30:00.sql", "-"] {
            assert_eq!(place(local), Place::Local(local.into()));
        }
    }
}
