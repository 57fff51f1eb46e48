//! The text of a load balancer's list of nodes. Pure.

use super::super::reachability::HEALTH_PATH;
use std::net::SocketAddr;

/// The first line of every list, by which a later run knows that it may replace the file.
pub const HEADER: &str = "# Written by `nodectl ingress backends`, which replaces this file.\n";

/// The cluster believes these from a trusted balancer, and sets them itself if they are absent.
const CLIENT_HEADERS: [&str; 4] = ["Forwarded", "X-Forwarded-Host", "X-Forwarded-Port", "X-Real-IP"];

#[derive(clap::ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    Nginx,
    Haproxy,
    Varnish,
}

#[derive(Debug, PartialEq, Eq)]
pub struct Backend {
    pub node: String,
    pub address: SocketAddr,
}

impl Format {
    /// A complete upstream, backend or director called `name`. `trusted` has the networks of the cluster's trusted proxies.
    pub fn render(self, name: &str, backends: &[Backend], trusted: &[&str]) -> String {
        let body = match self {
            Format::Nginx => nginx(name, backends),
            Format::Haproxy => haproxy(name, backends, trusted),
            Format::Varnish => varnish(name, backends),
        };
        format!("{HEADER}{body}")
    }
}

fn lines(backends: &[Backend], line: impl Fn(&Backend) -> String) -> String {
    backends.iter().map(line).collect()
}

/// nginx would count one app's timeouts against the node, and so take all apps off it. The list has only live nodes.
///
/// Headers can be set only in the user's own `location`.
fn nginx(name: &str, backends: &[Backend]) -> String {
    let servers =
        lines(backends, |Backend { node, address }| format!("    server {address} max_fails=0; # {node}\n"));
    let cleared: String =
        CLIENT_HEADERS.map(|header| format!("#   proxy_set_header {header} \"\";\n")).concat();
    format!(
        "# Use these lines in your location, so that no client can set a forwarding header:\n\
         #   proxy_pass http://{name};\n\
         #   proxy_set_header Host $host;\n\
         #   proxy_set_header X-Forwarded-For $proxy_add_x_forwarded_for;\n\
         #   proxy_set_header X-Forwarded-Proto $scheme;\n\
         {cleared}upstream {name} {{\n{servers}}}\n"
    )
}

/// A trusted proxy in front of HAProxy, such as a CDN that ends TLS, keeps its forwarding headers.
fn haproxy(name: &str, backends: &[Backend], trusted: &[&str]) -> String {
    let mut rules = Vec::from_iter(trusted.iter().map(|network| format!("acl trusted src {network}")));
    let condition = if trusted.is_empty() { "" } else { " unless trusted" };
    for header in CLIENT_HEADERS.into_iter().chain(["X-Forwarded-Proto"]) {
        rules.push(format!("http-request del-header {header}{condition}"));
    }
    let is_absent = "!{ req.hdr(X-Forwarded-Proto) -m found }";
    rules.push(format!("http-request set-header X-Forwarded-Proto https if {{ ssl_fc }} {is_absent}"));

    let rules: String = rules.iter().map(|rule| format!("    {rule}\n")).collect();
    let servers = lines(backends, |Backend { node, address }| format!("    server {node} {address} check\n"));
    format!(
        "backend {name}\n    mode http\n    balance roundrobin\n    option redispatch 1\n    option forwardfor\n    \
         option httpchk GET {HEALTH_PATH}\n{rules}{servers}"
    )
}

/// A backend starts healthy, because each reload creates it anew.
fn varnish(name: &str, backends: &[Backend]) -> String {
    let id = |node: &str| format!("{name}_node_{}", node.replace('-', "_"));
    let definitions = lines(backends, |Backend { node, address }| {
        format!(
            "backend {} {{ .host = \"{}\"; .port = \"{}\"; .probe = {name}_health; }}\n",
            id(node),
            address.ip(),
            address.port()
        )
    });
    let additions = lines(backends, |backend| format!("    {name}.add_backend({});\n", id(&backend.node)));
    format!(
        "import directors;\n\
         probe {name}_health {{ .url = \"{HEALTH_PATH}\"; .interval = 2s; .window = 3; .threshold = 2; .initial = 2; }}\n\
         {definitions}sub vcl_init {{\n    new {name} = directors.round_robin();\n{additions}}}\n"
    )
}
