//! Network policy between apps, as containers experience it.

use crate::harness::{Node, get, on_own_network, signal, text, wait_for};
use crate::image;
use crate::inside::{Inside, containers};
use crate::stage::{SOON, with_nodes};
use std::io::{self, ErrorKind, Read, Write};
use std::net::{IpAddr, TcpStream};
use std::path::Path;

const API_HOST: &str = "api.billing.tenant.internal";
const API: &str = "app = 'api'\nimage = 'base:1'\n[process.web]\nport = 8080\nmemory = '32MB'\n\
                   [process.echo]\nport = 5432\nmemory = '32MB'\ncommand = ['nc', '-ll', '-p', '5432', '-e', 'cat']\n\
                   [[tcp]]\nprocess = 'echo'\n";
/// Has no port, so no routing table lists its containers.
const SHOP: &str = "app = 'shop'\nimage = 'base:1'\n[process.worker]\ncommand = ['sleep', '900']\n\
                    memory = '32MB'\neverywhere = true\n";

/// Runs the command line against one cluster.
struct Cli<'a> {
    run: &'a dyn Fn(&[&str]) -> String,
    dir: &'a Path,
}

impl Cli<'_> {
    fn ok(&self, words: &str) -> String {
        (self.run)(&words.split(' ').collect::<Vec<_>>())
    }

    fn deploy(&self, tenant: &str, manifest: &str) {
        let path = self.dir.join("app.toml");
        std::fs::write(&path, manifest).unwrap();
        self.ok(&format!("--tenant {tenant} deploy -f {}", path.display()));
    }

    /// Deploys `api` in the tenant `billing`, and `shop` in the default tenant.
    fn set_up(&self) {
        let archive = image::busybox(self.dir, "base:1", &["httpd", "-f", "-p", "8080", "-h", "/www"]);
        self.ok("tenant add billing");
        for (tenant, manifest) in [("billing", API), ("default", SHOP)] {
            self.ok(&format!("--tenant {tenant} image load {}", archive.display()));
            self.deploy(tenant, manifest);
        }
    }
}

/// The status of one request on a connection that stays open.
fn status(stream: &mut TcpStream, host: &str) -> String {
    write!(stream, "HEAD / HTTP/1.1\r\nHost: {host}\r\n\r\n").unwrap();
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        let mut byte = [0];
        stream.read_exact(&mut byte).unwrap();
        head.push(byte[0]);
    }
    text(&head[9..12])
}

fn wait_for_status(stream: &mut TcpStream, wanted: &str) {
    wait_for(wanted, SOON, || match status(stream, API_HOST) {
        status if status == wanted => Ok(()),
        other => Err(other),
    });
}

/// A TCP connection that has carried data both ways.
fn open_echo(from: &Inside, api: IpAddr) -> io::Result<TcpStream> {
    let mut stream = from.connect((api, 5432).into())?;
    stream.write_all(b"x")?;
    stream.read_exact(&mut [0])?;
    Ok(stream)
}

/// Checks `shop` without, with and after an allowance. Returns the address of `api`.
fn allow_and_revoke(cli: &Cli, shop: &Inside) -> IpAddr {
    let is_hidden = || match shop.resolve(API_HOST) {
        Ok((3, None)) => Ok(()),
        other => Err(format!("{other:?}")),
    };
    wait_for("no name", SOON, is_hidden);
    assert_eq!(
        cli.ok("why shop --to billing/api").matches("network allow api --from default/shop").count(),
        1
    );

    cli.ok("--tenant billing network allow api --from default/shop");
    let api = shop.address("api.billing.tenant");
    assert_eq!(shop.resolve("api.internal").unwrap(), (3, None));
    let mut http = shop.connect((api, 80).into()).unwrap();
    wait_for_status(&mut http, "200");
    let mut tcp = wait_for("an echo", SOON, || open_echo(shop, api).map_err(|error| error.to_string()));
    assert!(cli.ok("why shop --to billing/api").starts_with("shop may connect to billing/api"));

    cli.ok("--tenant billing network revoke api --from default/shop");
    // The proxy resets a connection, and the node aborts a direct one.
    let error = tcp.read(&mut [0]).unwrap_err().kind();
    assert!(matches!(error, ErrorKind::ConnectionReset | ErrorKind::ConnectionAborted), "{error}");
    wait_for_status(&mut http, "403");
    for host in ["api.internal", "web.api.billing.tenant.internal", "api.billing.localhost", "shop.internal"]
    {
        assert_eq!(status(&mut http, host), "403", "{host}");
    }
    // Each of the proxy's threads applies a table on its own.
    wait_for("a reset", SOON, || match open_echo(shop, api).map_err(|error| error.kind()) {
        Err(ErrorKind::ConnectionReset | ErrorKind::BrokenPipe) => Ok(()),
        other => Err(format!("{other:?}")),
    });
    api
}

