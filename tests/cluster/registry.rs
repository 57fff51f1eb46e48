//! The cluster's own registry, driven by skopeo and curl with certificate verification on.

use super::harness::{Node, get_at, on_own_network, text, wait_for};
use super::pull::{has_programs, skopeo, web_image};
use super::stage::SOON;
use crate::nodes::witness::node;
use serde_json::{Value, json};
use sha2::{Digest, Sha256, Sha512};
use std::process::Command;

const MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";

struct Client {
    token: String,
    /// Holds `ca.crt`.
    dir: tempfile::TempDir,
}

struct Reply {
    head: String,
    body: String,
}

impl Reply {
    fn header(&self, name: &str) -> &str {
        let value = self.head.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "));
        value.unwrap_or_else(|| panic!("no {name} in {}", self.head))
    }

    fn json(&self) -> Value {
        serde_json::from_str(&self.body).unwrap()
    }
}

impl Client {
    fn new(server: &Node, kind: &str) -> Client {
        let dir = tempfile::tempdir().unwrap();
        std::fs::copy(server.data.join("keys/authority.pem"), dir.path().join("ca.crt")).unwrap();
        let role: &[&str] = if kind == "push" { &["--role", "deployer"] } else { &[] };
        let token = server.json(&[&["user", "token", "add", "--kind", kind], role].concat())["token"]
            .as_str()
            .unwrap()
            .to_owned();
        Client { token, dir }
    }

    /// Sends `METHOD PATH` to a node, with further arguments for curl, and asserts the status.
    #[track_caller]
    fn send(&self, node: u8, request: &str, arguments: &[&str], status: u16) -> Reply {
        let (method, path) = request.split_once(' ').unwrap();
        let output = Command::new("curl")
            .args(["-sSi", "--http1.1", "--noproxy", "*", "--cacert", "ca.crt", "-X", method])
            .args(["-u", &format!("ci:{}", self.token), &format!("https://127.0.0.{node}:7400{path}")])
            .args(arguments)
            .current_dir(&self.dir)
            .output()
            .unwrap();

        let response = text(&output.stdout);
        assert!(
            response.starts_with(&format!("HTTP/1.1 {status}")),
            "{request}: {response}{}",
            text(&output.stderr)
        );

        let (head, body) = response.split_once("\r\n\r\n").unwrap();
        Reply { head: head.to_owned(), body: body.to_owned() }
    }

    fn copy(&self, from: &str, to: &str) {
        let options = |side| {
            [
                format!("--{side}-cert-dir={}", self.dir.path().display()),
                format!("--{side}-creds=ci:{}", self.token),
            ]
        };
        let ([a, b], [c, d]) = (options("src"), options("dest"));
        skopeo(&["copy", &a, &b, &c, &d, from, to]);
    }
}

fn digest(content: &str) -> String {
    format!("sha256:{}", hex::encode(Sha256::digest(content)))
}

/// Leaves the blob `helloworld` in the repositories `a/docs` and `b`.
fn check_blobs(client: &Client) {
    let blob = digest("helloworld");
    let started = client.send(1, "POST /v2/a/docs/blobs/uploads/", &[], 202);
    let upload = started.header("location");
    let patch = |node, range: &str, status| {
        client.send(
            node,
            &format!("PATCH {upload}"),
            &["-H", &format!("content-range: {range}"), "-d", "hello"],
            status,
        )
    };
    patch(1, "5-9", 416);
    patch(2, "0-4", 202);
    assert_eq!(patch(3, "0-4", 416).header("range"), "0-4");
    assert_eq!(client.send(2, &format!("GET {upload}"), &[], 204).header("range"), "0-4");
    let created = client.send(3, &format!("PUT {upload}?digest={blob}"), &["-d", "world"], 201);
    client.send(1, &format!("GET {upload}"), &[], 404);
    assert_eq!(
        client.send(2, &format!("GET {}", created.header("location")), &["-r", "3-6"], 206).body,
        "lowo"
    );

    client.send(1, &format!("POST /v2/b/blobs/uploads/?digest={blob}"), &["-d", "other"], 400);
    client.send(1, &format!("POST /v2/b/blobs/uploads/?mount={blob}&from=c"), &[], 202);
    client.send(1, &format!("GET /v2/b/blobs/{blob}"), &[], 404);
    client.send(1, &format!("POST /v2/b/blobs/uploads/?mount={blob}&from=a/docs"), &[], 201);
    let long = format!("sha512:{}", hex::encode(Sha512::digest("long")));
    client.send(1, &format!("POST /v2/b/blobs/uploads/?digest={long}"), &["-d", "other"], 400);
    client.send(1, &format!("POST /v2/b/blobs/uploads/?digest={long}"), &["-d", "long"], 201);
    let served = client.send(3, &format!("GET /v2/b/blobs/{long}"), &[], 200);
    assert_eq!((served.header("docker-content-digest"), &*served.body), (&*long, "long"));
    client.send(1, &format!("PUT /v2/_replicas/{blob}"), &[], 405);
}

