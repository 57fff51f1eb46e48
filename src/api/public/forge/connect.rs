//! Connects an app to a repository: checks the request, tries it against the forge, and registers the webhook.

use super::{authorized_app, ci, options, previews, view};
use crate::auth::{self, Credential};
use crate::git::{self, Remote};
use crate::public::forge::webhook;
use crate::{Api, Fault};
use nodectl_base::clock;
use nodectl_base::outbound::tls;
use nodectl_forge::access::{Access, Credentials};
use nodectl_forge::client::{self, Client, Endpoint, Kind};
use nodectl_forge::paths::WatchedPaths;
use nodectl_forge::records::{
    self, CONNECTION, Connection, DELIVERY, Preview, PreviewOptions, Sponsor, progress_key,
};
use nodectl_model::ClusterState;
use nodectl_model::cluster::settings::SettingWrite;
use nodectl_model::forge::{CONNECTIONS, setting_key};
use nodectl_model::ids::{AppKey, AppName};
use nodectl_model::ingress::options::IngressOption;
use nodectl_model::syntax::text::without_mark;
use nodectl_model::tenant::rights::Role;
use nodectl_proto::v1;
use russh::keys::ssh_key::LineEnding;
use russh::keys::ssh_key::private::Ed25519Keypair;
use russh::keys::{PrivateKey, PublicKey};

/// The leader polls each one, and keeps a record for each of its pull requests.
const CONNECTIONS_PER_TENANT_MAX: usize = 100;
const POLL_INTERVAL_MS: std::ops::RangeInclusive<u64> = 1000..=86_400_000;

/// The connection that a request asks for, once the repository has accepted it.
pub(crate) struct Planned {
    pub access: Access,
    /// The connection that it replaces.
    pub previous: Option<Access>,
    /// The request only has the branch deployed again.
    pub is_redeploy: bool,
    pub reply: v1::ConnectRepositoryReply,
}

impl Api {
    pub(super) async fn connect_repository(
        &self,
        request: v1::ConnectRepositoryRequest,
    ) -> Result<v1::ConnectRepositoryReply, Fault> {
        let state = self.view(false).await?.state;
        let Planned { access, previous, is_redeploy, mut reply } =
            Box::pin(self.plan_connection(&state, request)).await?;
        self.store_connection(&state, &access).await?;

        let webhook_of = |it: &Access| (it.connection.url.clone(), it.connection.webhook_url.clone());
        if let Some(previous) =
            previous.as_ref().filter(|previous| webhook_of(previous) != webhook_of(&access))
        {
            reply.notes.extend(unregister_webhook(&state, previous).await);
        }
        if !is_redeploy {
            register_webhook(&state, &access, &mut reply).await;
            reply
                .notes
                .extend(nodectl_forge::grants::manual_preview_notes(&self.store.view().state, &access.app));
        }

        reply.repository = Some(view(&self.store.view().state, &access.app, &access.connection));
        Ok(reply)
    }

    /// Only reads, from the cluster and from the forge.
    pub(crate) async fn plan_connection(
        &self,
        state: &ClusterState,
        request: v1::ConnectRepositoryRequest,
    ) -> Result<Planned, Fault> {
        let app = authorized_app(&request.tenant, &request.app)?;
        state.check_outside_effect("use forges")?;
        check_connectable(state, &app)?;
        let consent = options::consent(state, &request)?;

        // Credentials that cannot be read must not take the options with them.
        let mut previous = self.forge().access(state, &app).ok().or_else(|| {
            let credentials = Credentials {
                token: String::new(),
                deploy_key: String::new(),
                webhook_secret: String::new(),
            };
            Some(Access { app: app.clone(), connection: Connection::of(state, &app)?, credentials })
        });
        if options::changes_nothing(&request)
            && let Some(mut access) =
                previous.take_if(|it| it.connection.is_active(state, &app, self.store.now()))
        {
            access.connection.consent = consent;
            // A repeated deploy keeps the connection with the member who made it.
            let reply = v1::ConnectRepositoryReply::default();
            return Ok(Planned { access, previous: None, is_redeploy: true, reply });
        }

        // A script that still has the URL from before a rename keeps its credentials.
        let stored = state.read(&CONNECTION, &setting_key(CONNECTIONS, &app))?;
        if let Some((previous, stored)) =
            previous.as_mut().zip(stored.filter(|it| it.url == request.url.trim()))
        {
            previous.connection = stored;
        }

        let (request, notes) = options::with_kept_options(request, previous.as_ref())?;
        let (mut access, remote) = read_request(&app, &request, previous.as_ref())?;
        access.connection.consent = consent;
        let mut reply = v1::ConnectRepositoryReply { notes, ..Default::default() };
        try_repository(state, &mut access, &request, &mut reply).await?;
        find_api(state, &mut access, &remote, &request, &mut reply.notes).await?;
        Box::pin(ci::check_support(state, &access, &mut reply.notes)).await?;
        access.connection.previews = preview_options(state, &access, &request, &mut reply.notes)?;
        access.connection.webhook_url = webhook_url(state, &app, &request, &mut reply.notes)?;

        Ok(Planned { access, previous, is_redeploy: false, reply })
    }

