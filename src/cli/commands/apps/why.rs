//! `nodectl why`: the node's own explanation, most important sentence first.

use crate::client::{Client, request};
use crate::failure::from_status;
use crate::output::{Out, OutputArguments, plain};
use crate::target::{TargetArguments, parse_app};
use crate::time::{self, At};
use crate::{target, views};
use clap::Args;
use nodectl_proto::v1::network_client::NetworkClient;
use nodectl_proto::v1::{ExplainConnectionRequest, WhyRequest};

#[derive(Args, Debug)]
pub struct WhyArguments {
    /// APP, APP/PROCESS, APP/PROCESS.N or a node name [default: the app in ./nodectl.toml]
    #[arg(value_name = "THING")]
    pub thing: Option<String>,
    /// App name (alternative to the positional argument)
    #[arg(short, long, value_parser = parse_app, conflicts_with = "thing")]
    pub app: Option<String>,
    /// Explain whether the app may connect to this app, internal name or IP[:PORT]
    #[arg(long, value_name = "[TENANT/]APP")]
    pub to: Option<String>,
    /// List when the app was slow, failing or down since this time: 12h, 7d, "yesterday 22:00"
    #[arg(long, value_name = "TIME", value_parser = time::parse_since, allow_hyphen_values = true)]
    #[arg(conflicts_with = "to")]
    pub since: Option<At>,
    /// End the range of --since at this time [default: now]
    #[arg(long, value_name = "TIME", value_parser = time::parse_until, allow_hyphen_values = true)]
    #[arg(requires = "since")]
    pub until: Option<At>,
    /// With --since, cover all apps [default: without an app or ./nodectl.toml]
    #[arg(long, requires = "since", conflicts_with_all = ["thing", "app"])]
    pub all: bool,
    /// With --since, show all details of every incident
    #[arg(long, requires = "since")]
    pub verbose: bool,
    /// Read the node's local state, which may be stale, without contacting the leader
    #[arg(long)]
    pub stale: bool,
    #[command(flatten)]
    pub output: OutputArguments,
}

pub async fn run(args: WhyArguments, client: Client) -> anyhow::Result<()> {
    let out = Out::new(args.output);
    // The argument may also be a node name, so the server parses it.
    let thing = match args.thing {
        Some(thing) => thing,
        None => {
            let named = TargetArguments { target: None, app: args.app };
            if let Some(since) = args.since
                && (args.all || target::choose_optional(&named)?.is_none())
            {
                return super::incidents::run(&out, &client, "", since, args.until, args.verbose).await;
            }

            let chosen = target::choose(&named)?;
            if let Some(note) = &chosen.note {
                out.note(note);
            }
            chosen.target.to_string()
        }
    };

    if let Some(since) = args.since {
        return super::incidents::run(&out, &client, &thing, since, args.until, args.verbose).await;
    }

    out.note_age(args.stale);
    if let Some(to) = args.to {
        let message = ExplainConnectionRequest { tenant: String::new(), app: thing, to, stale: args.stale };
        return explain_connection(&out, &client, message).await;
    }

    let message = WhyRequest { tenant: String::new(), target: thing.clone(), stale: args.stale };
    let reply = client.apps().await?.why(request(message)).await.map_err(from_status)?.into_inner();
    if out.is_json() {
        let findings = reply.findings.iter().map(|wire| views::Finding::new(&wire.into())).collect();
        return out.json(&views::Why { target: thing, lines: reply.lines, findings });
    }
    for line in &reply.lines {
        out.prose(plain(line), 2)?;
    }

    Ok(())
}

async fn explain_connection(
    out: &Out,
    client: &Client,
    message: ExplainConnectionRequest,
) -> anyhow::Result<()> {
    let mut network = NetworkClient::new(client.channel().await?);
    let reply = network.explain_connection(request(message.clone())).await.map_err(from_status)?.into_inner();
    if out.is_json() {
        return out.json(&serde_json::json!({
            "target": message.app,
            "to": message.to,
            "allowed": reply.allowed,
            "lines": reply.lines,
        }));
    }

    reply.lines.iter().try_for_each(|line| out.prose(plain(line), 2))
}
