//! Every value of the model survives the way over the wire; wrong messages are refused with
//! the field's name.

mod apps;
mod cluster;

use super::*;
use apps::{app, deployment, release, volume};
use cluster::{action, event, image, instance, node};
use nodectl_model::app::config::{Changed, Config, ConfigChange, ConfigKey, ConfigRecord, Origin, Owner};
use nodectl_model::app::secret::{Ciphertext, DataKey, Sealed, SecretFile, SecretId, SecretRef};
use nodectl_model::app::{DeployPolicy, Deployment, Health, StopPolicy};
use nodectl_model::command::{Command, Outcome, Rejection, Reply};
use nodectl_model::idempotency::Call;
use nodectl_model::ids::{
    AppName, ConfigSetName, DeploymentId, NodeId, RaftId, ReleaseNumber, SecretName, TenantName,
};
use nodectl_model::instance::Instance;
use nodectl_model::reason::{self as model_reason, Reasons};
use proptest::collection::{btree_map, vec};
use proptest::option::of;
use proptest::prelude::*;
use prost::Message;

const LABEL: &str = "[a-z]([a-z0-9-]{0,8}[a-z0-9])?";

fn label<T: std::fmt::Debug>(make: fn(&str) -> Result<T, NameError>) -> impl Strategy<Value = T> {
    LABEL.prop_map(move |text| make(&text).expect("the pattern of a label"))
}

fn text() -> impl Strategy<Value = String> {
    prop_oneof!["[ -~]{0,12}", "\\PC{0,6}"]
}

fn worded() -> impl Strategy<Value = model_reason::Message> {
    let reasons = prop_oneof![Just((0, None)), any::<(u64, Option<u16>)>()];
    (text(), reasons)
        .prop_map(|(text, (bits, only_port))| model_reason::Message {
            text,
            reasons: Reasons { bits, only_port },
        })
        .boxed()
}

fn texts() -> impl Strategy<Value = BTreeMap<String, String>> {
    btree_map(text(), text(), 0..3)
}

fn app_key() -> impl Strategy<Value = AppKey> {
    (label(TenantName::new), label(AppName::new)).prop_map(|(tenant, app)| AppKey { tenant, app })
}

fn config_key() -> impl Strategy<Value = ConfigKey> {
    let owner =
        prop_oneof![label(AppName::new).prop_map(Owner::App), label(ConfigSetName::new).prop_map(Owner::Set)];
    (label(TenantName::new), owner).prop_map(|(tenant, owner)| ConfigKey { tenant, owner })
}

fn secret_ref() -> impl Strategy<Value = SecretRef> {
    (label(SecretName::new), any::<u64>()).prop_map(|(name, version)| SecretRef { name, version })
}

fn secret_file() -> impl Strategy<Value = SecretFile> {
    (text(), secret_ref(), of(any::<u32>()), of(text())).prop_map(|(file, secret, mode, user)| SecretFile {
        file,
        secret,
        mode,
        user,
    })
}

fn secret_refs() -> impl Strategy<Value = BTreeMap<String, SecretRef>> {
    btree_map(text(), secret_ref(), 0..3)
}

fn secret_id() -> impl Strategy<Value = SecretId> {
    (label(TenantName::new), label(SecretName::new)).prop_map(|(tenant, name)| SecretId { tenant, name })
}

fn ciphertext() -> impl Strategy<Value = Ciphertext> {
    (any::<[u8; 24]>(), vec(any::<u8>(), 0..20))
        .prop_map(|(nonce, bytes)| Ciphertext { nonce, bytes: bytes.into() })
}

fn sealed() -> impl Strategy<Value = Sealed> {
    (any::<u64>(), ciphertext()).prop_map(|(data_key, text)| Sealed { data_key, text })
}

fn data_key() -> impl Strategy<Value = DataKey> {
    (any::<u64>(), ciphertext(), at()).prop_map(|(id, wrapped, made_at)| DataKey { id, wrapped, made_at })
}

