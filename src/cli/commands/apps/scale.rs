//! `nodectl scale web=5`: how many instances of each process run.

use crate::client::{Client, request};
use crate::failure::{Failure, from_status};
use crate::output::{Out, OutputArguments};
use crate::target::parse_app;
use crate::{target, views};
use clap::Args;
use nodectl_proto::v1::ScaleRequest;
use std::collections::BTreeMap;

#[derive(Args, Debug)]
pub struct ScaleArguments {
    /// One or more PROCESS=COUNT pairs; PROCESS=auto resumes autoscaling
    #[arg(required = true, value_name = "PROCESS=COUNT", value_parser = parse_count)]
    pub counts: Vec<Count>,
    /// App name [default: the app in ./nodectl.toml]
    #[arg(short, long, value_parser = parse_app)]
    pub app: Option<String>,
    /// Scale even if some instances cannot be placed yet
    #[arg(short, long)]
    pub yes: bool,
    #[command(flatten)]
    pub output: OutputArguments,
}

/// `web=5`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Count {
    process: String,
    /// `None` means `auto`.
    count: Option<u32>,
}

/// Parses `PROCESS=COUNT`.
///
/// # Errors
/// The text does not have that form.
pub fn parse_count(text: &str) -> Result<Count, String> {
    let Some((process, count)) = text.split_once('=') else {
        return Err("expected PROCESS=COUNT, such as web=5".to_owned());
    };
    if let Some((app, process)) = process.split_once('/') {
        return Err(format!("name the app with -a: {process}={count} -a {app}"));
    }

    let process = target::parse_process(process)?;
    if count == "auto" {
        return Ok(Count { process, count: None });
    }

    let count =
        count.parse().map_err(|_| format!("invalid count {count:?}: use a number, such as {process}=5"))?;
    Ok(Count { process, count: Some(count) })
}

pub async fn run(args: ScaleArguments, client: Client) -> anyhow::Result<()> {
    let out = Out::new(args.output);
    let mut counts = BTreeMap::new();
    for Count { process, count } in args.counts {
        if counts.insert(process.clone(), count).is_some_and(|before| before != count) {
            return Err(Failure::usage(format!("{process} is specified twice")).into());
        }
    }

    let chosen = target::choose_app(args.app.as_ref())?;
    if let Some(note) = &chosen.note {
        out.note(note);
    }

    let app = chosen.target.app;
    let text = |(process, count): (&String, &Option<u32>)| match count {
        Some(count) => format!("{process}={count}"),
        None => format!("{process}=auto"),
    };
    let texts = counts.iter().map(text).collect::<Vec<_>>().join(" ");

    let autoscale =
        counts.iter().filter(|(_, count)| count.is_none()).map(|(name, _)| name.clone()).collect();
    let counts: BTreeMap<_, _> =
        counts.into_iter().filter_map(|(name, count)| Some((name, count?))).collect();

    let message = ScaleRequest {
        tenant: String::new(),
        app: app.clone(),
        counts: counts.clone(),
        waits: args.yes,
        autoscale,
    };
    let reply = client.apps().await?.scale(request(message)).await.map_err(from_status)?.into_inner();
    if out.is_json() {
        return out.json(&views::Scaled { app, counts, changed: reply.changed, index: reply.index });
    }

    reply.notes.iter().for_each(|note| out.note(note));
    if !reply.changed {
        return out.line(format!("{app} is already scaled to {texts}"));
    }

    out.line(format!("scaling {app} to {texts}"))?;
    out.next(format!("nodectl status {app} --watch"));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scale_argument_parses_as_process_and_count() {
        assert_eq!(parse_count("web=5"), Ok(Count { process: "web".into(), count: Some(5) }));
        assert_eq!(parse_count("web=auto"), Ok(Count { process: "web".into(), count: None }));

        for (text, part) in [
            ("web", "PROCESS=COUNT"),
            ("web=", "invalid count"),
            ("web=-1", "invalid count"),
            ("Web=1", "a-z"),
            ("shop/web=5", "web=5 -a shop"),
        ] {
            let error = parse_count(text).expect_err(text);
            assert!(error.contains(part), "{text}: {error}");
        }
    }
}
