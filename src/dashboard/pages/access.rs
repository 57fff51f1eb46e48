//! Users, tokens, SSH keys, and the names of secrets.

use super::{Context, Page};
use crate::identity;
use crate::widgets::{self, hint, section};
use maud::{Html, html};
use nodectl_proto::rpc;
use nodectl_proto::v1::{self, TenantRole, TokenKind};

pub(super) async fn render(context: &Context) -> Page {
    let identity = context.identity();
    let role = html! { span { "Your role: " (identity::describe(identity.own_grants())) } };
    if !identity.has_in_whole_tenant(TenantRole::Owner) {
        let note =
            html! { p class="empty" { "Only the tenant's owners see its users, tokens and SSH keys." } };
        let parts = vec![widgets::heading("Access", role, html! {}), note, secrets(context).await];
        return Page::new("Access", "nodectl secret ls", parts);
    }

    let users = match context.read(rpc::tenants::LIST_USERS, v1::ListUsersRequest::default()).await {
        Ok(reply) => users(context, &reply.users),
        Err(error) => widgets::unavailable(&error),
    };

    let tokens = match context.read(rpc::tokens::LIST, v1::ListTokensRequest::default()).await {
        Ok(reply) => tokens(context, reply.tokens),
        Err(error) => widgets::unavailable(&error),
    };

    let keys = match context.read(rpc::ssh_keys::LIST, v1::ListSshKeysRequest::default()).await {
        Ok(reply) => keys(context, reply.keys),
        Err(error) => widgets::unavailable(&error),
    };
    let parts = vec![
        widgets::heading(
            "Access",
            role,
            widgets::filter("Filter users, tokens and keys", context.field("q")),
        ),
        section("Users", context.button("Invite", "invite", &[]), users),
        section("Tokens", hint("nodectl user token add"), tokens),
        section("SSH keys", hint("nodectl git key add"), keys),
        secrets(context).await,
    ];

    Page::new("Access", "nodectl user ls", parts)
}

/// One row for each role of a user.
fn users(context: &Context, users: &[v1::UserView]) -> Html {
    let mut roles: Vec<(&v1::UserView, Option<&v1::Grant>, Option<u64>)> = Vec::new();
    for user in users {
        roles.extend(user.grants.is_empty().then_some((user, None, None)));
        roles.extend(user.grants_with_expiry().map(|(grant, expiry)| (user, Some(grant), expiry)));
    }

    roles.retain(|(user, grant, _)| {
        context.matches(&|| format!("{} {} {}", user.name, user.id, role_of(user, *grant)))
    });

    let mut rows = roles.into_iter().map(|(user, grant, expiry)| {
        let tenant = grant.map_or("", |grant| grant.tenant.as_str());
        let role = grant.map_or("", |grant| identity::role_name(grant.role()));
        let only = grant.and_then(|grant| grant.app.as_deref()).unwrap_or_default();
        // The audit log records the user as the request names it. A name that could be an ID might select another.
        let is_like_id = user.name.contains('#') || user.name.chars().all(|c| c.is_ascii_hexdigit());
        let is_unique = !is_like_id && users.iter().filter(|other| other.name == user.name).count() == 1;
        let id = if is_unique { user.name.clone() } else { format!("{}#{}", user.name, user.id) };
        let of_user = [
            ("id", id.as_str()),
            ("name", user.name.as_str()),
            ("tenant", tenant),
            ("role", role),
            ("only", only),
            ("has_others", if user.grants.len() > 1 { "on" } else { "" }),
        ];
        html! { tr id={ "user-" (user.id) "-" (tenant) @if !only.is_empty() { "-" (only) } } {
            td { (user.name) }
            td { code { (format!("{:.8}", user.id)) } }
            td class="wrap" {
                (role_of(user, grant))
                @if let Some(at) = expiry { div class="dim" { "Expiry: " (widgets::time(at)) } }
            }
            td { (widgets::time(user.created_at_ms)) }
            td class="end" {
                @if grant.is_some() { (context.button("Change role", "user-role", &of_user)) }
                (context.button("Remove", "user-remove", &of_user))
            }
        } }
    });

    let table = widgets::table(&["User", "ID", "Role", "First login", ""], "No users.", &mut rows);
    html! { div class="stacked" { (table) } }
}

