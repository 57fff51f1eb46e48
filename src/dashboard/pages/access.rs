//! Users, invitations, trusted CI jobs, tokens, SSH keys, and the names of secrets.

use super::{Context, Page};
use crate::identity;
use crate::widgets::{self, hint, section};
use maud::{Html, html};
use nodectl_proto::rpc;
use nodectl_proto::v1::{self, TenantRole};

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

    let [invitations, trusts, tokens] =
        match context.read(rpc::tokens::LIST, v1::ListTokensRequest::default()).await {
            Ok(reply) => token_tables(context, &reply.tokens),
            Err(error) => [html! {}, html! {}, widgets::unavailable(&error)],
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
        invitations,
        section("Trusted CI jobs", context.button("Trust CI jobs", "trust-add", &[]), trusts),
        section("Tokens", hint("nodectl user token add"), tokens),
        section("SSH keys", hint("nodectl git key add"), keys),
        secrets(context).await,
    ];

    Page::new("Access", "nodectl user ls", parts)
}

fn users(context: &Context, users: &[v1::UserView]) -> Html {
    let matches =
        |user: &&v1::UserView| context.matches(&|| format!("{} {} {}", user.name, user.id, roles_of(user)));
    let shown: Vec<&v1::UserView> = users.iter().filter(matches).collect();

    let mut rows = shown.into_iter().map(|user| {
        // The audit log records the user as the request names it. A name that could be an ID might select another.
        let is_like_id = user.name.contains('#') || user.name.chars().all(|c| c.is_ascii_hexdigit());
        let is_unique = !is_like_id && users.iter().filter(|other| other.name == user.name).count() == 1;
        let id = if is_unique { user.name.clone() } else { format!("{}#{}", user.name, user.id) };
        let of_user = [("id", id.as_str())];
        html! { tr id={ "user-" (user.id) } {
            td { (user.name) @if !is_unique { " " code class="dim" { "#" (format!("{:.8}", user.id)) } } }
            td class="wrap" {
                @if user.grants.is_empty() { (roles_of(user)) }
                @for (grant, expiry) in user.grants_with_expiry() { div {
                    (identity::describe([grant]))
                    @if let Some(at) = expiry { span class="dim" { " until " (widgets::local_time(at)) } }
                } }
            }
            td { (widgets::time(user.created_at_ms)) }
            td class="end" {
                @if !user.grants.is_empty() { (context.button("Change role", "user-role", &of_user)) }
                (context.button("Remove", "user-remove", &of_user))
            }
        } }
    });

    let table = widgets::table(&["User", "Roles", "First login", ""], "No users.", &mut rows);
    html! { div class="stacked" { (table) } }
}

/// A user of the identity provider who only visits apps has no role.
fn roles_of(user: &v1::UserView) -> String {
    if user.grants.is_empty() && !user.is_administrator {
        return "no role".to_owned();
    }
    identity::describe(&user.grants)
}

/// A token with its logins.
type Listed<'a> = (&'a v1::Token, &'a v1::TokenView);

/// The open invitations, the trusts and the other tokens. An accepted invitation shows as its user.
fn token_tables(context: &Context, views: &[v1::TokenView]) -> [Html; 3] {
    let [mut open, mut trusted, mut others]: [Vec<Listed<'_>>; 3] = Default::default();
    for view in views {
        let Some(token) = view.token.as_ref().filter(|token| context.matches(&|| searched_text(token, view)))
        else {
            continue;
        };
        if token.trust.is_some() {
            trusted.push((token, view));
        } else if !token.is_invitation() {
            others.push((token, view));
        } else if token.uses_left != Some(0) {
            open.push((token, view));
        }
    }

    let open = html! { @if !open.is_empty() { (section("Open invitations", html! {}, invitations(context, &open))) } };
    [open, trusts(context, &trusted), tokens(context, &others)]
}

fn searched_text(token: &v1::Token, view: &v1::TokenView) -> String {
    let mut words =
        vec![token.id.clone(), token.created_by.clone(), identity::token_roles(token), logins(view)];
    words.push(identity::token_purpose(token).to_owned());
    if let Some(trust) = &token.trust {
        words.push(trust.issuer.clone());
        words.extend(trust.conditions());
    }
    words.join(" ")
}

fn invitations(context: &Context, listed: &[Listed<'_>]) -> Html {
    let mut rows = listed.iter().map(|(token, _)| {
        html! { tr id={ "token-" (token.id) } {
            td class="wrap" { (identity::token_roles(token)) }
            (lifetime_cells(token))
            td class="end" { (revoke_button(context, token)) }
        } }
    });
    html! { div class="stacked" { (widgets::table(&["Roles", "Created", "Expires", ""], "", &mut rows)) } }
}

fn trusts(context: &Context, listed: &[Listed<'_>]) -> Html {
    let mut rows = listed.iter().map(|(token, view)| {
        let trust = token.trust.clone().unwrap_or_default();
        html! { tr id={ "token-" (token.id) } {
            td class="wrap" {
                (trust.issuer.trim_start_matches("https://"))
                @for condition in trust.conditions() { div { code { (condition) } } }
                details { summary { "Login command" } (crate::sign_in::copyable(&view.login_command)) }
            }
            td class="wrap" { (identity::token_roles(token)) }
            (lifetime_cells(token))
            td { (widgets::plural(token.used as usize, "login")) }
            td class="end" { (revoke_button(context, token)) }
        } }
    });

    let empty = "No CI jobs are trusted. With a trust, GitHub Actions and GitLab CI need no stored secret.";
    html! { div class="stacked" { (widgets::table(&["Jobs", "Roles", "Created", "Expires", "Used", ""], empty, &mut rows)) } }
}

fn tokens(context: &Context, listed: &[Listed<'_>]) -> Html {
    let mut rows = listed.iter().map(|(token, view)| {
        html! { tr id={ "token-" (token.id) } {
            td { (identity::token_purpose(token)) " " code class="dim" { (token.id) } }
            td class="wrap" { (identity::token_roles(token)) }
            (lifetime_cells(token))
            td class="wrap" {
                @if token.used > 0 { (widgets::plural(token.used as usize, "time")) }
                @if !view.operators.is_empty() { ", by " (logins(view)) }
                @if let Some(left) = token.uses_left { div class="dim" { (left) " left" } }
            }
            td class="end" { (revoke_button(context, token)) }
        } }
    });

    let columns = ["Token", "Roles", "Created", "Expires", "Used", ""];
    html! { div class="stacked" { (widgets::table(&columns, "No tokens.", &mut rows)) } }
}

fn logins(view: &v1::TokenView) -> String {
    view.operators.iter().map(|operator| operator.name.as_str()).collect::<Vec<_>>().join(", ")
}

fn lifetime_cells(token: &v1::Token) -> Html {
    html! {
        td { (widgets::time(token.created_at_ms)) " by " (token.created_by) }
        td { @if let Some(at) = token.expires_at_ms { (widgets::time(at)) } @else { "never" } }
    }
}

fn revoke_button(context: &Context, token: &v1::Token) -> Html {
    context.button("Revoke", "token-revoke", &[("id", token.id.as_str())])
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
