//! Embeds the files in `python` as string literals. With `include_str!`, every edit of a file would
//! recompile a debug build too.

#[path = "src/source_files.rs"]
mod source_files;

use std::path::{Path, PathBuf};
use std::{env, fs, io};

fn main() -> io::Result<()> {
    let files = Vec::from_iter(source_files::read(Path::new("python"))?);
    let out_dir = PathBuf::from(env::var_os("OUT_DIR").expect("Cargo sets OUT_DIR"));
    fs::write(out_dir.join("files.rs"), format!("&{files:?}"))?;

    if env::var("PROFILE").is_ok_and(|profile| profile == "debug") {
        let sources = env::current_dir()?.join("python");
        println!("cargo::rustc-env=CHECKOUT_SOURCES={}", sources.display());
        println!("cargo::rerun-if-changed=build.rs");
    } else {
        println!("cargo::rustc-env=CHECKOUT_SOURCES=");
        println!("cargo::rerun-if-changed=python");
    }
    Ok(())
}
