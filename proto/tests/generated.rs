//! Checks that the generated code is up to date. Its first line has the digests of the .proto files
//! and the code.

#![allow(
    clippy::unwrap_used,
    reason = "a panic fails the test and reports the location"
)]

use std::fs;
use std::path::Path;

#[test]
fn generated_code_matches_proto_files() {
    let crate_folder = Path::new(env!("CARGO_MANIFEST_DIR"));
    let files = fs::read_dir(crate_folder.join("proto/muster")).unwrap();
    let mut files: Vec<_> = files.map(|file| file.unwrap().path()).collect();
    files.sort();
    let mut messages = blake3::Hasher::new();
    for file in files {
        messages.update(&fs::read(file).unwrap());
    }
    let text = fs::read_to_string(crate_folder.join("src/generated/muster.v1.rs")).unwrap();
    let (head, code) = text.split_once('\n').unwrap();
    let messages = messages.finalize();
    let code = blake3::hash(code.as_bytes());
    assert_eq!(
        head,
        format!("// Made by proto/generate: messages {messages}, code {code}"),
        "run cargo run --manifest-path proto/generate/Cargo.toml"
    );
}
