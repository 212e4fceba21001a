//! Passes the checked-out commit to the compiler as `GIT_COMMIT`, which is empty if it is unknown,
//! and sets the linker options of debug builds. A debug build has `dev` in place of the commit, so
//! that committing does not recompile it.

use std::path::Path;
use std::process::Command;

/// Runs git on this workspace's repository. An unpacked source archive may be inside another
/// project's repository, so git must not search for one.
fn git(arguments: &[&str]) -> Option<String> {
    let mut command = Command::new("git");
    let output = command.arg("--git-dir=../.git").args(arguments).output();
    let output = output.ok().filter(|output| output.status.success())?;
    Some(String::from_utf8(output.stdout).ok()?.trim().to_owned())
}

fn main() {
    // The tests start the binary thousands of times, and each start of a position-independent
    // executable applies its relocations. Release builds keep address randomization.
    let is_debug = std::env::var("PROFILE").is_ok_and(|profile| profile == "debug");
    let is_glibc = std::env::var("TARGET").is_ok_and(|target| target.ends_with("-linux-gnu"));
    let features = std::env::var("CARGO_CFG_TARGET_FEATURE").unwrap_or_default();
    if is_debug && is_glibc && !features.contains("crt-static") {
        println!("cargo::rustc-link-arg-bins=-no-pie");
    }

    println!("cargo::rerun-if-changed=build.rs");
    if is_debug {
        println!("cargo::rustc-env=GIT_COMMIT=dev");
    } else {
        pass_commit();
    }
}

fn pass_commit() {
    let commit = git(&["rev-parse", "--short=8", "HEAD"]).unwrap_or_default();
    println!("cargo::rustc-env=GIT_COMMIT={commit}");

    let mut names = vec!["HEAD", "logs/HEAD", "reftable"];
    let branch = git(&["symbolic-ref", "HEAD"]);
    names.extend(branch.as_deref());
    for name in names {
        // Cargo would rebuild every time if a watched file were missing.
        if let Some(path) = git(&["rev-parse", "--git-path", name])
            && Path::new(&path).exists()
        {
            println!("cargo::rerun-if-changed={path}");
        }
    }
}
