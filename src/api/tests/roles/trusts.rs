//! CI jobs log in with the ID tokens of an issuer on loopback, whose claims are those that GitHub documents.

use super::*;
use aws_lc_rs::signature::{Ed25519KeyPair, KeyPair};
use data_encoding::BASE64URL_NOPAD;
use nodectl_model::tenant::rights::Rights;
use nodectl_model::time::Timestamp;
use nodectl_proto::v1;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpListener;

const AUDIENCE: &str = "cluster.test";

struct Issuer {
    url: String,
    key: Ed25519KeyPair,
    requests: Arc<AtomicUsize>,
}

impl Issuer {
    /// Its discovery document names the keys of `keys_at`, or else its own.
    async fn start(keys_at: Option<&Issuer>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let key = Ed25519KeyPair::generate().unwrap();
        let public = BASE64URL_NOPAD.encode(key.public_key().as_ref());
        let keys = json!({"keys": [{"kty": "OKP", "crv": "Ed25519", "kid": "1", "x": public}]});
        let discovery =
            json!({"issuer": url, "jwks_uri": format!("{}/keys", keys_at.map_or(&url, |it| &it.url))});

        let requests = Arc::new(AtomicUsize::new(0));
        let count = requests.clone();
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                count.fetch_add(1, Relaxed);
                let mut lines = BufReader::new(&mut stream).lines();
                let first = lines.next_line().await.unwrap().unwrap();
                while !lines.next_line().await.unwrap().unwrap().is_empty() {}

                let body = if first.starts_with("GET /keys ") { &keys } else { &discovery };
                let response = format!("HTTP/1.1 200 OK\r\nconnection: close\r\n\r\n{body}");
                stream.write_all(response.as_bytes()).await.unwrap();
            }
        });
        Self { url, key, requests }
    }

    /// The token of a push to `main`, with `changes` to its claims.
    fn token(&self, changes: Value) -> String {
        let mut claims = json!({
            "iss": self.url, "aud": AUDIENCE, "sub": "repo:acme/shop:ref:refs/heads/main",
            "exp": clock::now().unix_ms / 1000 + 300, "repository": "acme/shop", "repository_id": "74",
            "ref": "refs/heads/main", "event_name": "push", "run_id": "8812",
        });
        claims.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());

        let parts = [json!({"alg": "EdDSA", "kid": "1"}), claims];
        let signed = parts.map(|part| BASE64URL_NOPAD.encode(part.to_string().as_bytes())).join(".");
        format!("{signed}.{}", BASE64URL_NOPAD.encode(self.key.sign(signed.as_bytes()).as_ref()))
    }

    /// A request for a trust of `main` that deploys `billing/shop`.
    fn request(&self) -> Value {
        json!({
            "issuer": self.url, "audience": AUDIENCE, "claims": {"repository_id": "74", "ref": "refs/heads/main"},
            "grants": [{"tenant": "billing", "role": "TENANT_ROLE_DEPLOYER", "app": "shop"}],
        })
    }
}

impl User {
    /// Returns the trust's id.
    async fn add_trust(&self, request: Value) -> String {
        let reply = self.call("Tokens/AddTrust", request).await.unwrap();
        reply["trust"]["token"]["id"].as_str().unwrap().to_owned()
    }
}

impl World {
    async fn log_job_in(&self, trust: &str, id_token: String) -> Result<(), Status> {
        let request = v1::LoginRequest {
            token_id: trust.to_owned(),
            id_token: id_token.into(),
            certificate_request: nodectl_pki::Request::generate().unwrap().der().to_vec().into(),
            name: "ann".into(),
            ..Default::default()
        };
        let mut client = v1::access_client::AccessClient::new(self.channel(None).await.unwrap());
        client.login(request).await.map(drop)
    }

    /// A trust in `billing`, as if `creator` had added it.
    fn trust_of(&self, creator: &User) -> String {
        let id = format!("trust-of-{}", creator.token_id);
        let token = Token::clone(&self.store.state().tokens[&creator.token_id]);
        self.apply(Action::CreateToken(Token {
            id: id.clone(),
            owners: vec![creator.id],
            grant: grant("billing", Role::Deployer, None),
            trust: Some(Arc::default()),
            ..token
        }));
        id
    }
}