fn config() -> impl Strategy<Value = Option<Config>> {
    let origin = prop_oneof![
        label(ConfigSetName::new).prop_map(Origin::Set),
        Just(Origin::Manifest),
        Just(Origin::App)
    ];

    let secrets = btree_map(text(), label(SecretName::new), 0..3);
    let config = (vec(label(ConfigSetName::new), 0..3), texts(), secrets, btree_map(text(), origin, 0..3));
    of(config.prop_map(|(sets, manifest, manifest_secrets, origins)| Config {
        sets,
        manifest,
        manifest_secrets,
        origins,
    }))
}

fn config_record() -> impl Strategy<Value = ConfigRecord> {
    let changed = (of(text()), of(text())).prop_map(|(before, after)| Changed { before, after });
    let change = (any::<u64>(), at(), text(), btree_map(text(), changed, 0..3))
        .prop_map(|(number, at, by, changes)| ConfigChange { number, at, by, changes });
    (config_key(), texts(), vec(change, 0..3), any::<u64>(), any::<u64>()).prop_map(
        |(key, values, history, number, modified)| ConfigRecord {
            key,
            values,
            secrets: Default::default(),
            history: history.into(),
            number,
            modified,
        },
    )
}

fn digests() -> impl Strategy<Value = Digest> {
    any::<[u64; 4]>().prop_map(|[a, b, c, d]| {
        Digest::new(&format!("sha256:{a:016x}{b:016x}{c:016x}{d:016x}")).expect("64 digits")
    })
}

fn call() -> impl Strategy<Value = Option<Call>> {
    let call = any::<[u64; 3]>().prop_map(|[caller, number, settled]| Call { caller, number, settled });
    of(call)
}

fn outcome() -> impl Strategy<Value = Outcome> {
    let reply = prop_oneof![
        Just(Reply::Done),
        Just(Reply::Unchanged),
        Just(Reply::Forgotten),
        any::<(u64, u64, bool)>().prop_map(|(release, deployment, reused)| Reply::Deployed {
            release: ReleaseNumber(release),
            deployment: DeploymentId(deployment),
            reused,
        }),
        (any::<u128>(), of(any::<u64>()))
            .prop_map(|(node, raft_id)| Reply::Joined { node: NodeId(node), raft_id: raft_id.map(RaftId) }),
    ];

    let rejection = prop_oneof![
        text().prop_map(Rejection::Invalid),
        text().prop_map(Rejection::NotFound),
        text().prop_map(Rejection::Conflict),
    ];
    let refused = (any::<u32>(), rejection).prop_map(|(refused, rejection)| Outcome {
        result: Some(rejection),
        refused,
        ..Outcome::default()
    });

    let done =
        (any::<u32>(), reply).prop_map(|(refused, reply)| Outcome { reply, refused, ..Outcome::default() });
    prop_oneof![refused, done]
}

fn at() -> impl Strategy<Value = Timestamp> {
    any::<u64>().prop_map(Timestamp::from_unix_ms)
}

fn duration() -> impl Strategy<Value = Duration> {
    any::<u64>().prop_map(Duration::from_millis)
}

fn resources() -> impl Strategy<Value = Resources> {
    any::<(u64, u64, u64)>().prop_map(|(cpu_milli, memory_bytes, disk_bytes)| Resources {
        cpu_milli,
        memory_bytes,
        disk_bytes,
    })
}

fn node_ids() -> impl Strategy<Value = NodeId> {
    any::<u128>().prop_map(NodeId)
}

fn counts() -> impl Strategy<Value = BTreeMap<ProcessName, u32>> {
    btree_map(label(ProcessName::new), any::<u32>(), 0..3)
}