fn check_manifests(client: &Client, server: &Node) {
    let (blob, subject) = (digest("helloworld"), digest("absent"));
    let manifest = format!(
        "{:#}",
        json!({
            "schemaVersion": 2, "mediaType": MANIFEST, "layers": [], "annotations": {"k": "v"},
            "config": {"mediaType": "text/x+note", "digest": blob, "size": 10},
            "subject": {"mediaType": MANIFEST, "digest": subject, "size": 6},
        })
    );
    let put = |path: &str, status| {
        client.send(1, &format!("PUT /v2/{path}"), &["--data-binary", &manifest], status)
    };
    let get = |path: &str, status| client.send(2, &format!("GET /v2/b/{path}"), &[], status);
    assert_eq!(put("c/manifests/1", 400).json()["errors"][0]["code"], "MANIFEST_BLOB_UNKNOWN");
    put(&format!("b/manifests/{blob}"), 400);
    // A request that is refused by its URL alone leaves the connection usable.
    std::fs::write(client.dir.path().join("large"), vec![b'x'; 500_000]).unwrap();
    let again = "https://127.0.0.1:7400/v2/b/manifests/sha256:bad";
    let twice = ["--data-binary", "@large", "-H", "Expect:", "-w", " connects=%{num_connects}", again];
    let refused = client.send(1, "PUT /v2/b/manifests/sha256:bad", &twice, 400);
    assert!(refused.body.ends_with(" connects=0"), "{}", refused.body);
    // A collection between the blobs and their manifest must spare them.
    server.ok(&["image", "gc"]);
    assert_eq!(put("b/manifests/1", 201).header("oci-subject"), subject);
    put("b/manifests/2", 201);
    assert_eq!(get("manifests/1", 200).body, manifest);
    for name in ["b:1".to_owned(), format!("b@{}", digest(&manifest))] {
        assert!(text(&server.run(&["deploy", "--image", &name]).stderr).contains("not a container image"));
    }

    assert_eq!(get("tags/list?n=1", 200).header("link"), "</v2/b/tags/list?n=1&last=1>; rel=\"next\"");
    assert_eq!(get("tags/list?n=1&last=1", 200).json()["tags"], json!(["2"]));
    let referrers = |filter: &str| get(&format!("referrers/{subject}?artifactType={filter}"), 200).json();
    assert_eq!(referrers("text/x+note")["manifests"][0]["annotations"]["k"], "v");
    assert_eq!(referrers("other")["manifests"], json!([]));

    client.send(3, "DELETE /v2/b/manifests/1", &[], 202);
    get("manifests/1", 404);
    get("manifests/2", 200);
    client.send(3, &format!("DELETE /v2/b/manifests/{}", digest(&manifest)), &[], 202);
    get("manifests/2", 404);
    client.send(3, &format!("DELETE /v2/b/blobs/{blob}"), &[], 202);
    get(&format!("blobs/{blob}"), 404);
    let by_sha512 = format!("a/docs/manifests/sha512:{}", hex::encode(Sha512::digest(&manifest)));
    put(&by_sha512, 201);
    assert_eq!(client.send(2, &format!("GET /v2/{by_sha512}"), &[], 200).body, manifest);
}

