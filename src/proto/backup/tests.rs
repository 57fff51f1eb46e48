//! A backup is either restored intact or rejected, however it was modified.

use super::*;
use crate::v1;
use std::io::Read;

fn header() -> v1::BackupHeader {
    v1::BackupHeader { cluster_id: "c".into(), index: 7, ..Default::default() }
}

fn keys() -> v1::BackupKeys {
    v1::BackupKeys { cluster_key: vec![7; 32].into(), ..Default::default() }
}

fn backup(key: &RecoveryKey, body: &[u8]) -> Vec<u8> {
    write(Vec::new(), key.recipient(), header(), &keys(), |out| out.write_all(body)).expect("a Vec takes it")
}

/// The decrypted body, or `None` if the backup is rejected.
fn restored(bytes: &[u8], key: &RecoveryKey) -> Option<Vec<u8>> {
    let mut opened = Sealed::read(bytes).ok()?.open(key).ok()?;
    assert_eq!((opened.header.index, &opened.keys), (7, &keys()));
    let mut body = Vec::new();
    opened.body.read_to_end(&mut body).ok()?;
    Some(body)
}

#[test]
fn backup_encryption_round_trips_at_any_length() {
    let key = RecoveryKey::generate();
    let overhead = backup(&key, b"").len();
    for length in [0, 1, 65_000, (64 << 10) - 40, 64 << 10, (64 << 10) + 1, 3 * (64 << 10), 1_000_000] {
        let body: Vec<u8> = (0..length).map(|at| (at % 251) as u8).collect();
        let bytes = backup(&key, &body);
        assert_eq!(restored(&bytes, &key).as_deref(), Some(&body[..]), "{length} bytes");
        assert!(bytes.len() < overhead + length + 40 * (1 + length / (64 << 10)));
    }

    // A backup whose last chunk is exactly full.
    let remaining = (64 << 10) - prost::Message::encode_length_delimited_to_vec(&keys()).len();
    let bytes = backup(&key, &vec![1; remaining]);
    assert_eq!(restored(&bytes, &key).map(|body| body.len()), Some(remaining));
}

#[test]
fn modified_or_truncated_backup_is_rejected() {
    let key = RecoveryKey::generate();
    let body = vec![3; 150_000];
    let bytes = backup(&key, &body);
    let step = (bytes.len() / 60).max(1);
    // Cover the header densely and sample the encrypted part.
    for at in (0..200).step_by(2).chain((200..bytes.len()).step_by(step)) {
        let mut changed = bytes.clone();
        changed[at] ^= 0x10;
        assert_eq!(restored(&changed, &key), None, "byte {at} of {}", bytes.len());
        assert_eq!(restored(&bytes[..at], &key), None, "cut at {at}");
    }

    let mut longer = bytes.clone();
    longer.push(0);
    assert_eq!(restored(&longer, &key), None, "something after its end");

    // Omit the second chunk, and duplicate it.
    let header_length = u32::from_be_bytes(bytes[17..21].try_into().expect("four")) as usize;
    let second = 21 + header_length + 4 + (64 << 10) + 16;
    let third = second + 4 + (64 << 10) + 16;
    let without = [&bytes[..second], &bytes[third..]].concat();
    let twice = [&bytes[..third], &bytes[second..]].concat();
    assert_eq!((restored(&without, &key), restored(&twice, &key)), (None, None));
}

#[test]
fn backup_header_is_readable_without_the_key() {
    let (key, other) = (RecoveryKey::generate(), RecoveryKey::generate());
    let bytes = backup(&key, b"state");
    let sealed = Sealed::read(&bytes[..]).expect("a backup");
    assert_eq!(sealed.header.cluster_id, "c");
    assert!(matches!(sealed.open(&other), Err(Error::OtherKey)));
    assert!(matches!(Sealed::read(&b"PK\x03\x04 something else"[..]), Err(Error::NoBackup)));
    assert!(matches!(Sealed::read(&b"nodectl-backup 2\nxxxx"[..]), Err(Error::Newer(_))));
    assert!(!bytes.windows(32).any(|window| window == [7; 32]), "no key lies in it in the clear");
}

#[test]
fn recovery_key_round_trips_and_typos_are_detected() {
    let key = RecoveryKey::generate();
    let text = key.to_text();
    assert_eq!(text.parse::<RecoveryKey>().expect("a key").recipient(), key.recipient());
    assert_eq!(format!(" {}\n", text).parse::<RecoveryKey>().expect("a key").recipient(), key.recipient());
    assert_eq!(format!("{key:?}"), "RecoveryKey");
    assert_eq!("nodectl1-server-x".parse::<RecoveryKey>().err(), Some(KeyError::NoKey));

    let swapped: String = match text.as_bytes()[20] {
        b'a' => format!("{}b{}", &text[..20], &text[21..]),
        _ => format!("{}a{}", &text[..20], &text[21..]),
    };
    for wrong in [&text[..text.len() - 1], &swapped, &format!("{text}aa")] {
        assert_eq!(wrong.parse::<RecoveryKey>().err(), Some(KeyError::Mistyped), "{wrong}");
    }
}
