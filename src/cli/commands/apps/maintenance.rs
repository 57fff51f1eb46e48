//! `nodectl app maintenance`.

use crate::client::{Client, request};
use crate::commands::routing::block::show_reply;
use crate::failure::from_status;
use crate::output::{Out, OutputArguments};
use crate::target::{choose_app, parse_app};
use clap::{Args, Subcommand};
use nodectl_proto::v1::SetMaintenanceRequest;
use nodectl_proto::v1::controls_client::ControlsClient;

#[derive(Subcommand, Debug)]
pub enum MaintenanceVerb {
    /// Answer the app's visitors with 503, and keep its instances running
    #[command(after_help = "Examples:\n  nodectl app maintenance on -a shop\n  \
        nodectl app maintenance on -a shop --message 'Back at noon' --allow 203.0.113.7")]
    On(OnArguments),
    /// Let visitors reach the app again
    #[command(after_help = "Example:\n  nodectl app maintenance off -a shop")]
    Off(AppArguments),
}

#[derive(Args, Debug)]
pub struct OnArguments {
    /// Text for the 503 page
    #[arg(short, long, value_name = "TEXT")]
    message: Option<String>,
    /// Addresses or networks that still reach the app
    #[arg(long, value_name = "CIDR,...", value_delimiter = ',')]
    allow: Vec<String>,
    #[command(flatten)]
    app: AppArguments,
}

#[derive(Args, Debug)]
pub struct AppArguments {
    /// App name [default: the app in ./nodectl.toml]
    #[arg(value_name = "APP", value_parser = parse_app)]
    name: Option<String>,
    /// The app, as a flag
    #[arg(short, long, value_parser = parse_app, conflicts_with = "name")]
    app: Option<String>,
    #[command(flatten)]
    output: OutputArguments,
}

pub async fn run(verb: MaintenanceVerb, client: Client) -> anyhow::Result<()> {
    let (args, mut message) = match verb {
        MaintenanceVerb::On(OnArguments { message, allow, app }) => {
            let message = message.unwrap_or_default();
            (app, SetMaintenanceRequest { on: true, message, allow, ..Default::default() })
        }
        MaintenanceVerb::Off(app) => (app, SetMaintenanceRequest::default()),
    };
    let out = Out::new(args.output);
    let chosen = choose_app(args.name.as_ref().or(args.app.as_ref()))?;
    chosen.note.iter().for_each(|note| out.note(note));
    message.app = chosen.target.app;

    let reply = ControlsClient::new(client.channel().await?).set_maintenance(request(message)).await;
    show_reply(&out, reply.map_err(from_status)?.get_ref())
}
