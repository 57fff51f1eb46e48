//! The HTML document around a page.

use super::pages::{Context, Page};
use super::{scope, widgets};
use maud::{DOCTYPE, Markup, html};
use nodectl_proto::v1::TenantRole;
use std::collections::BTreeSet;

const NAVIGATION: [(&str, &str); 12] = [
    ("", "Overview"),
    ("apps", "Apps"),
    ("stacks", "Stacks"),
    ("databases", "Databases"),
    ("volumes", "Volumes"),
    ("dependencies", "Dependencies"),
    ("nodes", "Nodes"),
    ("alerts", "Alerts"),
    ("activity", "Activity"),
    ("access", "Access"),
    ("tenants", "Tenants"),
    ("audit", "Audit"),
];

/// Identifies the content of a part.
pub(super) fn hash(part: &Markup) -> String {
    hex::encode(&blake3::hash(part.0.as_bytes()).as_bytes()[..6])
}

pub(super) fn document(context: &Context, page: &Page, tenants: &BTreeSet<String>) -> Markup {
    let (identity, scope) = (context.identity(), context.scope());
    let current = match context.path.split('/').next().unwrap_or_default() {
        "new" | "tasks" => "apps",
        "zones" => "nodes",
        section => section,
    };

    let sections = NAVIGATION.into_iter().filter(|(path, _)| match *path {
        "nodes" => identity.is_administrator,
        // A cluster with one tenant has nobody to ask.
        "dependencies" => !identity.is_administrator || tenants.len() > 1,
        "audit" => identity.has_in_whole_tenant(TenantRole::Owner),
        _ => true,
    });
    let name = if identity.grants.is_empty() { &context.feed.name } else { &identity.name };

    let is_read_only = context.snapshot.has_data() && !identity.has(TenantRole::Deployer);
    let body = html! {
        a class="skip" href="#main" { "Skip to content" }
        header class="top" {
            (brand())
            (switcher(&identity.tenant, tenants))
            nav aria-label="Main" {
                @for (path, label) in sections {
                    a href={ (scope.base()) "/" (path) } aria-current=[(path == current).then_some("page")] { (label) }
                }
            }
            span id="connection" role="status" {}
            form method="post" action="/ui/logout" {
                span class="dim" { (name) }
                button class="quiet" { "Log out" }
            }
        }
        main id="main" tabindex="-1" data-live data-base=(scope.base()) data-read-only[is_read_only] {
            @for part in &page.parts { div class="part" data-hash=(hash(part)) { (part) } }
        }
        dialog id="dialog" aria-labelledby="dialog-title" {}
        div id="toast" role="status" {}
    };

    shell(&page.title, body)
}

/// Shows nothing to those who have only the default tenant.
fn switcher(open: &str, tenants: &BTreeSet<String>) -> Markup {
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
pub(super) fn denied(reason: &str) -> Markup {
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

pub(super) fn brand() -> Markup {
    html! { span class="brand" { img src="/ui/assets/icon.svg" alt="" width="18" height="18"; "nodectl" } }
}

pub(super) fn shell(title: &str, body: Markup) -> Markup {
    html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                title { (title) " · nodectl" }
                link rel="icon" href="/ui/assets/icon.svg";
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