    /// The new version makes the leader deploy the branch. It must follow the one whose options it has kept.
    async fn store_connection(&self, state: &ClusterState, access: &Access) -> Result<(), Fault> {
        let key = setting_key(CONNECTIONS, &access.app);
        let record = CONNECTION.set(&key, &access.connection).if_version(state.setting_version(&key));
        let mut writes = vec![record.with_secret(access.credentials.to_secret())];
        writes.push(SettingWrite::remove(progress_key(&access.app, DELIVERY)));
        self.write_settings(writes).await
    }
}

fn check_connectable(state: &ClusterState, app: &AppKey) -> Result<(), Fault> {
    crate::public::forge::check_controls_previews(state, app)?;
    if Preview::exists(state, app) || state.database(app).is_some() {
        return Err(Fault::Conflict(format!("{app} is a preview or a database: connect another app")));
    }

    let others = records::connected_apps(state).into_keys().filter(|it| it.tenant == app.tenant && it != app);
    if others.count() >= CONNECTIONS_PER_TENANT_MAX {
        return Err(Fault::TooLarge(format!(
            "a tenant can connect at most {CONNECTIONS_PER_TENANT_MAX} apps"
        )));
    }
    Ok(())
}

/// The parts of the connection that need no request to the forge.
fn read_request(
    app: &AppKey,
    request: &v1::ConnectRepositoryRequest,
    previous: Option<&Access>,
) -> Result<(Access, Remote), Fault> {
    let invalid = |message: &str| Fault::Invalid(message.to_owned());
    let (remote, is_ssh) = match Remote::parse_ssh(&request.url, &request.branch)? {
        Some(remote) => (remote, true),
        None => (Remote::parse(&request.url, &request.branch, &request.token)?, false),
    };
    if !is_ssh && (!request.deploy_key.is_empty() || !request.host_key.is_empty()) {
        return Err(invalid(
            "a deploy key needs the repository's SSH URL, such as git@example.com:team/shop.git",
        ));
    }
    if !request.ca_pem.is_empty() && tls::parse_certificates(&request.ca_pem).is_empty() {
        return Err(invalid("--ca-file has no certificate in PEM form"));
    }
    if !request.environment.is_empty() && AppName::new(&request.environment).is_err() {
        return Err(invalid("invalid environment name: use a-z, 0-9 and hyphens"));
    }
    if request.poll_interval_ms != 0 && !POLL_INTERVAL_MS.contains(&request.poll_interval_ms) {
        return Err(invalid("--poll must be from 1s to 24h"));
    }

    let branch = request.branch.trim();
    let mut connection = Connection {
        url: remote.url.clone(),
        branch: branch.strip_prefix("refs/heads/").unwrap_or(branch).to_owned(),
        directory: git::subdirectory_of(&request.directory)?,
        watch: request.watch.clone(),
        environment: request.environment.clone(),
        ca_pem: request.ca_pem.clone(),
        allows_http: request.allow_http,
        exempt: Vec::from_iter(auth::is_administrator().then(|| (remote.host.clone(), remote.port))),
        poll_interval_ms: Some(request.poll_interval_ms).filter(|interval| *interval != 0),
        waits_for_ci: request.wait_for_ci || !request.required_checks.is_empty(),
        required_checks: ci::required_checks(&request.required_checks)?,
        is_limited_to_app: !auth::has_role(&app.tenant, None, Role::Deployer),
        sponsor: sponsor(app),
        refuses_previews: request.previews == Some(false),
        refuses_webhook: request.no_webhook,
        follows_dashboard: request.webhook_origin.is_empty(),
        ..Connection::default()
    };
    WatchedPaths::new(&connection.directory, &connection.watch)?;

    let mut credentials = Credentials {
        token: remote.token().map_or_else(|| request.token.trim().to_owned(), |token| token.to_string()),
        deploy_key: request.deploy_key.clone(),
        webhook_secret: hex::encode(clock::random_bytes::<32>()),
    };
    if let Some(previous) = previous.filter(|previous| previous.connection.url == connection.url) {
        keep_credentials(previous, request, &mut connection, &mut credentials);
    }
    if remote.origin.starts_with("http://") {
        check_plain_http(&connection, &credentials)?;
    }
    if is_ssh {
        (credentials.deploy_key, connection.deploy_key) = deploy_key(&credentials.deploy_key, app)?;
    }

    Ok((Access { app: app.clone(), connection, credentials }, remote))
}

