//! Blob transfers over TLS with real stores: access for servers and workers, and replication on request.

use crate::listen::Connection;
use crate::middleware::access::AccessLayer;
use crate::{Blobs, Freed, HostError, ImageKeeper, Keeping, RemoteBlobs};
use futures_util::TryStreamExt;
use nodectl_base::clock;
use nodectl_images::{Limits, Peer, Store};
use nodectl_model::ids::{Digest, NodeId};
use nodectl_pki::mesh::{Caller, ConnectionRegistry, Dialer, Entry, Timing, accept};
use nodectl_pki::{Authority, Identity, Role, Rotating, SHORT_LIVED};
use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read, Write};
use std::path::Path;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tonic::transport::Server;

const CLUSTER: u128 = 7;

/// A node's side of the service, without a cluster's state.
struct Keeper {
    store: Store,
    dialer: Dialer,
    assigned: BTreeMap<NodeId, BTreeSet<Digest>>,
    kept: Mutex<Vec<nodectl_images::Pin>>,
    collected: Mutex<Vec<BTreeSet<Digest>>>,
}

#[tonic::async_trait]
impl ImageKeeper for Keeper {
    fn assigned(&self, worker: NodeId) -> BTreeSet<Digest> {
        self.assigned.get(&worker).cloned().unwrap_or_default()
    }

    async fn keep(&self, image: &Digest, from: &[NodeId], progress: Keeping) -> Result<(), HostError> {
        let peers: Vec<_> = from.iter().map(|node| remote(&self.dialer, node.0)).collect();
        let fetched = fetch_with(&self.store, image, peers, progress).await;
        self.kept.lock().unwrap().push(fetched.map_err(HostError::Unable)?);
        Ok(())
    }

    async fn collect(&self, keep: BTreeSet<Digest>, dry_run: bool) -> Result<Freed, HostError> {
        assert!(dry_run);
        self.collected.lock().unwrap().push(keep);
        Ok(Freed { blobs: 5, ..Freed::default() })
    }
}

fn remote(dialer: &Dialer, node: u128) -> RemoteBlobs {
    RemoteBlobs::new(dialer.channel(NodeId(node)), format!("node-{node}"))
}

async fn fetch_with(
    store: &Store,
    image: &Digest,
    peers: Vec<RemoteBlobs>,
    progress: Keeping,
) -> Result<nodectl_images::Pin, String> {
    let (store, image) = (store.clone(), image.clone());
    let work = move || {
        let peers: Vec<Arc<dyn Peer>> = peers.into_iter().map(|peer| Arc::new(peer) as _).collect();
        let count = |bytes| {
            progress.fetch_add(bytes, Ordering::Relaxed);
        };
        store.fetch(&image, &peers, &Limits::default(), &count)
    };
    let fetched = tokio::task::spawn_blocking(work).await.unwrap();
    fetched.map(|fetched| fetched.pin).map_err(|error| error.to_string())
}

struct World {
    authority: Authority,
    dir: tempfile::TempDir,
    stop: CancellationToken,
}

impl World {
    fn new() -> Self {
        let authority = Authority::generate(CLUSTER, clock::now()).unwrap();
        World { authority, dir: tempfile::tempdir().unwrap(), stop: CancellationToken::new() }
    }

    fn credentials(&self, role: Role, id: u128) -> Rotating {
        let identity = Identity { cluster: CLUSTER, role, id };
        Rotating::new(self.authority.credentials(identity, clock::now(), SHORT_LIVED).unwrap())
    }

    fn store(&self, name: &str) -> Store {
        Store::open(&self.dir.path().join(name)).unwrap()
    }

    /// Starts a server with the Blobs service, and returns its address and keeper.
    async fn serve(
        &self,
        id: u128,
        store: &Store,
        dialer: &Dialer,
        assigned: BTreeMap<NodeId, BTreeSet<Digest>>,
    ) -> (String, Arc<Keeper>) {
        let keeper = Arc::new(Keeper {
            store: store.clone(),
            dialer: dialer.clone(),
            assigned,
            kept: Mutex::default(),
            collected: Mutex::default(),
        });

        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let everybody = |_: &Caller| Entry::AsItself;
        let credentials = self.credentials(Role::Server, id);
        let incoming = accept(
            listener,
            &credentials,
            ConnectionRegistry::default(),
            everybody,
            Default::default(),
            self.stop.clone(),
        );

        let service = Blobs::server(store.clone(), keeper.clone());
        let serving = Server::builder()
            .layer(AccessLayer::new(None, None))
            .add_service(service)
            .serve_with_incoming_shutdown(
                incoming.map_ok(Connection::new),
                self.stop.clone().cancelled_owned(),
            );
        tokio::spawn(serving);

        (address, keeper)
    }

    fn dialer(&self, role: Role, id: u128, known: &[(u128, &str)]) -> Dialer {
        let dialer = Dialer::new(self.credentials(role, id), Timing::LAN);
        for (node, address) in known {
            dialer.know(NodeId(*node), vec![(*address).to_owned()]);
        }
        dialer
    }
}

