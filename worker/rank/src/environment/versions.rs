//! The versions that are installed in an environment. Requirements that are not pinned may resolve
//! differently on each machine, so the ranks of a world compare them before they train.

use std::collections::BTreeSet;
use std::path::Path;
use std::{fs, io};

/// The maximum number of differences that a message names.
const MAX_NAMES: usize = 5;

/// Returns the interpreter's minor version and each package with its version, one per line.
pub(super) fn list(site_packages: &Path) -> io::Result<String> {
    let python = site_packages.parent().and_then(Path::file_name);
    let mut lines = vec![python.unwrap_or_default().to_string_lossy().into_owned()];
    for entry in fs::read_dir(site_packages)? {
        let entry = entry?;
        let name = entry.file_name();
        if let Some(package) = name.to_string_lossy().strip_suffix(".dist-info") {
            let commit = commit(&entry.path()).map(|commit| format!("@{commit}"));
            lines.push(format!("{package}{}", commit.unwrap_or_default()));
        }
    }
    Ok(lines.join("\n"))
}

/// Returns the commit of a package from a repository, whose branch may move without a new version.
fn commit(dist_info: &Path) -> Option<String> {
    let bytes = fs::read(dist_info.join("direct_url.json")).ok()?;
    let origin: serde_json::Value = serde_json::from_slice(&bytes).ok()?;
    Some(origin["vcs_info"]["commit_id"].as_str()?.to_owned())
}

/// Encodes a rank's list. `has_run` is true if the rank has run the job before.
pub(super) fn encode(list: &str, has_run: bool) -> Vec<u8> {
    [&[u8::from(has_run)], list.as_bytes()].concat()
}

/// Describes how the list of `rank` differs from that of the reference rank, if it does.
pub(super) fn mismatch(lists: &[Vec<u8>], rank: usize) -> Option<String> {
    let first = lists.iter().position(|list| list.first() == Some(&1));
    let first = first.unwrap_or(0);
    let decode = |rank: usize| -> Option<BTreeSet<String>> {
        let text = String::from_utf8_lossy(lists.get(rank)?.get(1..)?);
        Some(text.lines().map(str::to_owned).collect())
    };
    let own = decode(rank)?;
    let reference = decode(first)?;
    let only_in = |list: &BTreeSet<String>, other: &BTreeSet<String>| {
        let names = list.difference(other).take(MAX_NAMES);
        let names: Vec<&str> = names.map(String::as_str).collect();
        if names.is_empty() {
            "fewer packages".to_owned()
        } else {
            names.join(", ")
        }
    };
    (own != reference).then(|| {
        format!(
            "its environment has {}, but that of rank {first} has {}; pin the versions in \
             program.requirements and .python-version, and submit the job again",
            only_in(&own, &reference),
            only_in(&reference, &own)
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranks_are_compared_with_the_first_one_that_has_run() {
        let lists = [
            encode("python3.12\na-2\nb-1", false),
            encode("python3.12\na-1\nb-1", true),
            encode("python3.12\nb-1\na-1", false),
        ];
        let reason = mismatch(&lists, 0).unwrap();
        let expected = "its environment has a-2, but that of rank 1 has a-1;";
        assert!(reason.starts_with(expected), "{reason}");
        assert_eq!((mismatch(&lists, 1), mismatch(&lists, 2)), (None, None));
    }
}