#[tokio::test]
async fn job_logs_in_for_an_hour_only_with_the_trusted_claims() {
    let world = two_tenants().await;
    let administrator = world.user(None).await;
    let issuer = Issuer::start(None).await;
    let trust = administrator.add_trust(issuer.request()).await;

    let forger = Issuer::start(None).await;
    for (token, expected) in [
        (issuer.token(json!({"repository_id": "75"})), r#"its claim repository_id is "75""#),
        (issuer.token(json!({"ref": "refs/pull/3/merge"})), r#"its claim ref is "refs/pull/3/merge""#),
        (issuer.token(json!({"ref": null})), "it has no claim ref"),
        (issuer.token(json!({"event_name": "pull_request_target"})), "pull_request_target"),
        (issuer.token(json!({"aud": "https://github.com/acme"})), "is not for the audience cluster.test"),
        (issuer.token(json!({"iss": forger.url})), "is not from the issuer"),
        (issuer.token(json!({"exp": 1_000_000})), "has expired"),
        (forger.token(json!({"iss": issuer.url})), "InvalidSignature"),
        ("text".to_owned(), "cannot be read"),
        (String::new(), "unknown"),
    ] {
        let refusal = world.log_job_in(&trust, token).await.unwrap_err();
        assert!(
            refusal.code() == Code::PermissionDenied && refusal.message().contains(expected),
            "{refusal}"
        );
    }
    let refusal = world.log_job_in(&administrator.token_id, issuer.token(json!({}))).await.unwrap_err();
    assert!(refusal.message().contains("the trust is unknown"), "{refusal}");

    world.log_job_in(&trust, issuer.token(json!({}))).await.unwrap();
    let state = world.store.state();
    let login = state.operators.values().find(|login| login.token == trust).unwrap();
    let rights_after = |ms: u64| login.rights(Timestamp::from_unix_ms(state.now.unix_ms + ms));
    assert_eq!(login.name, "acme/shop@8812");
    assert_eq!(
        rights_after(3_500_000),
        Some(Rights::Member(Vec::from_iter(grant("billing", Role::Deployer, Some("shop")))))
    );
    assert_eq!(rights_after(3_600_000), None);

    let log = administrator.ok("Audit/List", json!({})).await;
    assert!(
        log.contains("acme/shop@8812") && log.contains("deployer:shop ref=refs/heads/main repository_id=74"),
        "{log}"
    );

    world
        .user(None)
        .await
        .ok("Tenants/RemoveUser", json!({"user": format!("{:032x}", administrator.id)}))
        .await;
    assert!(!world.store.state().operators.contains_key(&login.id));
    assert!(world.log_job_in(&trust, issuer.token(json!({}))).await.is_err());
}

#[tokio::test]
async fn job_gives_no_access_that_would_outlast_it() {
    let world = two_tenants().await;
    let administrator = world.user(None).await;
    let issuer = Issuer::start(None).await;
    let mut request = issuer.request();
    request["grants"] = json!([]);
    request["is_administrator"] = json!(true);
    let trust = administrator.add_trust(request).await;

    let id = clock::random_u128();
    let secret_hash = world.store.state().tokens[&trust].secret_hash;
    world.apply(Action::Login { token: trust, secret_hash, operator: id, name: "acme/shop@8812".into() });
    let credentials = world.credentials(nodectl_pki::Role::Operator, id, nodectl_pki::SHORT_LIVED);
    let job = User { id, channel: world.channel(Some(&credentials)).await.unwrap(), ..administrator };

    job.ok("Tokens/List", json!({})).await;
    for method in [
        "SelfService/CreateTenant",
        "SignIn/MapGroup",
        "SignIn/SetProvider",
        "SshKeys/Add",
        "Tenants/Join",
        "Tenants/SetRole",
        "Tokens/AddTrust",
        "Tokens/Create",
    ] {
        job.is_denied(method, json!({}), "would outlast its login").await;
    }
}

#[tokio::test]
async fn trust_that_admits_too_much_is_refused() {
    let world = two_tenants().await;
    let administrator = world.user(None).await;
    let issuer = Issuer::start(None).await;

    for (field, value, expected) in [
        ("claims", json!({"ref": "refs/heads/main"}), "repository_id"),
        ("claims", json!({"repository_id": "74"}), "a ref or an environment"),
        ("login_lifetime_s", json!(3601), "an hour"),
        ("grants", json!([]), "--role"),
    ] {
        let mut request = issuer.request();
        request[field] = value;
        let refusal = administrator.call("Tokens/AddTrust", request).await.unwrap_err();
        assert!(refusal.message().contains(expected), "{refusal}");
    }

    let mut request = issuer.request();
    request["audience"] = json!("");
    let reply = administrator.call("Tokens/AddTrust", request).await.unwrap();
    let audience = reply["trust"]["token"]["trust"]["audience"].as_str().unwrap();
    assert!(
        audience.starts_with("trust-") && reply.to_string().contains(&format!("--trust {audience}\"")),
        "{reply}"
    );
}

#[tokio::test]
async fn issuer_and_its_keys_are_fetched_only_where_git_could() {
    let world = two_tenants().await;
    let closed = Issuer::start(None).await;
    let pointing = Issuer::start(Some(&closed)).await;

    let owner = world.user(grant("billing", Role::Owner, None)).await;
    for (user, issuer) in [(&owner, &closed), (&world.user(None).await, &pointing)] {
        let refusal = user.call("Tokens/AddTrust", issuer.request()).await.unwrap_err();
        assert!(refusal.message().contains("which apps cannot reach either"), "{refusal}");
    }
    assert_eq!([&closed, &pointing].map(|issuer| issuer.requests.load(Relaxed)), [0, 1]);
}

#[tokio::test]
async fn trust_ends_with_its_creators_role_and_with_no_other() {
    let world = two_tenants().await;
    let administrator = world.user(None).await.within("billing");
    let staying = world.trust_of(&world.user(grant("billing", Role::Owner, None)).await);

    for method in ["Tenants/SetRole", "Tenants/RemoveUser", "Tokens/Revoke"] {
        let owner = world.user(grant("billing", Role::Owner, None)).await;
        let trust = world.trust_of(&owner);
        assert!(world.store.state().tokens.contains_key(&trust));

        let user = format!("{:032x}", owner.id);
        let request = match method {
            "Tenants/SetRole" => json!({"user": user, "role": "TENANT_ROLE_DEPLOYER"}),
            "Tenants/RemoveUser" => json!({"user": user}),
            _ => json!({"id": owner.token_id}),
        };
        administrator.ok(method, request).await;
        assert!(!world.store.state().tokens.contains_key(&trust), "{method}");
    }

    let owner = world.user(grant("billing", Role::Owner, None)).await;
    let kept = world.trust_of(&owner);
    administrator
        .ok("Tenants/RemoveUser", json!({"user": format!("{:032x}", owner.id), "keep_tokens": [kept]}))
        .await;
    assert!([staying, kept].iter().all(|id| world.store.state().tokens.contains_key(id)));
}