#[test]
fn every_node_is_a_registry_and_a_push_survives_the_loss_of_its_node() {
    if !has_programs(&["skopeo", "curl"]) {
        return;
    }
    on_own_network(|| {
        let first = node(1, &["init", "--zone", "a"]);
        let joining = Client::new(&first, "server");
        let join = |n, flag| node(n, &["join", "127.0.0.1", "--token", &joining.token, flag]);
        let (second, mut third, _worker) = (join(2, "--zone=b"), join(3, "--zone=c"), join(4, "--worker"));
        wait_for("three voters", SOON, || {
            let nodes = first.json(&["node", "ls"]);
            let voters = nodes["nodes"].as_array().unwrap().iter().filter(|node| node["role"] == "voter");
            if voters.count() == 3 { Ok(()) } else { Err(nodes.to_string()) }
        });
        assert!(joining.send(1, "GET /v2/", &[], 401).header("www-authenticate").starts_with("Basic"));
        let client = Client::new(&first, "push");
        check_blobs(&client);
        check_manifests(&client, &first);

        // A loaded image can be pulled too, here through the worker.
        let dir = client.dir.path();
        let download = format!("dir:{}", dir.join("pulled").display());
        first.ok(&["image", "load", &web_image(dir, "shop:1", "loaded")]);
        client.copy("docker://127.0.0.4:7400/shop:1", &download);

        let archive = format!("docker-archive:{}", web_image(dir, "source:1", "pushed"));
        client.copy(&archive, "docker://127.0.0.3:7400/shop:1");
        third.kill();
        for survivor in ["127.0.0.2", "localhost"] {
            client.copy(&format!("docker://{survivor}:7400/shop:1"), &download);
        }
        second.ok(&["node", "cordon", "node-3"]);
        second.ok(&["deploy", "--image", "127.0.0.3:7400/shop:1"]);
        wait_for("the pushed page", SOON, || {
            let page = get_at("127.0.0.2:8080", "shop.localhost", "/")
                .map_err(|error| error.to_string())?
                .body_text();
            if page == "pushed" { Ok(()) } else { Err(page) }
        });
        assert_eq!(
            client.send(2, &format!("GET /v2/a/docs/blobs/{}", digest("helloworld")), &[], 200).body,
            "helloworld"
        );
        second.ok(&["image", "rm", "shop:1"]);
        client.send(2, "GET /v2/shop/manifests/1", &[], 404);
        second.ok(&["user", "token", "rm", &client.token]);
        client.send(2, "GET /v2/", &[], 401);
    });
}

#[test]
fn a_pushed_digest_deploys_for_an_index_and_after_its_tag_has_moved() {
    if !has_programs(&["skopeo", "curl"]) {
        return;
    }
    on_own_network(|| {
        let server = node(1, &["init"]);
        let client = Client::new(&server, "push");
        let push = |page: &str| {
            let archive = format!("docker-archive:{}", web_image(client.dir.path(), "source:1", page));
            client.copy(&archive, "docker://127.0.0.1:7400/shop:1");
            client.send(1, "GET /v2/shop/manifests/1", &[], 200)
        };
        let (first, second) = (push("first"), push("second"));
        let image = json!({
            "mediaType": second.header("content-type"), "digest": digest(&second.body), "size": second.body.len(),
        });
        let media_type = "application/vnd.oci.image.index.v1+json";
        let index = json!({"schemaVersion": 2, "mediaType": media_type, "manifests": [image]}).to_string();
        client.send(1, "PUT /v2/shop/manifests/1", &["--data-binary", &index], 201);
        push("third");

        for (name, expected) in [
            (format!("127.0.0.1:7400/shop@{}", digest(&index)), "second"),
            (format!("shop:1@{}", digest(&first.body)), "first"),
        ] {
            server.ok(&["deploy", "--image", &name, "--pull"]);
            wait_for(expected, SOON, || {
                let response = get_at("127.0.0.1:8080", "shop.localhost", "/");
                let page = response.map_err(|error| error.to_string())?.body_text();
                if page == expected { Ok(()) } else { Err(page) }
            });
        }
    });
}