/// Over the wire as bytes, and back.
fn there_and_back<M, W>(value: &M) -> Result<M, Error>
where
    W: Message + Default + for<'a> From<&'a M>,
    M: TryFrom<W, Error = Error>,
{
    let bytes = W::from(value).encode_to_vec();
    M::try_from(W::decode(&bytes[..]).expect("what was encoded decodes"))
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn commands_round_trip(at in at(), by in text(), action in action(), call in call()) {
        let command = Command { call, ..Command::new(at, by, action) };
        prop_assert_eq!(there_and_back::<_, v1::Command>(&command), Ok(command));
    }

    #[test]
    fn outcomes_round_trip(outcome in outcome()) {
        prop_assert_eq!(there_and_back::<_, v1::Outcome>(&outcome), Ok(outcome));
    }

    #[test]
    fn records_round_trip(
        app in app(), release in release(), deployment in deployment(), instance in instance(),
        node in node(), image in image(), event in event(), volume in volume(),
        config in config_record(), key in data_key(),
    ) {
        prop_assert_eq!(there_and_back::<_, v1::DataKey>(&key), Ok(key));
        prop_assert_eq!(there_and_back::<_, v1::ConfigRecord>(&config), Ok(config));
        prop_assert_eq!(there_and_back::<_, v1::VolumeRecord>(&volume), Ok(volume));
        prop_assert_eq!(there_and_back::<_, v1::App>(&app), Ok(app));
        prop_assert_eq!(there_and_back::<_, v1::Release>(&release), Ok(release));
        prop_assert_eq!(there_and_back::<_, v1::Deployment>(&deployment), Ok(deployment));
        prop_assert_eq!(there_and_back::<_, v1::Instance>(&instance), Ok(instance));
        prop_assert_eq!(there_and_back::<_, v1::Node>(&node), Ok(node));
        prop_assert_eq!(there_and_back::<_, v1::ImageRecord>(&image), Ok(image));
        prop_assert_eq!(there_and_back::<_, v1::Event>(&event), Ok(event));
    }

    #[test]
    fn arbitrary_bytes_do_not_panic_the_conversion(bytes in vec(any::<u8>(), 0..200)) {
        if let Ok(wire) = v1::Command::decode(&bytes[..]) {
            let _ = Command::try_from(wire);
        }
        if let Ok(wire) = v1::Instance::decode(&bytes[..]) {
            let _ = Instance::try_from(wire);
        }
    }
}

#[test]
fn errors_include_the_full_field_path() {
    let process = v1::ProcessSpec {
        port: Some(70_000),
        health: Some((&Health::default()).into()),
        stop: Some((&StopPolicy::default()).into()),
        ..v1::ProcessSpec::default()
    };
    let spec = v1::AppSpec {
        processes: [("web".to_owned(), process)].into(),
        deploy: Some((&DeployPolicy::default()).into()),
        ..v1::AppSpec::default()
    };
    let deploy = v1::Deploy {
        app: Some(v1::AppKey { tenant: "default".into(), app: "shop".into() }),
        image_digest: format!("sha256:{:064x}", 1),
        spec: Some(spec),
        ..v1::Deploy::default()
    };

    let command = v1::Command { action: Some(v1::command::Action::Deploy(deploy)), ..v1::Command::default() };
    let error = Command::try_from(command).expect_err("no such port");
    assert_eq!(error.to_string(), "deploy.spec.processes[web].port: 70000 is out of range");
    assert!(!error.newer);
}

#[test]
fn data_from_a_newer_version_is_distinguished_from_invalid_data() {
    let nothing = Command::try_from(v1::Command::default()).expect_err("no action");
    assert!(nothing.newer, "{nothing}");

    let status = Deployment::try_from(v1::Deployment {
        app: Some(v1::AppKey { tenant: "default".into(), app: "shop".into() }),
        status: 99,
        ..v1::Deployment::default()
    });
    let error = status.expect_err("no such status");
    assert_eq!((error.to_string().as_str(), error.newer), ("status: has the unknown value 99", true));

    let name = AppKey::try_from(v1::AppKey { tenant: "default".into(), app: "Shop".into() });
    assert!(!name.expect_err("upper case").newer);
}

#[test]
fn job_overrides_survive_encoding() {
    let text = "app = 'shop'\n[process.web]\nmemory = '1GB'\nuser = 'app'\nvolumes = ['data:/data']\n\
                env = { A = '1', B = '2' }\n[[job]]\nname = 'j'\ncommand = 'x'\nmemory = '2GB'\n\
                env = { B = { secret = 'key' } }";
    let spec = nodectl_model::manifest::parse("f", text).unwrap().spec;
    let decoded = v1::AppSpec::from(&spec).try_into();
    assert_eq!(decoded, Ok(spec));
}
