//! Prints the DNS provider, its names and the nodes behind them.

use crate::output::{Cell, Out, Table, Tone, plain, print_warnings};
use nodectl_proto::v1;
use serde_json::{Value, json};

pub(super) fn is_pending(status: &v1::DnsStatus) -> bool {
    status.names.iter().any(|name| name.status == "pending")
        || status.notify.iter().any(|it| it.status == "pending")
}

/// `new_key` is a signing key that was just made, and is shown only now.
pub(super) fn show(out: &Out, status: v1::DnsStatus, new_key: Option<String>) -> anyhow::Result<()> {
    print_warnings(&status.warnings);
    if out.is_json() {
        return out.json(&to_json(&status, new_key));
    }

    match &status.provider {
        None => out.line("provider: none")?,
        Some(provider) => {
            out.line(plain(&format!("provider: {} at {}", provider.kind, provider.endpoint)))?;
            let records = if provider.keeps_records { "" } else { ", for dns-01 only" };
            out.line(plain(&format!(
                "zones:    {} (TTL {} s{records})",
                provider.zones.join(", "),
                provider.ttl_s
            )))?;
            for (domain, tenant) in &provider.tenant_domains {
                out.line(plain(&format!("          {domain} is for tenant {tenant}")))?;
            }
        }
    }
    if let Some(v1::DnsNotifyView { endpoint, status, detail }) = &status.notify {
        let separator = if detail.is_empty() { "" } else { ": " };
        out.line(plain(&format!("notify:   {endpoint} ({status}{separator}{detail})")))?;
    }
    if let Some(key) = new_key {
        out.line(format!("signing key, shown only now: {key}"))?;
    }
    if status.provider.is_none() && status.notify.is_none() {
        out.next("nodectl ingress dns set --help");
        return Ok(());
    }

    if !status.names.is_empty() {
        let mut names = Table::new(&["NAME", "STATUS", "ADDRESSES", "DETAIL"]);
        for name in status.names {
            names.row(vec![
                name.name.into(),
                toned(name.status),
                name.addresses.join(" ").into(),
                name.detail.into(),
            ]);
        }
        out.line("")?;
        out.table(&names)?;
    }

    let mut nodes = Table::new(&["NODE", "STATUS", "PUBLIC ADDRESSES"]);
    for node in status.nodes {
        nodes.row(vec![node.name.into(), toned(node.status), node.addresses.join(" ").into()]);
    }
    out.line("")?;
    out.table(&nodes)
}

fn toned(status: String) -> Cell {
    let tone = match status.as_str() {
        "published" | "serving" => Tone::Good,
        "failing" | "down" => Tone::Bad,
        "private" | "standby" => Tone::Dim,
        _ => Tone::Warn,
    };
    Cell::toned(status, tone)
}

fn to_json(status: &v1::DnsStatus, new_key: Option<String>) -> Value {
    let provider = status.provider.as_ref().map(|it| {
        json!({
            "kind": it.kind, "endpoint": it.endpoint, "zones": it.zones, "tenant_domains": it.tenant_domains,
            "ttl_s": it.ttl_s, "keeps_records": it.keeps_records,
        })
    });
    let notify = status
        .notify
        .as_ref()
        .map(|it| json!({ "endpoint": it.endpoint, "status": it.status, "detail": it.detail }));
    let name = |it: &v1::DnsNameView| json!({ "name": it.name, "status": it.status, "addresses": it.addresses, "detail": it.detail });
    let node =
        |it: &v1::DnsNodeView| json!({ "name": it.name, "status": it.status, "addresses": it.addresses });

    let names: Vec<Value> = status.names.iter().map(name).collect();
    let nodes: Vec<Value> = status.nodes.iter().map(node).collect();
    json!({ "provider": provider, "notify": notify, "names": names, "nodes": nodes, "signing_key": new_key })
}
