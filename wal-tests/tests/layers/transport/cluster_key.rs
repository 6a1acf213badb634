//! The cluster key: text format, key file, and redaction in errors and debug output.

use std::os::unix::fs::PermissionsExt;

use wal_tests::scratch;
use wallaby_transport::{ClusterKey, Security, TransportError};

#[test]
fn key_text_round_trips_and_rejects_changes() {
    let key = ClusterKey::generate().unwrap();
    assert!(key != ClusterKey::generate().unwrap());
    let text = key.to_text();
    assert!(text.starts_with("wallaby-key-1-"));
    assert_eq!(text.len(), 14 + 48);
    assert!(ClusterKey::parse(&format!(" {text}\n")).unwrap() == key);
    for position in 0..text.len() {
        for replacement in ['A', 'b', '7', '-', '_', '=', '!', '\u{e9}'] {
            let changed: String = text
                .chars()
                .enumerate()
                .map(|(at, old)| if at == position { replacement } else { old })
                .collect();
            if changed == text {
                continue;
            }
            let error = ClusterKey::parse(&changed).expect_err("one character differs");
            assert!(matches!(error, TransportError::Key { .. }), "{error}");
            assert!(
                !error.to_string().contains(&text[20..30]),
                "the error leaks the key"
            );
        }
    }
    for (wrong, says) in [
        ("", "does not begin"),
        ("wallaby-key-", "ends before"),
        ("wallaby-key-2-AAAA", "version"),
        ("wallaby-key-1-AAAA", "48 characters"),
        (&format!("{text}A"), "48 characters"),
    ] {
        let error = ClusterKey::parse(wrong)
            .expect_err("invalid key accepted")
            .to_string();
        assert!(error.contains(says), "{error}");
    }
}

#[test]
fn key_text_matches_golden_value() {
    // 32 zero bytes, then the CRC-32 of `wallaby-key-1-` and those bytes, computed independently.
    let golden = "wallaby-key-1-AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAADgGeiQ";
    assert_eq!(ClusterKey::parse(golden).unwrap().to_text(), golden);
}

#[test]
fn debug_hides_the_key() {
    let key = ClusterKey::generate().unwrap();
    let text = key.to_text();
    let shown = format!("{key:?} {:?}", Security::Key(key.clone()));
    assert_eq!(shown, "ClusterKey(hidden) Key(ClusterKey(hidden))");
    assert!(!shown.contains(&text[14..20]));
}

#[test]
fn key_file_is_private_and_never_overwritten() {
    let directory = scratch::on_disk();
    let path = directory.path().join("cluster.key");
    let key = ClusterKey::generate().unwrap();
    key.write_new(&path).unwrap();
    let mode = std::fs::metadata(&path).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600);
    assert!(ClusterKey::read(&path).unwrap() == key);
    let other = ClusterKey::generate().unwrap();
    let error = other.write_new(&path).unwrap_err();
    assert!(error.to_string().contains("cluster.key"), "{error}");
    assert!(ClusterKey::read(&path).unwrap() == key);
    std::fs::write(&path, "wallaby-key-1-oops").unwrap();
    let error = ClusterKey::read(&path)
        .expect_err("invalid key accepted")
        .to_string();
    assert!(error.contains("cluster.key"), "{error}");
    assert!(error.contains("48 characters"), "{error}");
    std::fs::write(&path, vec![b'x'; 1 << 20]).unwrap();
    assert!(ClusterKey::read(&path).is_err());
    assert!(ClusterKey::read(&directory.path().join("none")).is_err());
}