/// A user of the identity provider who only visits apps has no role.
fn role_of(user: &v1::UserView, grant: Option<&v1::Grant>) -> String {
    if grant.is_none() && !user.is_administrator { "no role".to_owned() } else { identity::describe(grant) }
}

fn tokens(context: &Context, views: Vec<v1::TokenView>) -> Html {
    let with_logins = views.into_iter().map(|view| {
        let logins: Vec<String> = view.operators.into_iter().map(|operator| operator.name).collect();
        (view.token.unwrap_or_default(), logins.join(", "))
    });
    let mut tokens: Vec<_> = with_logins.collect();
    tokens.retain(|(token, logins)| context.matches(&|| format!("{} {} {logins}", token.id, access(token))));

    let mut rows = tokens.iter().map(|(token, logins)| {
        html! { tr id={ "token-" (token.id) } {
            td { code { (token.id) } }
            td { (token.kind().as_str_name().trim_start_matches("TOKEN_KIND_").to_lowercase()) }
            td { (access(token)) }
            td { (widgets::time(token.created_at_ms)) " by " (token.created_by) }
            td { @if let Some(at) = token.expires_at_ms { (widgets::time(at)) } @else { "never" } }
            td { (token.used) @if let Some(left) = token.uses_left { ", " (left) " left" } }
            td class="wrap" { (logins) }
            td class="end" { (context.button("Revoke", "token-revoke", &[("id", token.id.as_str())])) }
        } }
    });

    widgets::table(
        &["Token", "Kind", "Role", "Created", "Expires", "Used", "Logins", ""],
        "No tokens.",
        &mut rows,
    )
}

fn access(token: &v1::Token) -> String {
    if token.grant.is_none() && token.kind() != TokenKind::Operator {
        return "whole cluster".to_owned();
    }
    identity::describe(token.grants())
}

fn keys(context: &Context, mut keys: Vec<v1::SshKey>) -> Html {
    keys.retain(|key| context.matches(&|| format!("{} {}", key.name, key.fingerprint)));
    let mut rows = keys.iter().map(|key| {
        html! { tr {
            td { (key.name) }
            td { code { (key.fingerprint) } }
            td { @if key.is_inactive { "inactive" } @else { (identity::describe(key.grant.as_ref())) } }
            td class="end" { (context.button("Remove", "key-remove", &[("key", key.fingerprint.as_str())])) }
        } }
    });
    widgets::table(&["Name", "Fingerprint", "Role", ""], "No keys may push.", &mut rows)
}

/// Without those of databases, which nobody can change.
async fn secrets(context: &Context) -> Html {
    let mut secrets = match context.read(rpc::secrets::LIST, v1::ListSecretsRequest::default()).await {
        Ok(reply) => reply.secrets,
        Err(error) => return section("Secrets", html! {}, widgets::unavailable(&error)),
    };
    secrets.retain(|secret| !secret.is_of_database);

    let mut rows = secrets.iter().map(|it| {
        html! { tr id={ "secret-" (it.name) } {
            td { code { (it.name) } }
            td { (it.version) }
            td { (widgets::time(it.set_at_ms)) " by " (it.set_by) }
            td class="wrap" { @for user in &it.used_by { (widgets::link("apps", &user.app)) " " } }
            td class="end" { (context.button("Replace", "secret-set", &[("name", it.name.as_str())])) }
        } }
    });
    let table = widgets::table(&["Secret", "Version", "Set", "Used by", ""], "No secrets.", &mut rows);
    section("Secrets", context.button("Set secret", "secret-set", &[]), table)
}
