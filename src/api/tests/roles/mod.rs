//! Members of tenants, calling over TLS with certificates and tokens.

mod backups;
mod controls;
mod databases;
mod departures;
mod dependencies;
mod grants;
mod members;
mod passwords;
mod private_values;
mod revocation;
mod scoping;
mod self_service;
mod sensitive;
mod staging;
pub(super) mod table;
mod tokens;
mod trusts;

use super::access::{World, world};
use nodectl_base::clock;
use nodectl_model::cluster::members::{Token, TokenKind};
use nodectl_model::command::{Action, ImageRecord};
use nodectl_model::ids::{AppName, TenantName};
use nodectl_model::tenant::change::TenantChange;
use nodectl_model::tenant::rights::{Grant, Role};
use nodectl_proto::DESCRIPTORS;
use nodectl_proto::raw::RawClient;
use prost::Message;
use prost_reflect::{DescriptorPool, DynamicMessage, MethodDescriptor};
use serde_json::{Value, json};
use std::sync::LazyLock;
use tonic::transport::Channel;
use tonic::{Code, Status};

static POOL: LazyLock<DescriptorPool> = LazyLock::new(|| DescriptorPool::decode(DESCRIPTORS).unwrap());

/// The descriptor of a method such as `Apps/List`.
fn descriptor(name: &str) -> MethodDescriptor {
    let (service, method) = name.split_once('/').unwrap();
    let service = POOL.get_service_by_name(&format!("nodectl.v1.{service}")).unwrap();
    let found = service.methods().find(|known| known.name() == method);
    found.unwrap_or_else(|| panic!("there is no method {name}"))
}

fn tenant(name: &str) -> TenantName {
    TenantName::new(name).unwrap()
}

fn grant(name: &str, role: Role, app: Option<&str>) -> Option<Grant> {
    Some(Grant { tenant: tenant(name), role, app: app.map(|app| AppName::new(app).unwrap()) })
}

/// The tenants `billing` and `search`, each with the image `shop`.
async fn two_tenants() -> World {
    let world = world().await;
    for name in ["billing", "search"] {
        world.create_tenant(name);
        let digest = world.host.add_image("linux/amd64", &["80/tcp"], &["/server"]);
        let platform = "linux/amd64".to_owned();
        let image = ImageRecord {
            digest,
            size_bytes: 1,
            platform,
            loaded_at: clock::now(),
            provenance: None,
            variants: Default::default(),
        };
        world.apply(Action::SetImage { tenant: tenant(name), name: "shop:latest".into(), image });
    }

    world
}

/// A login, and the token that it was made with.
#[derive(Clone)]
struct User {
    id: u128,
    token: String,
    token_id: String,
    channel: Channel,
    /// Sent as metadata, unless it is empty.
    tenant: &'static str,
}

impl World {
    fn apply(&self, action: Action) {
        self.store.apply("test", action).unwrap();
    }

    fn create_tenant(&self, name: &str) {
        let change = TenantChange::Create { tenant: tenant(name), quota: Default::default() };
        self.apply(Action::ChangeTenant(change));
    }

    async fn user(&self, grant: Option<Grant>) -> User {
        self.user_with(grant, Vec::new()).await
    }

    /// A viewer of `billing` who is a deployer of `apps`.
    async fn viewer_who_deploys(&self, apps: &[&str]) -> User {
        let more = apps.iter().filter_map(|app| grant("billing", Role::Deployer, Some(app))).collect();
        self.user_with(grant("billing", Role::Viewer, None), more).await
    }

    async fn user_with(&self, grant: Option<Grant>, more_grants: Vec<Grant>) -> User {
        let role = if grant.is_some() { nodectl_pki::Role::User } else { nodectl_pki::Role::Operator };
        let certificate = self.authority.certificate();
        let token =
            nodectl_pki::Token::new(nodectl_pki::Kind::Operator, clock::random_bytes(), certificate).unwrap();

        let (id, secret_hash) = (clock::random_u128(), token.secret_hash());
        self.apply(Action::CreateToken(Token {
            id: token.id.clone(),
            kind: TokenKind::Operator,
            secret_hash,
            created_at: clock::now(),
            created_by: String::new(),
            expires_at: None,
            uses_left: None,
            login_lifetime: None,
            sponsor: None,
            owners: Vec::new(),
            ended_sessions: Vec::new(),
            is_personal: false,
            ends_logins: false,
            trust: None,
            more_grants,
            used: 0,
            grant,
        }));
        self.apply(Action::Login { token: token.id.clone(), secret_hash, operator: id, name: "bob".into() });

        let channel =
            self.channel(Some(&self.credentials(role, id, nodectl_pki::SHORT_LIVED))).await.unwrap();
        User { id, token: token.reveal(), token_id: token.id.clone(), channel, tenant: "" }
    }
}

impl User {
    fn within(&self, tenant: &'static str) -> User {
        User { tenant, ..self.clone() }
    }

    /// Calls `method` over gRPC, and returns its first reply.
    async fn call(&self, method: &str, request: Value) -> Result<Value, Status> {
        let descriptor = descriptor(method);
        let request = DynamicMessage::deserialize(descriptor.input(), request).unwrap();
        let client = RawClient::from_channel(self.channel.clone()).with_tenant(self.tenant);
        let mut replies = client.call(method, vec![request.encode_to_vec().into()], false).await?;
        let reply = super::soon(method, replies.message()).await?.unwrap_or_default();
        Ok(serde_json::to_value(DynamicMessage::decode(descriptor.output(), reply).unwrap()).unwrap())
    }

    /// The first reply, as JSON text.
    async fn ok(&self, method: &str, request: Value) -> String {
        self.call(method, request).await.unwrap_or_else(|status| panic!("{method}: {status}")).to_string()
    }

    async fn is_denied(&self, method: &str, request: Value, reason: &str) {
        let status = self.call(method, request).await.expect_err(method);
        assert!(
            status.code() == Code::PermissionDenied && status.message().contains(reason),
            "{method}: {status}"
        );
    }
}

/// A request that deploys `manifest` from the image `shop`.
fn deploying(manifest: &str) -> Value {
    json!({"manifest": {"text": manifest}, "image_override": "shop", "force": true})
}

/// Calls the JSON API on a connection without a certificate.
async fn post(
    channel: &Channel,
    token: &str,
    tenant: &str,
    method: &str,
    body: Value,
) -> http::Response<tonic::body::Body> {
    let mut request = http::Request::post(format!("/api/v1/{method}")).header("nodectl-tenant", tenant);
    if !token.is_empty() {
        request = request.header("authorization", format!("Bearer {token}"));
    }
    let request = request.body(tonic::body::Body::new(body.to_string())).unwrap();
    tower::ServiceExt::oneshot(channel.clone(), request).await.unwrap()
}

async fn text_of(response: http::Response<tonic::body::Body>) -> String {
    let body = super::soon("the body", http_body_util::BodyExt::collect(response.into_body())).await;
    String::from_utf8_lossy(&body.unwrap().to_bytes()).into_owned()
}
