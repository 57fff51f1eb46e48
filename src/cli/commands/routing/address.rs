//! `nodectl ingress address`: floating addresses.

use crate::client::{Client, request};
use crate::failure::from_status;
use crate::output::{Cell, Out, OutputArguments, OutputOnly, Table, Tone, plain, say};
use clap::{Args, Subcommand};
use nodectl_proto::v1;
use nodectl_proto::v1::addresses_client::AddressesClient;
use serde_json::{Value, json};

#[derive(Subcommand, Debug)]
pub enum AddressVerb {
    /// Add an address that one healthy node holds at a time
    #[command(after_help = "Examples:\n  \
        nodectl ingress address add 192.0.2.10/24\n  \
        nodectl ingress address add 2001:db8::10/64\n  \
        nodectl ingress address add 203.0.113.7/32 --interface eth0 --routed")]
    Add(AddArguments),
    /// List floating addresses and their holders
    #[command(after_help = "Example:\n  nodectl ingress address ls")]
    Ls(OutputOnly),
    /// Remove a floating address
    #[command(after_help = "Example:\n  nodectl ingress address rm 192.0.2.10")]
    Rm(RemoveArguments),
}

#[derive(Args, Debug)]
pub struct AddArguments {
    /// A free address of a network that the nodes share
    #[arg(value_name = "IP/PREFIX")]
    address: String,
    /// The interface on every node [default: the one that is on the address's network]
    #[arg(long, value_name = "NAME")]
    interface: Option<String>,
    /// A provider routes the address to its holder, so do not use ARP or NDP
    #[arg(long, requires = "interface")]
    routed: bool,
    #[command(flatten)]
    output: OutputArguments,
}

#[derive(Args, Debug)]
pub struct RemoveArguments {
    /// An address shown by `nodectl ingress address ls`
    #[arg(value_name = "IP")]
    address: String,
    #[command(flatten)]
    output: OutputArguments,
}

pub async fn run(verb: AddressVerb, client: Client) -> anyhow::Result<()> {
    let mut addresses = AddressesClient::new(client.channel().await?);
    match verb {
        AddressVerb::Add(AddArguments { address, interface, routed, output }) => {
            let message = v1::AddAddressRequest { address, interface: interface.unwrap_or_default(), routed };
            let added = addresses.add(request(message)).await.map_err(from_status)?.into_inner();
            show_added(&Out::new(output), &added)
        }
        AddressVerb::Ls(args) => {
            let list = addresses.list(request(v1::ListAddressesRequest {})).await.map_err(from_status)?;
            show_list(&Out::new(args.output), &list.get_ref().addresses)
        }
        AddressVerb::Rm(RemoveArguments { address, output }) => {
            let reply = addresses.remove(request(v1::RemoveAddressRequest { address })).await;
            let (address, out) = (reply.map_err(from_status)?.into_inner().address, Out::new(output));
            match out.is_json() {
                true => out.json(&json!({"address": address, "status": "removed"})),
                false => out.line(format!("floating address {address} removed")),
            }
        }
    }
}

fn show_added(out: &Out, added: &v1::FloatingAddress) -> anyhow::Result<()> {
    for warning in added.warnings.iter().chain([&added.problem]).filter(|text| !text.is_empty()) {
        say(Tone::Warn, &format!("warning: {}", plain(warning)));
    }

    match (out.is_json(), added.holder.as_str()) {
        (true, _) => out.json(&to_json(added)),
        (false, "") => out.line(format!("floating address {} has no holder yet", added.address)),
        (false, holder) => out.line(format!("floating address {} is on {holder}", added.address)),
    }
}

fn show_list(out: &Out, addresses: &[v1::FloatingAddress]) -> anyhow::Result<()> {
    if out.is_json() {
        return out.json(&json!({"addresses": addresses.iter().map(to_json).collect::<Vec<_>>()}));
    }
    if addresses.is_empty() {
        out.note("there are no floating addresses: see `nodectl ingress address add --help`");
        return Ok(());
    }

    let mut table = Table::new(&["ADDRESS", "INTERFACE", "HOLDER"]);
    for address in addresses {
        let interface = match (address.interface.as_str(), address.routed) {
            ("", _) => "automatic".to_owned(),
            (name, true) => format!("{name} (routed)"),
            (name, false) => name.to_owned(),
        };
        let holder = match (address.holder.as_str(), address.problem.as_str()) {
            ("", "") => Cell::toned("none yet", Tone::Dim),
            ("", problem) => Cell::toned(format!("none: {problem}"), Tone::Bad),
            (holder, _) => Cell::from(holder.to_owned()),
        };
        table.row(vec![Cell::from(address.address.clone()), Cell::from(interface), holder]);
    }
    out.table(&table)
}

fn to_json(address: &v1::FloatingAddress) -> Value {
    let some = |text: &String| Some(text.clone()).filter(|text| !text.is_empty());
    json!({
        "address": address.address, "interface": some(&address.interface), "routed": address.routed,
        "holder": some(&address.holder), "problem": some(&address.problem),
    })
}
