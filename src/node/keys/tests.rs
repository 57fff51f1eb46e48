//! Tests of key wrapping, with `openssl` as the key service.

use super::command::{self, Error};
use super::manage::{KeysAction, KeysStatus, perform};
use super::*;
use crate::setup::data_dir::DataDir;
use nodectl_pki::{ClusterKey, KeyCommands, KeyringKey};
use std::fs;
use std::path::PathBuf;
use std::time::Duration;

/// A stopped node with plain keys.
struct Machine {
    root: tempfile::TempDir,
    data_dir: PathBuf,
    cluster_key: ClusterKey,
}

impl Machine {
    fn new() -> Self {
        let root = tempfile::tempdir().unwrap();
        let data_dir = DataDir::open(&root.path().join("data")).unwrap().path;
        let cluster_key = create(&data_dir, None).unwrap().own_cluster_key().unwrap();
        Self { root, data_dir, cluster_key }
    }

    /// A service that is up while the file `name` exists.
    fn service(&self, name: &str) -> KeyCommands {
        let file = self.root.path().join(name);
        fs::write(&file, format!("the password of {name}")).unwrap();
        let wrap = format!("openssl enc -aes-256-cbc -pbkdf2 -iter 1 -pass file:{}", file.display());
        KeyCommands { unwrap: format!("{wrap} -d"), wrap }
    }

    async fn perform(&self, action: KeysAction) -> Result<KeysStatus, String> {
        perform(&self.data_dir, &action).await.map_err(|error| format!("{error:#}"))
    }

    fn has_plain_key(&self) -> bool {
        let mut files = fs::read_dir(keyring_dir(&self.data_dir)).unwrap();
        files.any(|file| fs::read(file.unwrap().path()).unwrap() == self.cluster_key.0)
    }

    async fn key_at_start(&self) -> ClusterKey {
        let keyring = wait_and_unlock(&self.data_dir, |reason| panic!("{reason}")).await.unwrap();
        keyring.expect("it is wrapped").own_cluster_key().unwrap()
    }
}

#[tokio::test]
async fn keys_survive_wrapping_rotation_a_new_service_and_unwrapping() {
    let machine = Machine::new();
    let read = || Wrapping::read(&keyring_dir(&machine.data_dir)).unwrap().unwrap();

    machine.perform(KeysAction::Wrap(Some(machine.service("old")))).await.unwrap();
    assert!(!machine.has_plain_key());
    assert_eq!(machine.key_at_start().await, machine.cluster_key);

    let format = || fs::read_to_string(machine.data_dir.join("identity")).unwrap();
    assert!(format().contains("wrapped"));

    let before = read();
    machine.perform(KeysAction::Wrap(None)).await.unwrap();
    assert!(read().commands == before.commands && read().wrapped_key != before.wrapped_key);

    machine.perform(KeysAction::Wrap(Some(machine.service("new")))).await.unwrap();
    fs::remove_file(machine.root.path().join("old")).unwrap();
    assert_eq!(machine.key_at_start().await, machine.cluster_key);

    assert!(machine.perform(KeysAction::Unwrap(None)).await.unwrap().commands.is_none());
    assert!(machine.has_plain_key() && !is_wrapped(&machine.data_dir));
    assert!(format().starts_with("nodectl data folder, format 1\n"));
}

#[tokio::test]
async fn command_in_a_file_that_others_can_write_is_not_run() {
    use std::os::unix::fs::PermissionsExt;

    let machine = Machine::new();
    machine.perform(KeysAction::Wrap(Some(machine.service("one")))).await.unwrap();
    let file = keyring_dir(&machine.data_dir).join("wrapped.json");
    fs::set_permissions(file, fs::Permissions::from_mode(0o666)).unwrap();

    let error = format!("{:#}", check(&machine.data_dir).await.unwrap_err());
    assert!(error.contains("another user"), "{error}");
}

