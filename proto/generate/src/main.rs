//! Generates `proto/src/generated` from the .proto files, using protox instead of `protoc`:
//!
//! ```sh
//! cargo run --manifest-path proto/generate/Cargo.toml
//! ```
//!
//! The first line of the output has the digests of the .proto files and the code, which a
//! `muster-proto` test verifies.

use std::error::Error;
use std::fs;
use std::path::Path;

use prost::Message as _;

fn main() -> Result<(), Box<dyn Error>> {
    let crate_folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let root = crate_folder.join("proto");
    let folder = fs::read_dir(root.join("muster"))?;
    let files: Result<Vec<_>, _> = folder.map(|file| file.map(|file| file.path())).collect();
    let mut files = files?;
    files.sort();
    let out = crate_folder.join("src/generated");
    tonic_prost_build::configure()
        .out_dir(&out)
        .btree_map(".")
        // `Bytes` lets the messages to all ranks of a job share this field without copying.
        .bytes(".muster.v1.Peers.addresses")
        .compile_fds(protox::compile(&files, [&root])?)?;
    // Descriptors for gRPC server reflection.
    let mut descriptors = protox::compile(&files, [&root])?;
    for file in &mut descriptors.file {
        file.source_code_info = None;
    }
    fs::write(out.join("muster.v1.bin"), descriptors.encode_to_vec())?;

    let file = out.join("muster.v1.rs");
    let code = fs::read_to_string(&file)?.replace(
        "#[allow(non_camel_case_types)]",
        r#"#[allow(non_camel_case_types, reason = "tonic names a type after each RPC")]"#,
    );

    let mut messages = blake3::Hasher::new();
    for file in files {
        messages.update(&fs::read(file)?);
    }
    let digests = (messages.finalize(), blake3::hash(code.as_bytes()));
    let head = format!(
        "// Made by proto/generate: messages {}, code {}\n",
        digests.0, digests.1
    );
    fs::write(file, head + &code)?;
    Ok(())
}
