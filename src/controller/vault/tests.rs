//! Sealed values decrypt only in the context they were sealed for.

use super::*;
use nodectl_model::command::{Action, Command};
use nodectl_model::ids::{NodeId, SecretName, TenantName};
use nodectl_proto::v1;

const CLUSTER: u128 = 7;

fn id(name: &str) -> SecretId {
    SecretId { tenant: TenantName::default_tenant(), name: SecretName::new(name).unwrap() }
}

fn act(state: &mut ClusterState, action: Action) {
    let command = Command::new(Timestamp::default(), "test", action);
    state.apply(state.index + 1, &command).0.into_result().expect("accepted");
}

/// A state with one secret, `db`, in its first version.
fn world(vault: &Vault, value: &[u8]) -> ClusterState {
    let mut state = ClusterState::default();
    act(&mut state, Action::InitCluster { cluster_id: CLUSTER, timing: Default::default() });
    let key = vault.new_data_key(CLUSTER, Timestamp::default());
    act(&mut state, Action::AddDataKey { key: key.clone(), replaces: 0 });
    let value = SecretValue::new(value.to_vec());
    let sealed = vault.seal(CLUSTER, &key, &id("db"), 1, &value).expect("its own key");
    act(&mut state, Action::SetSecret { id: id("db"), version: 1, sealed });
    state
}

fn vault(byte: u8) -> Vault {
    Vault::new(ClusterKey([byte; 32]))
}

#[test]
fn secret_decrypts_only_with_the_cluster_key() {
    let state = world(&vault(1), b"hunter2");
    assert_eq!(vault(1).open(&state, &id("db"), 1).unwrap().expose(), b"hunter2");
    let other = vault(2).open(&state, &id("db"), 1).expect_err("another key");
    assert!(matches!(other, Error::Changed(_)));
    assert_eq!(vault(1).open(&state, &id("db"), 2), Err(Error::Missing("db".into(), 2)));
    let all = format!("{state:?}{:?}", vault(1));
    assert!(!all.contains("hunter2") && !all.contains("[1, 1, 1, 1"), "no keys in what is printed");
}

#[test]
fn many_short_secrets_are_resealed_in_commands_that_fit_the_log() {
    const COUNT: usize = 12_000;
    const LOG_ENTRY_BYTES: usize = 3 << 19;

    let vault = vault(1);
    let mut state = world(&vault, b"1");
    let old_key = state.data_key().unwrap().clone();
    let template = state.secret(&id("db")).unwrap().clone();
    for number in 1..COUNT {
        let mut secret = template.as_ref().clone();
        secret.id =
            SecretId { tenant: TenantName::new(&"t".repeat(40)).unwrap(), ..id(&format!("{number:040}")) };
        let sealed = vault.seal(CLUSTER, &old_key, &secret.id, 1, &SecretValue::new(b"1".to_vec())).unwrap();
        secret.versions.get_mut(&1).unwrap().sealed = sealed;
        state.secrets.insert(secret.id.clone(), secret.into());
    }
    let key = vault.new_data_key(CLUSTER, Timestamp::default());
    act(&mut state, Action::AddDataKey { key, replaces: old_key.id });

    let mut resealed = 0;
    while let Some(action) = vault.plan_reseal(&state).action {
        let command = Command::new(Timestamp::default(), "test", action.clone());
        assert!(prost::Message::encoded_len(&v1::Command::from(&command)) < LOG_ENTRY_BYTES);
        let Action::Reseal { items } = &action else { panic!("there are no settings") };
        resealed += items.len();
        act(&mut state, action);
    }

    assert_eq!((resealed, state.data_keys.len()), (COUNT, 1));
}

#[test]
fn ciphertext_is_bound_to_cluster_name_version_and_key() {
    let vault = vault(1);
    let state = world(&vault, b"hunter2");
    let sealed = state.sealed(&id("db"), 1).unwrap().sealed.clone();
    let opens = |state: &ClusterState, name: &str, version| vault.open(state, &id(name), version).is_ok();
    assert!(opens(&state, "db", 1));

    // Passed off as a later version.
    let mut moved = state.clone();
    act(&mut moved, Action::SetSecret { id: id("db"), version: 2, sealed: sealed.clone() });
    assert!(!opens(&moved, "db", 2));

    // Passed off as another secret.
    let mut moved = state.clone();
    act(&mut moved, Action::SetSecret { id: id("other"), version: 1, sealed: sealed.clone() });
    assert!(!opens(&moved, "other", 1));

    // In another cluster that has the key.
    let mut moved = state.clone();
    moved.cluster_id = 8;
    assert!(!opens(&moved, "db", 1));

    // Attributed to another data key.
    let mut moved = state.clone();
    let key = vault.new_data_key(CLUSTER, Timestamp::default());
    act(&mut moved, Action::AddDataKey { key: key.clone(), replaces: state.data_key });

    let forged = Sealed { data_key: key.id, ..sealed.clone() };
    act(&mut moved, Action::Reseal { items: vec![(id("db"), 1, forged)] });
    assert!(!opens(&moved, "db", 1));

    // A change to any byte is detected.
    for at in 0..sealed.text.bytes.len() {
        let mut bytes = sealed.text.bytes.to_vec();
        bytes[at] ^= 1;
        let text = Ciphertext { bytes: bytes.into(), ..sealed.text.clone() };
        let mut moved = state.clone();
        let forged = Sealed { data_key: state.data_key, text };
        act(&mut moved, Action::Reseal { items: vec![(id("db"), 1, forged)] });
        assert!(!opens(&moved, "db", 1), "byte {at}");
    }
}

#[test]
fn sealed_secrets_decrypt_only_on_the_target_node() {
    let (own, other) = (NodeKey::from_bytes(&[3; 32]), NodeKey::from_bytes(&[4; 32]));
    let to = BoxTo { key: own.public(), cluster: CLUSTER, node: NodeId(1) };
    let values: Opened = [((id("db"), 3), SecretValue::new(b"hunter2".to_vec()))].into();
    let sealed = to.seal(&values).unwrap();
    let text = format!("{:?}", sealed.ciphertext);
    assert!(!text.contains("hunter2"));
    assert_eq!(own.open(CLUSTER, NodeId(1), &sealed).unwrap(), values);
    assert_eq!(own.open(CLUSTER, NodeId(2), &sealed), Err(Error::OtherNode), "for another node");
    assert_eq!(own.open(8, NodeId(1), &sealed), Err(Error::OtherNode), "for another cluster");
    assert_eq!(other.open(CLUSTER, NodeId(1), &sealed), Err(Error::OtherNode), "to another key");

    let mut bytes = sealed.ciphertext.to_vec();
    bytes[0] ^= 1;
    let changed = v1::SealedSecrets { ciphertext: bytes.into(), ..sealed };
    assert_eq!(own.open(CLUSTER, NodeId(1), &changed), Err(Error::OtherNode));
}

proptest::proptest! {
    #[test]
    fn any_value_round_trips(value in proptest::collection::vec(proptest::num::u8::ANY, 0..200)) {
        let vault = vault(1);
        let state = world(&vault, &value);
        assert_eq!(vault.open(&state, &id("db"), 1).unwrap().expose(), &value[..]);
    }
}
