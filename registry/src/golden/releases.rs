//! The golden samples of each release, in `tests/golden/<version>/`. These files never change, and every sample must decode.

use std::{fs, path::PathBuf};

use sha2::{Digest, Sha256};

use super::{decode_hex, encode_hex};
use crate::store::catalog::CatalogState;

/// Each frozen golden file: its release, its name and a prefix of its SHA-256.
const FILES: [(&str, &str, &str); 12] = [
    ("0.1.0", "proto", "bfedd2a0596977d3"),
    ("0.1.0", "raft", "f4213e98b8d4f05a"),
    ("0.1.0", "records", "620779e323e0803b"),
    ("0.2.0", "proto", "86b9fe114862e67a"),
    ("0.2.0", "raft", "c14335bbe32d9528"),
    ("0.2.0", "records", "0dd589752b323f97"),
    ("0.3.0-81f53269", "proto", "d5585a7661dcaa7b"),
    ("0.3.0-81f53269", "raft", "29cd9c45191d9ee8"),
    ("0.3.0-81f53269", "records", "c21c18a9dbfb9922"),
    ("0.4.0", "proto", "b681a8098dead64f"),
    ("0.4.0", "raft", "038745becf68379e"),
    ("0.4.0", "records", "a0056fcd3b1d302e"),
];

fn read_golden_file(path: &str) -> String {
    let path = PathBuf::from(env!("CARGO_MANIFEST_DIR"))
        .join("../tests/golden")
        .join(path);
    fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// The samples of a release, by name.
pub(crate) fn read_release_samples(version: &str, file: &str) -> Vec<(String, Vec<u8>)> {
    let text = read_golden_file(&format!("{version}/{file}.txt"));
    let lines = text.lines().filter_map(|line| line.split_once(' '));
    lines
        .map(|(name, bytes)| (name.to_owned(), decode_hex(bytes)))
        .collect()
}

/// A release's samples that the current file lacks because they are no longer written. Each needs a dedicated test.
pub(crate) fn find_retired_samples(version: &str, file: &str) -> Vec<(String, Vec<u8>)> {
    let current = read_golden_file(&format!("{file}.txt"));
    let is_retired = |(name, bytes): &(String, Vec<u8>)| {
        let line = format!("{name} {}", encode_hex(bytes));
        !current.lines().any(|known| known == line)
    };
    read_release_samples(version, file)
        .into_iter()
        .filter(is_retired)
        .collect()
}

#[test]
fn golden_files_of_past_releases_are_unchanged() {
    for (version, file, sum) in FILES {
        let path = format!("{version}/{file}.txt");
        assert_eq!(
            encode_hex(&Sha256::digest(read_golden_file(&path))[..8]),
            sum,
            "restore {path}"
        );
    }
}

#[test]
fn golden_samples_since_v0_2_match_the_current_encoding() {
    for (version, file, _) in FILES.into_iter().filter(|(version, ..)| *version != "0.1.0") {
        assert_eq!(
            find_retired_samples(version, file),
            [],
            "restore these lines of {file}.txt"
        );
    }
}

#[test]
fn every_v0_1_golden_message_decodes() {
    for (name, bytes) in read_release_samples("0.1.0", "proto") {
        let message = name.split('#').next().unwrap();
        let decoded = proto::samples::again(message, &bytes).unwrap_or_else(|| panic!("{message} is gone"));
        decoded.unwrap_or_else(|error| panic!("{name}: {error}"));
    }
}

#[test]
fn v0_1_catalog_records_load_and_stay_compatible() {
    let level_2 = (vec![24], vec![1, 2]);
    for (name, bytes) in read_release_samples("0.1.0", "records") {
        let (key, mut value): (Vec<u8>, Vec<u8>) = postcard::from_bytes(&bytes).unwrap();
        let state = CatalogState::from_records([level_2.clone(), (key.clone(), value.clone())]);
        let state = state.unwrap_or_else(|error| panic!("{name}: {error}"));
        if name == "Region" {
            // Re-encoding replaces the proxy counts of release 0.1.0 with an empty map.
            value = [value.strip_suffix(b"\x01\x06globex\x02").unwrap(), &[0]].concat();
        }
        assert_eq!(state.record(&key), Some(value), "{name}");
    }
}