/// A stored token must not follow another member to a server of their choice.
fn keep_credentials(
    previous: &Access,
    request: &v1::ConnectRepositoryRequest,
    connection: &mut Connection,
    credentials: &mut Credentials,
) {
    let (old, secrets) = (&previous.connection, &previous.credentials);
    if !secrets.webhook_secret.is_empty() {
        credentials.webhook_secret.clone_from(&secrets.webhook_secret);
    }
    if credentials.deploy_key.is_empty() {
        credentials.deploy_key.clone_from(&secrets.deploy_key);
    }
    if request.host_key.is_empty() {
        connection.host_key.clone_from(&old.host_key);
    }
    if request.ca_pem.is_empty() {
        connection.ca_pem.clone_from(&old.ca_pem);
    }

    let base = request.api_url.trim_end_matches('/');
    let has_same_api = match &old.api {
        Some(api) => api.url.starts_with(base) && ["", api.kind.name()].contains(&request.forge.as_str()),
        None => base.is_empty(),
    };
    if has_same_api {
        connection.api.clone_from(&old.api);
    }
    if credentials.token.is_empty() && has_same_api && connection.ca_pem == old.ca_pem {
        credentials.token.clone_from(&secrets.token);
        connection.allows_http |= old.allows_http;
    }
}

fn check_plain_http(connection: &Connection, credentials: &Credentials) -> Result<(), Fault> {
    if credentials.token.is_empty() || connection.allows_http {
        return Ok(());
    }
    Err(Fault::Invalid("the token would travel unencrypted: use an https URL, or add --allow-http".into()))
}

/// An owner's connection outlives the owner's login, as the owner's tokens do.
fn sponsor(app: &AppKey) -> Option<Sponsor> {
    if auth::has_role(&app.tenant, None, Role::Owner) {
        return None;
    }
    match &auth::current()?.credential {
        Credential::Login(id) => Some(Sponsor::Login(format!("{id:032x}"))),
        Credential::Token(id) => Some(Sponsor::Token(id.clone())),
        _ => None,
    }
}

/// The private and the public key in OpenSSH's formats. An empty `given` makes a new one.
fn deploy_key(given: &str, app: &AppKey) -> Result<(String, String), Fault> {
    let unusable = || Fault::Invalid("the deploy key must be an SSH private key without a passphrase".into());
    let mut key: PrivateKey = match without_mark(given).trim() {
        "" => Ed25519Keypair::from_seed(&clock::random_bytes::<32>()).into(),
        text => russh::keys::decode_secret_key(text, None).map_err(|_| unusable())?,
    };
    key.set_comment(format!("nodectl {}", app.qualified()));

    let private = key.to_openssh(LineEnding::LF).map_err(|_| unusable())?;
    Ok((private.to_string(), key.public_key().to_openssh().map_err(|_| unusable())?))
}

