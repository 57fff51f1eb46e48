//! Certificates that last for seconds, renewed while everything is in use. By hand, for as long and
//! with certificates as long as wanted (seconds):
//!
//! ```text
//! NODECTL_SOAK_SECONDS=3600 NODECTL_SOAK_LIFE=300 cargo test --test cluster certificates
//! ```

use super::leaders::{nothing_is_lost, sockets};
use crate::harness::wait_for;
use crate::load::Writers;
use crate::stage::{SOON, Stage, with_nodes_and};
use crate::workers::{Person, everywhere, get_at, wait_until_it_serves, worker};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// Where nodes meet, where proxies do.
const PORTS: [u16; 2] = [7400, 7401];
/// Of each certificate.
const RENEWALS: usize = 3;

/// The third of it that is left when it is renewed is longer than a busy machine takes to do so.
const LIFE: Duration = Duration::from_secs(15);

fn seconds_of(variable: &str) -> Option<Duration> {
    let seconds = std::env::var(variable).ok()?.parse().expect("seconds, as a number");
    Some(Duration::from_secs(seconds))
}

/// Takes any certificate, and keeps it.
#[derive(Debug)]
struct Looks {
    seen: Mutex<Option<CertificateDer<'static>>>,
    provider: rustls::crypto::CryptoProvider,
}

impl ServerCertVerifier for Looks {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        *self.seen.lock().expect("no panic") = Some(certificate.clone().into_owned());
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &rustls::DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        rustls::crypto::verify_tls12_signature(message, certificate, signature, algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &rustls::DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        rustls::crypto::verify_tls13_signature(message, certificate, signature, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<rustls::SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

/// The certificate served at `address`, as seen from the thread's network namespace.
fn shown_at(address: SocketAddr) -> Result<CertificateDer<'static>, String> {
    let provider = nodectl_base::outbound::tls::provider();
    let looks = Arc::new(Looks { seen: Mutex::new(None), provider: provider.clone() });
    let config = rustls::ClientConfig::builder_with_provider(Arc::new(provider))
        .with_safe_default_protocol_versions()
        .map_err(|error| error.to_string())?
        .dangerous()
        .with_custom_certificate_verifier(looks.clone())
        .with_no_client_auth();

    let name = ServerName::try_from("node.nodectl.invalid").expect("a name");
    let mut session = rustls::ClientConnection::new(Arc::new(config), name).map_err(|e| e.to_string())?;
    let mut stream = TcpStream::connect(address).map_err(|error| error.to_string())?;
    stream.set_read_timeout(Some(Duration::from_secs(10))).map_err(|error| error.to_string())?;

    // A proxy refuses who shows nothing, after it has shown its own.
    let done = session.complete_io(&mut stream);
    let seen = looks.seen.lock().expect("no panic").take();
    seen.ok_or_else(|| format!("{address} showed no certificate: {done:?}"))
}

fn is_over(certificate: &CertificateDer<'_>) -> bool {
    use x509_parser::prelude::FromDer;
    let (_, parsed) =
        x509_parser::certificate::X509Certificate::from_der(certificate).expect("a certificate");
    !parsed.validity().is_valid()
}

/// Requests through one node's proxy, until stopped; why some failed.
struct Visitor(std::thread::JoinHandle<(usize, Vec<String>)>);

impl Visitor {
    fn start(stage: &Stage, address: Ipv4Addr, stop: Arc<AtomicBool>) -> Visitor {
        let inside = stage.inside();
        Visitor(std::thread::spawn(move || {
            inside.enter();
            let (mut good, mut bad) = (0, Vec::new());
            while !stop.load(Ordering::Relaxed) {
                match get_at(address, "shop.localhost") {
                    Ok(_) => good += 1,
                    Err(reason) => bad.push(reason),
                }
                // Many visits, and none that takes what the renewals need.
                std::thread::sleep(Duration::from_millis(20));
            }
            (good, bad)
        }))
    }
}

#[test]
#[ignore = "long: just test-full"]
fn certificates_are_renewed_under_load_and_no_call_fails() {
    let lifetime = seconds_of("NODECTL_SOAK_LIFE").unwrap_or(LIFE);
    let soak = seconds_of("NODECTL_SOAK_SECONDS").unwrap_or_default();
    with_nodes_and(6, &["--certificate-life", &format!("{}s", lifetime.as_secs())], move |stage| {
        // One instance: from five of six proxies the way is a hop.
        everywhere(stage, "node-1", "shop", "count = 1");

        let addresses = stage.addresses();
        for address in addresses.values() {
            wait_until_it_serves(stage, *address, "shop.localhost");
        }

        let stop = Arc::new(AtomicBool::new(false));
        let visitors: Vec<Visitor> =
            addresses.values().map(|address| Visitor::start(stage, *address, stop.clone())).collect();
        let writers = Writers::start(sockets(stage));

        // The worker answers nobody on its machine: what comes by the network is passed on.
        let operator = Person::logs_in(stage, addresses[&worker(stage)]);
        let inside = stage.inside();
        let (mut seen, began) = (BTreeMap::<SocketAddr, BTreeSet<Vec<u8>>>::new(), Instant::now());
        std::thread::scope(|scope| {
            let watch = scope.spawn(|| {
                inside.enter();
                let all: Vec<SocketAddr> = addresses
                    .values()
                    .flat_map(|address| PORTS.map(|port| SocketAddr::from((*address, port))))
                    .collect();

                let within = soak.as_secs() + lifetime.as_secs() * RENEWALS as u64 + SOON;
                wait_for("every certificate to be renewed, again and again", within, || {
                    for place in &all {
                        // The looker's own connection may be unlucky, once.
                        let shown = shown_at(*place).or_else(|_| shown_at(*place));
                        let shown = shown.unwrap_or_else(|reason| panic!("{reason}"));
                        assert!(!is_over(&shown), "{place} shows a certificate that is over");
                        seen.entry(*place).or_default().insert(shown.to_vec());
                    }
                    let counts: Vec<_> = seen.iter().map(|(place, all)| (place, all.len())).collect();
                    let enough = counts.iter().all(|(_, count)| *count > RENEWALS);
                    if enough && began.elapsed() >= soak { Ok(()) } else { Err(format!("{counts:?}")) }
                });
            });

            scope.spawn(|| {
                let mut count = 0;
                while !stop.load(Ordering::Relaxed) {
                    count += 1;
                    operator.ok(&["node", "label", "node-1", &format!("writes={count}")]);
                    std::thread::sleep(Duration::from_millis(100));
                }
            });

            let watched = watch.join();
            stop.store(true, Ordering::Relaxed);
            watched.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        });

        let failed = writers.failures();
        assert!(failed.is_empty(), "writes failed: {failed:?}");

        for (visitor, name) in visitors.into_iter().zip(addresses.keys()) {
            let (good, bad) = visitor.0.join().expect("a visitor does not panic");
            assert!(good > 0 && bad.is_empty(), "through {name} {good} were good, and: {bad:?}");
        }

        // The certificates on disk are valid too.
        stage.chaos("stop-process zone-a zone-b zone-c");
        writers.wait_for_more(20);
        stage.wait_for_voters(5);
        nothing_is_lost(stage, &writers.stop());
    });
}