#[tokio::test]
async fn commands_that_fail_their_trial_change_nothing() {
    let machine = Machine::new();
    let good = machine.service("good");
    let slot = machine.root.path().join("slot").display().to_string();
    let (store, load) = (format!("cat > {slot}; echo stored"), format!("cat {slot}"));

    for (wrap, unwrap, expected) in [
        ("echo sealed >&2; exit 2", good.unwrap.as_str(), "wrap command failed (exit status: 2): sealed"),
        ("true", "true", "wrap command printed nothing"),
        ("yes", "cat", "more than 64 KiB"),
        ("cat", "cat", "without encrypting"),
        ("base64", "base64 -d", "without encrypting"),
        (good.wrap.as_str(), "no-such-program", "not found"),
        (good.wrap.as_str(), "echo hello", "6 bytes that are not a key"),
        (store.as_str(), load.as_str(), "returned another key"),
    ] {
        let commands = KeyCommands { wrap: wrap.into(), unwrap: unwrap.into() };
        let error = machine.perform(KeysAction::Wrap(Some(commands))).await.unwrap_err();
        assert!(error.contains(expected), "{wrap}: {error}");
        assert!(machine.has_plain_key() && !is_wrapped(&machine.data_dir));
    }
}

#[tokio::test]
async fn keys_of_a_running_node_are_shown_but_not_changed() {
    let machine = Machine::new();
    let _running = DataDir::open(&machine.data_dir).unwrap();

    assert!(machine.perform(KeysAction::Status).await.unwrap().commands.is_none());
    let error = machine.perform(KeysAction::Wrap(Some(machine.service("one")))).await.unwrap_err();
    assert!(error.starts_with("stop the node"), "{error}");
}

#[tokio::test]
async fn service_that_has_moved_is_reached_with_the_given_command() {
    let machine = Machine::new();
    machine.perform(KeysAction::Wrap(Some(machine.service("here")))).await.unwrap();
    let moved = machine.service("there");
    fs::rename(machine.root.path().join("here"), machine.root.path().join("there")).unwrap();

    assert!(machine.perform(KeysAction::Status).await.unwrap().problem.is_some());
    machine.perform(KeysAction::Unwrap(None)).await.unwrap_err();
    machine.perform(KeysAction::Wrap(Some(moved))).await.unwrap();
    assert_eq!(machine.key_at_start().await, machine.cluster_key);
}

#[tokio::test]
async fn start_waits_for_the_service_and_erases_leftover_plain_keys() {
    let machine = Machine::new();
    machine.perform(KeysAction::Wrap(Some(machine.service("down")))).await.unwrap();
    fs::remove_file(machine.root.path().join("down")).unwrap();
    for leftover in ["cluster-key", "cluster-key.tmp"] {
        fs::write(keyring_dir(&machine.data_dir).join(leftover), machine.cluster_key.0).unwrap();
    }

    let keyring = wait_and_unlock(&machine.data_dir, |_| drop(machine.service("down"))).await.unwrap();
    assert_eq!(keyring.unwrap().cluster_key().unwrap(), machine.cluster_key);
    assert!(!machine.has_plain_key());
}

#[tokio::test]
async fn hanging_command_times_out_but_an_agent_that_it_starts_is_not_awaited() {
    let hung = command::run("unwrap", "sleep 60", b"", Duration::from_millis(100)).await;
    assert!(matches!(hung, Err(Error::Timeout(..))));

    let output = command::run("unwrap", "sleep 8 & cat", b"key", Duration::from_secs(6)).await.unwrap();
    assert_eq!(output.as_slice(), b"key");
}

#[tokio::test]
async fn command_inherits_no_variables() {
    let output = command::run("wrap", "env", b"", Duration::from_secs(30)).await.unwrap();
    let text = String::from_utf8_lossy(&output).into_owned();
    let set_by_shell = ["PWD=", "OLDPWD=", "SHLVL=", "_="];
    let mut variables: Vec<&str> =
        text.lines().filter(|line| !set_by_shell.iter().any(|name| line.starts_with(name))).collect();
    variables.sort_unstable();
    assert!(matches!(variables[..], ["HOME=/root", path] if path.starts_with("PATH=")), "{text}");
}

#[test]
fn error_output_never_shows_a_key() {
    let key = KeyringKey::generate().to_text();
    let stderr = format!("+ key={0}\n\x1b{{\"plaintext\":\"{0}\"}}\r\n", key.as_str());
    assert_eq!(command::message(stderr.as_bytes()), ": + key=[hidden] {\"plaintext\":\"[hidden]\"}");
    assert_eq!(command::message(b"\n"), "");
}