#[test]
fn connections_require_an_allow_rule_or_declared_dependency() {
    on_own_network(|| {
        let (mut node, dir) = (Node::start(), tempfile::tempdir().unwrap());
        let cli = Cli { run: &|words| node.ok(words), dir: dir.path() };
        cli.set_up();
        let shop = Inside::of(containers(&node.data, "sleep")[0]);
        let api = allow_and_revoke(&cli, &shop);
        let page = shop.get((api, 80).into(), API_HOST, "/").unwrap();
        assert!(page.contains("Denied by the network policy") && !page.contains("billing"), "{page}");
        assert_eq!(get("api.billing.localhost", "/").unwrap().status, 200);

        // A build and a release command are known from their first packet.
        let context = dir.path().join("context");
        std::fs::create_dir(&context).unwrap();
        std::fs::write(context.join("Dockerfile"), "FROM base:1\nRUN wget -qO- http://api.internal/\n")
            .unwrap();
        cli.ok(&format!("--tenant billing image build {} -t built:1", context.display()));
        cli.ok("--tenant billing network set --callers declared");
        let job = "app = 'job'\nimage = 'base:1'\n";
        let rest = "[process.web]\nport = 8080\nmemory = '32MB'\n[deploy]\nrelease_command = ";
        let request = "wget -O- http://api.internal/ 2>&1 | busybox grep";
        cli.deploy("billing", &format!("{job}{rest}'{request} 403'\n"));
        cli.deploy("billing", &format!("{job}depends_on = ['api']\n{rest}'{request} hello'\n"));
        let output = cli.ok("--tenant billing run -a job -- wget -qO- http://api.internal/");
        assert_eq!(output, "hello from busybox\n");

        // The proxy keeps the identities without its node, and the next node restores them for a new proxy.
        cli.ok("--tenant billing network set --callers tenant");
        cli.ok("--tenant billing network allow api --from default");
        let is_served = || match shop.get((api, 80).into(), API_HOST, "/") {
            Ok(page) if page.starts_with("HTTP/1.1 200") => Ok(()),
            other => Err(format!("{other:?}")),
        };
        wait_for("the allowance", SOON, is_served);
        node.kill();
        wait_for("the page without a node", SOON, is_served);
        let proxy = node.processes().into_iter().find(|(_, line)| line.starts_with("nodectl proxy"));
        signal(proxy.unwrap().0, libc::SIGKILL);
        node.start_again(&[]);
        wait_for("the page from a new proxy", SOON, is_served);
    });
}

#[test]
#[ignore = "long: just test-full"]
fn every_node_applies_the_policy() {
    with_nodes(3, |stage| {
        let dir = tempfile::tempdir().unwrap();
        let cli = Cli { run: &|words| stage.ok_at("node-1", words), dir: dir.path() };
        cli.set_up();
        for name in stage.names() {
            let data = stage.data.join("nodes").join(&name);
            let pid = wait_for("shop", SOON, || containers(&data, "sleep").pop().ok_or(name.clone()));
            allow_and_revoke(&cli, &Inside::of(pid));
        }
    });
}
