//! Tokens with their logins, SSH keys, and the names of secrets.

use super::{Context, Page, config};
use crate::dashboard::widgets::{self, section};
use crate::proto::v1;
use maud::{Markup, html};

pub(super) async fn render(context: &Context) -> Page {
    let tokens = match context.read::<v1::ListTokensReply>("Tokens/List", v1::ListTokensRequest {}).await {
        Ok(reply) => tokens(&reply.tokens),
        Err(error) => widgets::unavailable(&error),
    };
    let keys = match context.read::<v1::SshKeyList>("SshKeys/List", v1::ListSshKeysRequest {}).await {
        Ok(reply) => {
            let mut rows = reply
                .keys
                .iter()
                .map(|key| html! { tr { td { (key.name) } td { code { (key.fingerprint) } } } });
            widgets::table(&["Name", "Fingerprint"], "No keys may push.", &mut rows)
        }
        Err(error) => widgets::unavailable(&error),
    };
    let parts = vec![
        widgets::heading("Access", html! {}, html! {}),
        section("Tokens", html! { code class="dim" { "nodectl token create" } }, tokens),
        section("SSH keys", html! { code class="dim" { "nodectl key add" } }, keys),
        config::secrets(context).await,
    ];
    Page::new("Access", "nodectl token ls", parts)
}

fn tokens(views: &[v1::TokenView]) -> Markup {
    let mut rows = views.iter().map(|view| {
        let token = view.token.clone().unwrap_or_default();
        let logins: Vec<&str> = view.operators.iter().map(|operator| operator.name.as_str()).collect();
        html! { tr id={ "token-" (token.id) } {
            td { code { (token.id) } }
            td { (token.kind().as_str_name().trim_start_matches("TOKEN_KIND_").to_lowercase()) }
            td { (widgets::time(token.created_at_ms)) " by " (token.created_by) }
            td { @if let Some(at) = token.expires_at_ms { (widgets::time(at)) } @else { "never" } }
            td class="wrap" { (logins.join(", ")) }
            td class="end" { (widgets::button("Revoke", "token-revoke", &[("id", token.id.as_str())])) }
        } }
    });
    widgets::table(&["Token", "Kind", "Created", "Expires", "Logins", ""], "No tokens.", &mut rows)
}