impl Drop for World {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

/// An image with a layer of some size.
fn image(store: &Store, name: &str) -> nodectl_images::Imported {
    let content: Vec<u8> =
        name.bytes().cycle().zip(0..700_000u32).map(|(byte, n)| byte ^ (n / 251) as u8).collect();
    let write = |out: &mut dyn Write| {
        let mut tar = tar::Builder::new(out);
        let mut header = tar::Header::new_gnu();
        header.set_size(content.len() as u64);
        header.set_mode(0o644);
        header.set_uid(0);
        header.set_gid(0);
        tar.append_data(&mut header, Path::new(name), &content[..])?;
        tar.finish()
    };

    let config = serde_json::json!({"Entrypoint": [format!("/{name}")]});
    store.assemble(name, &[&write], &config, &Limits::default()).unwrap()
}

fn is_root() -> bool {
    crate::skipped::has_root()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn server_fetches_any_image_and_worker_only_assigned_images() {
    if !is_root() {
        return;
    }
    let world = World::new();
    let one = world.store("one");
    let (shop, other) = (image(&one, "shop"), image(&one, "other"));
    let (shop_id, other_id) = (shop.manifest.clone(), other.manifest.clone());
    let nobody = world.dialer(Role::Server, 1, &[]);
    let assigned = BTreeMap::from([(NodeId(9), BTreeSet::from([shop_id.clone()]))]);
    let (address, _) = world.serve(1, &one, &nobody, assigned).await;

    let two = world.store("two");
    let server = remote(&world.dialer(Role::Server, 2, &[(1, &address)]), 1);
    let both = vec![shop_id.clone(), other_id.clone()];
    assert_eq!(server.holds(both.clone()).await.unwrap().len(), 2);
    let came = Keeping::default();
    fetch_with(&two, &shop_id, vec![server.clone()], came.clone()).await.unwrap();
    assert_eq!(came.load(Ordering::Relaxed), shop.size_bytes);
    let layer = two.image(&shop_id).unwrap().layers.remove(0);
    assert_eq!(two.unpack(&shop_id).unwrap().len(), 1);
    // Read from an offset.
    let (reader, blob) = (server.clone(), layer.blob.clone());
    let rest = tokio::task::spawn_blocking(move || {
        let mut rest = Vec::new();
        reader.open(&blob, 500_000).and_then(|mut bytes| bytes.read_to_end(&mut rest)).map(|_| rest)
    });
    assert_eq!(rest.await.unwrap().unwrap().len() as u64, layer.blob_bytes - 500_000);

    let three = world.store("three");
    let worker = remote(&world.dialer(Role::Worker, 9, &[(1, &address)]), 1);
    fetch_with(&three, &shop_id, vec![worker.clone()], Keeping::default()).await.unwrap();
    assert!(three.contains(&shop_id));
    let other_image = one.image(&other_id).unwrap();
    for blob in [&other_id, &other_image.config_digest, &other_image.layers[0].blob] {
        let (reader, blob) = (worker.clone(), blob.clone());
        let refused = tokio::task::spawn_blocking(move || {
            reader.open(&blob, 0).and_then(|mut bytes| bytes.read_to_end(&mut Vec::new()))
        });
        let reason = refused.await.unwrap().unwrap_err().to_string();
        assert!(reason.contains("may not fetch"), "{reason}");
    }
    let error = fetch_with(&three, &other_id, vec![worker.clone()], Keeping::default()).await.unwrap_err();
    assert!(error.contains("node-1: ") && error.contains("may not fetch"), "{error}");
    assert_eq!(worker.holds(both).await.unwrap(), BTreeSet::from([shop_id.clone()]));
    assert!(worker.keep(&shop_id, &[], |_| ()).await.is_err(), "only servers say what is kept");
    assert!(worker.collect(&BTreeSet::new(), true).await.is_err());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keep_request_fetches_the_image_from_the_given_peers() {
    if !is_root() {
        return;
    }
    let world = World::new();
    let (one, two) = (world.store("one"), world.store("two"));
    let shop = image(&one, "shop");
    let nobody = world.dialer(Role::Server, 1, &[]);
    let (first, _) = world.serve(1, &one, &nobody, BTreeMap::new()).await;
    let second_dials = world.dialer(Role::Server, 2, &[(1, &first), (3, "127.0.0.1:1")]);
    let (second, keeper) = world.serve(2, &two, &second_dials, BTreeMap::new()).await;

    let client = remote(&world.dialer(Role::Server, 1, &[(2, &second)]), 2);
    let absent = Digest::new(&format!("sha256:{}", "0".repeat(64))).unwrap();
    let error = client.keep(&absent, &[NodeId(1)], |_| ()).await.unwrap_err().to_string();
    assert!(error.contains("node-1: blob not found"), "{error}");
    // The first of the two nodes is unreachable.
    client.keep(&shop.manifest, &[NodeId(3), NodeId(1)], |_| ()).await.unwrap();
    assert!(two.contains(&shop.manifest));
    assert_eq!(keeper.kept.lock().unwrap().len(), 1);
    let keep = BTreeSet::from([shop.manifest.clone()]);
    assert_eq!(client.collect(&keep, true).await.unwrap().blobs, 5);
    assert_eq!(*keeper.collected.lock().unwrap(), [keep]);
    let nowhere = remote(&world.dialer(Role::Server, 1, &[(3, "127.0.0.1:1")]), 3);
    let error = nowhere.holds(vec![absent]).await.unwrap_err().to_string();
    assert!(error.contains("node-3: it can't be reached"), "{error}");
}
