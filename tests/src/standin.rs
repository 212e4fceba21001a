//! Finds the shared libraries that stand in for NVIDIA's.

use std::fs;
use std::path::PathBuf;

/// Returns the library that Cargo has last built for a package, such as `muster-standin-nvml`.
///
/// # Panics
/// Panics if the test does not depend on that package.
#[must_use]
pub fn standin_library(package: &str) -> PathBuf {
    // Cargo puts each target in `build/PACKAGE/HASH/out`.
    let test = std::env::current_exe().expect("find the test executable");
    let build = test
        .ancestors()
        .nth(4)
        .expect("the test is in Cargo's folder");
    let file = format!("out/lib{}.so", package.replace('-', "_"));
    let units = fs::read_dir(build.join(package)).into_iter().flatten();
    let libraries = units.flatten().map(|unit| unit.path().join(&file));
    let built = libraries.filter_map(|path| Some((path.metadata().ok()?.modified().ok()?, path)));
    let (_, newest) = built
        .max()
        .unwrap_or_else(|| panic!("{package} is not built"));
    newest
}
