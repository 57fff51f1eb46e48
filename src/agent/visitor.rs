//! Makes an HTTP health check see the page that a visitor gets through the proxy. Start at [`check`].
//!
//! An app that forces HTTPS redirects a plain request before its own code runs, so that redirect proves nothing.

use super::Answer;
use super::check::ConnectError;
use nodectl_model::app::{Check, Health, ProbeTarget, Scheme};
use nodectl_model::project::Assignment;
use nodectl_model::routes::options::TlsMode;
use nodectl_model::routes::path_matches;
use std::net::IpAddr;

pub(crate) struct Page<'a> {
    /// Describes the request in messages.
    pub request_line: &'a str,
    pub host: &'a str,
    pub path: &'a str,
    /// See [`scheme_of`].
    pub scheme: Option<Scheme>,
}

pub(crate) struct Response {
    pub answer: Answer,
    pub is_client_error: bool,
    pub redirect: Option<String>,
    pub sets_cookie: bool,
}

/// The scheme with which visitors request the check's page. `None` if they send no request exactly like the check's.
pub(crate) fn scheme_of(health: &Health, assignment: &Assignment) -> Option<Scheme> {
    let Check::Http { path } = &health.check else { return None };
    let port = assignment.process()?.port?;
    if health.target.port.is_some_and(|other| other != port) {
        return None;
    }

    let routes = assignment.release.spec.routes.iter();
    let route = routes
        .filter(|route| route.process == assignment.instance.process && path_matches(&route.path, path))
        .filter(|route| route.host.as_ref().map(|host| host.replace('*', "health")) == health.target.host)
        .max_by_key(|route| route.path.len())?;

    let options = &route.options;
    let is_unchanged =
        options.redirect.is_none() && !options.changes_path() && options.request_headers.is_empty();
    is_unchanged.then_some(if options.tls == TlsMode::Off { Scheme::Http } else { Scheme::Https })
}

/// Adds the headers that the proxy sets, unless the manifest sets them.
pub(crate) fn add_forwarded_headers(target: &mut ProbeTarget, scheme: Scheme, host: &str, client: IpAddr) {
    let scheme =
        target.headers.entry("x-forwarded-proto".to_owned()).or_insert_with(|| scheme.name().to_owned());
    let forwarded = match client {
        IpAddr::V4(ip) => format!("for={ip};proto={scheme}"),
        IpAddr::V6(ip) => format!("for=\"[{ip}]\";proto={scheme}"),
    };

    for (name, value) in [
        ("forwarded", forwarded),
        ("x-forwarded-for", client.to_string()),
        ("x-forwarded-host", host.to_owned()),
        ("x-real-ip", client.to_string()),
    ] {
        target.headers.entry(name.to_owned()).or_insert(value);
    }
}

/// `send` requests the page with the forwarded headers for a scheme, or without any.
pub(crate) async fn check<F>(
    page: &Page<'_>,
    send: impl Fn(Option<Scheme>) -> F,
) -> Result<Answer, ConnectError>
where
    F: Future<Output = Result<Response, ConnectError>>,
{
    let mut scheme = page.scheme.unwrap_or(Scheme::Http);
    let mut response = send(Some(scheme)).await?;

    // The cluster's domain or a load balancer may provide HTTPS although no route asks for it.
    if scheme == Scheme::Http && response.redirect.as_ref().is_some_and(|url| url.starts_with("https://")) {
        scheme = Scheme::Https;
        response = send(Some(scheme)).await?;
    }

    // Some apps keep their health page from visitors.
    if let (true, Answer::Unwell(reason)) = (response.is_client_error, &response.answer) {
        let direct = send(None).await?;
        let only_redirects = direct.redirect.is_some() && direct.answer.serves();
        return Ok(if only_redirects {
            Answer::Degraded(reason.reworded(format!("{reason} to a visitor")))
        } else {
            direct.answer
        });
    }

    let is_loop = response.redirect.as_ref().is_some_and(|url| page.is_at(url, scheme));
    if !is_loop || !response.answer.serves() {
        return Ok(response.answer);
    }

    let hint = if scheme == Scheme::Https { "; make the app trust the X-Forwarded-Proto header" } else { "" };
    let reason = format!("{} redirects to itself{hint}", page.request_line).into();
    // A cookie, or a header that only real visitors have, may end the loop.
    let is_certain = page.scheme == Some(scheme) && !response.sets_cookie;
    Ok(if is_certain { Answer::Unwell(reason) } else { Answer::Degraded(reason) })
}

impl Page<'_> {
    fn is_at(&self, url: &str, scheme: Scheme) -> bool {
        let default_port = if scheme == Scheme::Https { ":443" } else { ":80" };
        let Some(rest) = url.strip_prefix(&format!("{}://{}", scheme.name(), self.host)) else {
            return url == self.path;
        };
        let path = rest.strip_prefix(default_port).unwrap_or(rest);
        path == self.path || (path.is_empty() && self.path == "/")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn check_fails_only_if_visitors_fail() {
        const SELF: &str = "301 https://shop/up";
        // The route's scheme, and the responses to a direct, an HTTP and an HTTPS request.
        for (scheme, responses, expected) in [
            (Some(Scheme::Https), [SELF, SELF, "200"], "Well"),
            (Some(Scheme::Https), [SELF, SELF, "500"], "Unwell"),
            (None, [SELF, SELF, "500"], "Unwell"),
            (Some(Scheme::Https), [SELF; 3], "Unwell"),
            (Some(Scheme::Http), ["302 /up"; 3], "Unwell"),
            (Some(Scheme::Http), [SELF; 3], "Degraded"),
            (Some(Scheme::Https), ["302 /up cookie"; 3], "Degraded"),
            (Some(Scheme::Https), ["302 https://shop/login"; 3], "Well"),
            (Some(Scheme::Https), ["200", "403", "403"], "Well"),
            (Some(Scheme::Https), [SELF, SELF, "401"], "Degraded"),
            (Some(Scheme::Https), ["404"; 3], "Unwell"),
        ] {
            let send = |scheme: Option<Scheme>| {
                let mut words = responses[scheme.map_or(0, |scheme| scheme as usize + 1)].split(' ');
                let status: u16 = words.next().unwrap().parse().unwrap();
                std::future::ready(Ok(Response {
                    answer: Answer::of_http("GET /up", status, None),
                    is_client_error: status / 100 == 4,
                    redirect: words.next().map(str::to_owned),
                    sets_cookie: words.next().is_some(),
                }))
            };
            let page = Page { request_line: "GET /up", host: "shop", path: "/up", scheme };
            let answer = format!("{:?}", check(&page, send).await.unwrap());
            assert!(answer.starts_with(expected), "{scheme:?} {responses:?}: {answer}");
        }
    }
}
