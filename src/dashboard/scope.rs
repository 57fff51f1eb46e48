//! The tenant of a page. `/ui/t/TENANT/…` names one, and `/ui/…` is the viewer's default.
//!
//! The tenant is in the URL, not in the session, so that switching in one tab cannot redirect an action
//! in another. Pages write links and commands without it, and [`Scope::apply`] adds it.

use super::PREFIX;
use maud::Html;

const LINK_ATTRIBUTES: [&str; 3] = ["href", "action", "data-dialog"];

/// Splits a path below `/ui/` into its tenant, which may be empty, and the rest. `None` if the tenant
/// is not a valid name.
pub(super) fn split(path: &str) -> Option<(&str, &str)> {
    let Some(below) = path.strip_prefix("t/") else { return Some(("", path)) };
    let (tenant, rest) = below.split_once('/').unwrap_or((below, ""));
    is_name(tenant).then_some((tenant, rest))
}

fn is_name(text: &str) -> bool {
    (1..=40).contains(&text.len())
        && text.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-')
}

/// A page of `tenant`, whichever tenant is open.
pub(super) fn url(tenant: &str, path: &str) -> String {
    format!("{PREFIX}/t/{tenant}/{path}")
}

pub(super) struct Scope<'a> {
    /// The tenant that the page shows.
    pub tenant: &'a str,
    pub is_in_url: bool,
}

impl Scope<'_> {
    /// The replacement for `/ui`.
    pub fn base(&self) -> String {
        if self.is_in_url { format!("{PREFIX}/t/{}", self.tenant) } else { PREFIX.to_owned() }
    }

    pub fn location(&self, url: &str) -> String {
        let names_tenant = url.starts_with(&format!("{PREFIX}/t/"));
        if names_tenant { url.to_owned() } else { url.replacen(PREFIX, &self.base(), 1) }
    }

    /// Adds the tenant to links and to `data-command` elements. Text from users cannot match, because
    /// its quotes and angle brackets are escaped.
    pub fn apply(&self, markup: Html) -> Html {
        if !is_name(self.tenant) || (!self.is_in_url && self.tenant == "default") {
            return markup;
        }

        let with_flag = format!(" data-command>nodectl --tenant {} ", self.tenant);
        let mut html = markup.into_string().replace(" data-command>nodectl ", &with_flag);
        if self.is_in_url {
            let base = self.base();
            for name in LINK_ATTRIBUTES {
                html = html.replace(&format!(" {name}=\"{PREFIX}"), &format!(" {name}=\"{base}"));
            }
            // These named a tenant already.
            html = html.replace(&format!("=\"{base}/t/"), &format!("=\"{PREFIX}/t/"));
        }

        Html::from_already_escaped(html)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::widgets;
    use maud::html;

    #[test]
    fn a_path_may_name_a_tenant() {
        assert_eq!(split("apps/shop"), Some(("", "apps/shop")));
        assert_eq!(split("t/billing"), Some(("billing", "")));
        assert_eq!(split("t/billing/do/stop"), Some(("billing", "do/stop")));
        assert_eq!(split("t/%22/apps"), None);
    }

    #[test]
    fn links_and_commands_get_the_tenant_but_text_does_not() {
        let text = " href=\"/ui data-command>nodectl ";
        let page = || {
            html! {
                a href="/ui/apps" { (text) } a href=(url("other", "")) {} (widgets::command("nodectl app ls"))
            }
        };

        let scoped = Scope { tenant: "billing", is_in_url: true }.apply(page()).into_string();
        for expected in ["\"/ui/t/billing/apps\"", "\"/ui/t/other/\"", ">nodectl --tenant billing app ls<"] {
            assert!(scoped.contains(expected), "{scoped}");
        }

        assert_eq!(scoped.matches("billing").count(), 2, "{scoped}");
        assert_eq!(
            Scope { tenant: "default", is_in_url: false }.apply(page()).into_string(),
            page().into_string()
        );
    }
}
