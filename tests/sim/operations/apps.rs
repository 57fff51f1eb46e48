//! The apps that the operations work on, and the commands that deploy them. An image stands for a version of the code.

use super::{Cluster, Operations, Proposer};
use nodectl_model::ClusterState;
use nodectl_model::app::AppSpec;
use nodectl_model::app::edit::Basis;
use nodectl_model::app::secret::{Ciphertext, DataKey, Sealed, SecretId};
use nodectl_model::backup::{STORE_KEY, Store};
use nodectl_model::cluster::records::BACKUP_STORE;
use nodectl_model::command::{Action, Command};
use nodectl_model::database::{Change, Database, Engine, Origin};
use nodectl_model::ids::{AppKey, Digest};
use nodectl_operations::Error;
use nodectl_scheduler::testing::key;
use std::sync::Arc;

pub const PROJECT: &str = "team";
/// Both have a volume. The second waits for the first, and also has a process without one.
pub const SERVICES: [&str; 2] = ["team-api", "team-web"];
/// The project's next deploy removes it.
pub const ORPHAN: &str = "team-old";
/// It has a volume with a standby.
pub const WIKI: &str = "wiki";
/// It is attached to a database, at first to [`DATABASE`].
pub const SHOP: &str = "shop";
pub const DATABASE: &str = "main";

impl Operations {
    pub fn set_up_cluster(&mut self, cluster: &mut dyn Cluster) {
        let store = Store { url: "/store".into(), is_on: true, ..Store::default() };
        let key = DataKey { id: 1, wrapped: ciphertext(""), made_at: cluster.time() };
        for action in [
            Action::ChangeSettings(vec![BACKUP_STORE.set(STORE_KEY, &store)]),
            Action::AddDataKey { key, replaces: 0 },
        ] {
            self.commit(cluster, &Proposer::User, action).unwrap();
        }
    }

    pub fn install(&mut self, cluster: &mut dyn Cluster, name: &str) {
        if name == SHOP {
            let database =
                Database::new(key(DATABASE), "first".into(), Engine::Postgres, 17, 1, Origin::Empty);
            self.create_database(cluster, &Proposer::User, &database, "first").unwrap();
            let attach = Change::Attach { app: key(SHOP).app, variable: "DATABASE_URL".into(), own: None };
            self.commit(cluster, &Proposer::User, attach.of(&database.key, Vec::new())).unwrap();
        }
        let action = deploy_manifest(cluster.state(), &key(name), image(0));
        self.commit(cluster, &Proposer::User, action).unwrap();
    }

    /// Every running instance writes to its volumes, and the shop to its database.
    pub fn write_data(&mut self, cluster: &dyn Cluster) {
        let state = cluster.state();
        for record in state.volumes.values() {
            let takes_writes =
                state.database(&record.key.app).is_none_or(|it| self.databases.is_in_use(state, it));
            if takes_writes && state.users_of(&record.key).iter().any(|user| cluster.is_running(user)) {
                self.disks.write(record);
            }
        }
    }
}

fn manifest(name: &str) -> AppSpec {
    let mut text = format!(
        "app = '{name}'\ndeploy = {{ deadline = '3m', watch = '0s' }}\n[process.main]\nmemory = '64MB'\n"
    );
    if SERVICES.contains(&name) || name == WIKI {
        text += "volumes = ['data:/data']\n";
    }
    if name == WIKI {
        text += "reschedule = '0s'\nstandby = { every = '10s', max_loss = '2m' }\n";
    }
    if name == SERVICES[1] {
        text += "[process.worker]\nmemory = '64MB'\n";
    }
    if let Some(service) = name.strip_prefix("team-") {
        text += &format!("[project]\nname = '{PROJECT}'\nnames = ['{service}']\n");
    }
    nodectl_model::manifest::parse("nodectl.toml", &text).unwrap().spec
}

pub fn image(version: u64) -> Digest {
    Digest::new(&format!("sha256:{version:064}")).unwrap()
}

pub fn image_of(state: &ClusterState, app: &AppKey) -> Option<Digest> {
    let app = state.app(app).filter(|app| !app.removing)?;
    Some(state.base_release(app)?.image.clone())
}

pub fn deploy_manifest(state: &ClusterState, app: &AppKey, image: Digest) -> Action {
    let spec = state.configure(app, &manifest(app.app.as_str())).unwrap().spec;
    deploy(app, image, spec)
}

/// Deploys the app's present code with its present config, as `config set` does.
pub fn redeploy(state: &ClusterState, app: &AppKey) -> Option<Action> {
    let base = state.base_release(state.app(app)?)?;
    let spec = state.configure(app, &base.spec).unwrap().spec;
    Some(deploy_without_start(state, app, base.image.clone(), spec))
}

pub fn deploy_without_start(state: &ClusterState, app: &AppKey, image: Digest, spec: AppSpec) -> Action {
    let base = state.app(app).and_then(|app| state.base_release(app));
    let basis = base.map(|base| Basis { release: base.number, keeps_stopped: true, ..Basis::default() });
    deploy(app, image, AppSpec { basis, ..spec })
}

pub fn deploy(app: &AppKey, image: Digest, spec: AppSpec) -> Action {
    Action::Deploy {
        app: app.clone(),
        hash: format!("{image} {:?} {:?}", spec.env, spec.secrets),
        image,
        image_name: "image".into(),
        spec: Arc::new(spec),
        force: true,
        reset_scale: false,
        reads: Default::default(),
    }
}

pub fn set_secret(state: &ClusterState, id: SecretId, value: &str) -> Action {
    let sealed = Sealed { data_key: state.data_key, text: ciphertext(value) };
    Action::SetSecret { version: state.next_version(&id), id, sealed }
}

/// Nothing is encrypted here.
pub fn ciphertext(text: &str) -> Ciphertext {
    Ciphertext { nonce: [0; 24], bytes: text.as_bytes().into() }
}

/// The steps of one command, each built from the state after those before it.
pub struct Draft {
    pub state: ClusterState,
    pub steps: Vec<Action>,
}

impl Draft {
    pub fn new(state: &ClusterState) -> Self {
        Self { state: state.clone(), steps: Vec::new() }
    }

    pub fn add(&mut self, action: Action) -> Result<(), Error> {
        let command = Command::new(self.state.now, "draft", action);
        self.state.apply(self.state.index + 1, &command).0.into_result()?;
        self.steps.push(command.action);
        Ok(())
    }

    pub fn into_transaction(self) -> Action {
        Action::Transaction { reads: Default::default(), steps: self.steps }
    }
}
