//! The HTML document around a page.

use super::pages::{Context, Page};
use super::{scope, widgets};
use maud::{DOCTYPE, Html, html};
use nodectl_proto::v1::TenantRole;
use std::collections::BTreeSet;

/// The paths and labels of the pages under one item of the main menu.
type Pages = &'static [(&'static str, &'static str)];

/// An item opens its first page, and a second menu leads to its others.
const NAVIGATION: [(&str, Pages); 8] = [
    ("Overview", &[("", "Overview")]),
    ("Apps", &[("apps", "Apps")]),
    ("Databases", &[("databases", "Databases")]),
    ("Volumes", &[("volumes", "Volumes")]),
    ("Nodes", &[("nodes", "Nodes")]),
    ("Alerts", &[("alerts", "Alerts")]),
    ("Activity", &[("activity", "Events"), ("operations", "Operations"), ("audit", "Audit log")]),
    (
        "Settings",
        &[
            ("access", "Access"),
            ("backups", "Backups"),
            ("tenants", "Tenants"),
            ("stacks", "Stacks"),
            ("dependencies", "Dependencies"),
        ],
    ),
];

/// Identifies the content of a part.
pub(super) fn hash(part: &Html) -> String {
    hex::encode(&blake3::hash(part.clone().into_string().as_bytes()).as_bytes()[..6])
}

pub(super) fn document(context: &Context, page: &Page, tenants: &BTreeSet<String>) -> Html {
    let (identity, scope) = (context.identity(), context.scope());
    let current = match context.path.split('/').next().unwrap_or_default() {
        "new" | "projects" | "tasks" | "builds" => "apps",
        "zones" => "nodes",
        section => section,
    };

    let is_offered = |path: &str| match path {
        "nodes" => identity.is_administrator,
        // A cluster with one tenant has nobody to ask.
        "dependencies" => !identity.is_administrator || tenants.len() > 1,
        "audit" => identity.has_in_whole_tenant(TenantRole::Owner),
        _ => true,
    };
    let is_open = |pages: Pages| pages.iter().any(|(path, _)| *path == current);
    let siblings =
        NAVIGATION.into_iter().map(|(_, pages)| pages).find(|pages| pages.len() > 1 && is_open(pages));
    let link = |path: &str, label: &str, mark: Option<&str>| {
        html! { @if is_offered(path) { a href={ (scope.base()) "/" (path) } aria-current=[mark] { (label) } } }
    };
    let name = if identity.grants.is_empty() { &context.feed.name } else { &identity.name };

    let is_read_only = context.snapshot.has_data() && !identity.has(TenantRole::Deployer);
    // The default tenant of a member of several changes when they lose it, and an open page must not follow.
    let has_others = identity.grants.iter().any(|grant| grant.tenant != identity.tenant);
    let pinned_base = (has_others && !scope.is_in_url).then(|| scope::url(&identity.tenant, ""));
    let body = html! {
        a class="skip" href="#main" { "Skip to content" }
        header class="top" {
            (brand())
            (switcher(&identity.tenant, tenants))
            nav aria-label="Main" {
                @for (label, pages) in NAVIGATION { (link(pages[0].0, label, is_open(pages).then_some("true"))) }
            }
            span id="connection" role="status" {}
            form method="post" action="/ui/logout" {
                span class="dim" { (name) }
                button class="quiet" { "Log out" }
            }
        }
        @if let Some(pages) = siblings {
            nav class="siblings" aria-label="Section" {
                @for (path, label) in pages { (link(path, label, (*path == current).then_some("page"))) }
            }
        }
        main id="main" tabindex="-1" data-live data-base=(scope.base()) data-read-only[is_read_only]
            data-pinned-base=[pinned_base] {
            @for part in &page.parts { div class="part" data-hash=(hash(part)) { (part) } }
        }
        dialog id="dialog" aria-labelledby="dialog-title" {}
        div id="toast" role="status" {}
    };

    shell(&page.title, body)
}

/// Shows nothing to those who have only the default tenant.
fn switcher(open: &str, tenants: &BTreeSet<String>) -> Html {
    html! {
        @if tenants.len() > 1 {
            select id="tenant" aria-label="Tenant" autocomplete="off" {
                @for name in tenants { option value=(scope::url(name, "")) selected[name == open] { (name) } }
            }
        } @else if open != "default" {
            span id="tenant" { (open) }
        }
    }
}

/// The page for a tenant that the viewer cannot open.
pub(super) fn denied(reason: &str) -> Html {
    let body = html! {
        main class="login" {
            (brand())
            h1 { "No access" }
            p { (widgets::prose(reason)) }
            p { a href="/ui" { "Go to the overview" } }
        }
    };
    shell("No access", body)
}

pub(super) fn brand() -> Html {
    html! { span class="brand" { img src="/ui/assets/icon.svg" alt="" width="18" height="18"; "nodectl" } }
}

pub(super) fn shell(title: &str, body: Html) -> Html {
    html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                title { (title) " · nodectl" }
                link rel="icon" href="/ui/assets/icon.svg";
                link rel="stylesheet" href="/ui/assets/uplot/uplot.css";
                link rel="stylesheet" href="/ui/assets/style.css";
                script type="module" src="/ui/assets/main.js" {}
            }
            body {
                noscript { "The dashboard needs JavaScript." }
                (body)
            }
        }
    }
}