/// Reads the repository with git, which settles the branch and the SSH host key.
async fn try_repository(
    state: &ClusterState,
    access: &mut Access,
    request: &v1::ConnectRepositoryRequest,
    reply: &mut v1::ConnectRepositoryReply,
) -> Result<(), Fault> {
    let source = access.source(state, "")?;
    let default_branch = match source.default_branch().await {
        // The user can add a generated key only after this call.
        Err(git::Error::Denied(_)) if request.deploy_key.is_empty() => {
            reply.needs_deploy_key = true;
            None
        }
        result => result?,
    };

    let connection = &mut access.connection;
    if let Some(host_key) = source.host_key() {
        let key = PublicKey::from_openssh(&host_key).map_err(|error| Fault::Internal(error.to_string()))?;
        (connection.host_key, reply.host_key) = (host_key, git::keys::fingerprint(&key));
        let expected = request.host_key.trim().trim_start_matches("SHA256:").trim_end_matches('=');
        if !expected.is_empty() && Some(expected) != reply.host_key.strip_prefix("SHA256:") {
            return Err(Fault::Invalid(format!(
                "the server's host key is {}, not the one in --host-key",
                reply.host_key
            )));
        }
    }

    let Some(default_branch) = default_branch else {
        if connection.branch.is_empty() {
            "main".clone_into(&mut connection.branch);
        }
        return Ok(());
    };
    if connection.branch.is_empty() {
        connection.branch = default_branch;
    } else if connection.branch != default_branch && source.head_of(&connection.branch).await?.is_none() {
        return Err(Fault::NotFound(format!(
            "the repository has no branch {}; its default branch is {default_branch}",
            connection.branch
        )));
    }
    Ok(())
}

/// Finds the kind of forge by asking each one's API for the repository.
async fn find_api(
    state: &ClusterState,
    access: &mut Access,
    remote: &Remote,
    request: &v1::ConnectRepositoryRequest,
    notes: &mut Vec<String>,
) -> Result<(), Fault> {
    let known = access.connection.api.take();
    let is_required = !request.forge.is_empty()
        || !request.api_url.is_empty()
        || request.previews == Some(true)
        || access.connection.waits_for_ci;
    if access.credentials.token.is_empty() && !is_required && known.is_none() {
        notes.push("commit statuses and previews need a token: add --token-stdin".to_owned());
        return Ok(());
    }

    let mut failure: Option<client::Error> = None;
    for endpoint in known.map_or_else(|| candidates(remote, request), |known| Ok(vec![known]))? {
        let address = endpoint.host_and_port();
        let address =
            address.ok_or_else(|| Fault::Invalid("--api-url must be an https or http URL".into()))?;
        if endpoint.url.to_ascii_lowercase().starts_with("http:") {
            check_plain_http(&access.connection, &access.credentials)?;
        }
        if auth::is_administrator() && !access.connection.exempt.contains(&address) {
            access.connection.exempt.push(address);
        }

        let (token, ca_pem) = (&access.credentials.token, &access.connection.ca_pem);
        let destinations = access.destinations(state);
        let checked = match Client::new(&endpoint, token, ca_pem, &destinations).await {
            Ok(client) => client.check().await,
            Err(error) => Err(error),
        };
        match checked {
            Ok(()) => {
                access.connection.api = Some(endpoint);
                return Ok(());
            }
            // Going on would turn the statuses and previews off.
            Err(client::Error::Paused(reason)) => return Err(Fault::Conflict(reason)),
            // The APIs of the other kinds answer 404.
            Err(error) if failure.as_ref().is_none_or(client::Error::is_not_found) => failure = Some(error),
            Err(_) => {}
        }
    }

    let problem = failure.map(|error| error.to_string()).unwrap_or_default();
    let problem = format!("found no API of GitHub, GitLab or Gitea for the repository ({problem})");
    if is_required {
        return Err(Fault::Invalid(format!("{problem}: check the token, --forge and --api-url")));
    }
    notes.push(format!(
        "warning: {problem}, so there are no commit statuses or previews: check the token, or add --api-url"
    ));
    Ok(())
}

fn candidates(remote: &Remote, request: &v1::ConnectRepositoryRequest) -> Result<Vec<Endpoint>, Fault> {
    let name = match (request.forge.to_ascii_lowercase().as_str(), remote.host.as_str()) {
        ("", "github.com") => "github".to_owned(),
        ("", "gitlab.com") => "gitlab".to_owned(),
        ("forgejo", _) => "gitea".to_owned(),
        (name, _) => name.to_owned(),
    };
    let is_web = remote.origin.starts_with("http://") || remote.origin.starts_with("https://");
    let origin = if is_web { remote.origin.clone() } else { format!("https://{}", remote.host) };

    let kinds = Kind::ALL.into_iter().filter(|kind| name.is_empty() || name == kind.name());
    let endpoints: Vec<_> =
        kinds.map(|kind| Endpoint::new(kind, &origin, remote.path(), &request.api_url)).collect();
    if endpoints.is_empty() {
        return Err(Fault::Invalid(format!("unknown forge {name:?}: use github, gitlab or gitea")));
    }
    Ok(endpoints)
}

fn preview_options(
    state: &ClusterState,
    access: &Access,
    request: &v1::ConnectRepositoryRequest,
    notes: &mut Vec<String>,
) -> Result<Option<PreviewOptions>, Fault> {
    let connection = &access.connection;
    let is_possible = connection.api.is_some() && !access.credentials.token.is_empty();
    if !request.previews.unwrap_or(is_possible) {
        return Ok(None);
    }
    if connection.is_limited_to_app {
        let reason = "previews are apps of their own, so they need a deployer of the whole tenant";
        if request.previews.is_some() {
            return Err(Fault::Denied(reason.into()));
        }
        notes.push(reason.to_owned());
        return Ok(None);
    }

    if IngressOption::Domain.get(state).is_none() {
        notes.push("previews get public HTTPS names once there is a cluster domain: see `nodectl ingress set --domain`".to_owned());
    }
    let given = request.preview_options.clone().unwrap_or_default();
    previews::read_options(state, &access.app.tenant, PreviewOptions::default(), given).map(Some)
}

fn webhook_url(
    state: &ClusterState,
    app: &AppKey,
    request: &v1::ConnectRepositoryRequest,
    notes: &mut Vec<String>,
) -> Result<String, Fault> {
    let (origin, path) = (request.webhook_origin.trim().trim_end_matches('/'), webhook::path(app));
    if request.no_webhook {
        return Ok(String::new());
    }
    if !origin.is_empty() {
        let is_valid = reqwest::Url::parse(origin).is_ok_and(|url| matches!(url.scheme(), "https" | "http"));
        let invalid =
            || Fault::Invalid("--webhook-origin must be a URL such as https://nodectl.example.com".into());
        return is_valid.then(|| format!("{origin}{path}")).ok_or_else(invalid);
    }

    let Some(dashboard) = state.dashboard_address() else {
        notes.push(
            "a webhook needs a public name for the cluster: see `nodectl ingress set --dashboard-host`"
                .to_owned(),
        );
        return Ok(String::new());
    };
    Ok(dashboard.url(&path))
}

/// If the forge does not take the webhook, the reply has its secret, for the user to add it.
async fn register_webhook(state: &ClusterState, access: &Access, reply: &mut v1::ConnectRepositoryReply) {
    let (url, secret) = (&access.connection.webhook_url, &access.credentials.webhook_secret);
    if url.is_empty() {
        return;
    }
    reply.webhook_url.clone_from(url);

    if let Ok(Some(client)) = access.client(state).await {
        match client.add_webhook(url, secret).await {
            Ok(()) => return,
            Err(error) => reply.notes.push(format!("could not add the webhook: {error}")),
        }
    }
    reply.webhook_secret.clone_from(secret);
}

/// Returns a note if the user has to do it.
pub(super) async fn unregister_webhook(state: &ClusterState, access: &Access) -> Option<String> {
    let url = Some(&access.connection.webhook_url).filter(|url| !url.is_empty())?;
    let is_removed = match access.client(state).await {
        Ok(Some(client)) => client.remove_webhook(url).await.is_ok(),
        _ => false,
    };
    (!is_removed).then(|| format!("delete the webhook {url} from {}", access.connection.url))
}
