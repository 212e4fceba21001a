//! Keeps the files that hold credentials out of snapshots.

use std::fs;
use std::path::Path;

use muster_cluster::job::secrets::is_known_token;
use muster_program::snapshot::name_some;
use muster_storage::archive::Selection;

use crate::failure::Failure;

/// The names under which tools keep credentials.
const NAMES: [&str; 10] = [
    ".boto",
    ".envrc",
    ".git-credentials",
    ".pgpass",
    ".pypirc",
    ".s3cfg",
    "credentials.json",
    "kaggle.json",
    "secrets.toml",
    "stored_tokens",
];

/// The extensions of key stores, and of files with variables.
const EXTENSIONS: [&str; 4] = ["env", "p12", "pfx", "ppk"];

/// The words that mark a file with variables as a model for others, as in `.env.example`.
const TEMPLATE_WORDS: [&str; 5] = ["defaults", "dist", "example", "sample", "template"];

/// The extensions of the files whose contents decide, and the size of the largest key file.
const KEY_EXTENSIONS: [&str; 5] = ["", "json", "key", "pem", "txt"];
const MAX_KEY_BYTES: u64 = 16 << 10;

/// The end of the first line of a private key.
const KEY_MARKER: &str = " PRIVATE KEY-----";

/// Refuses to send a credential file that no ignore rule mentions. Leaving it out could change the
/// job, so the user must decide. `option` passes a variable instead.
pub(super) fn refuse(
    root: &Path,
    selection: &Selection,
    option: Option<&str>,
) -> Result<(), Failure> {
    let names = find(root, selection);
    let Some(first) = names.first() else {
        return Ok(());
    };
    let alternative = option.map_or_else(String::new, |option| {
        format!(", and pass the variables that the program needs with {option} NAME")
    });
    Err(Failure::bad_input(format!(
        "the program's folder has credentials, which would be sent to other machines: {}. List \
         each file in .musterignore{alternative}; or to send one, add a line such as `!{first}` there",
        name_some(&names),
    )))
}

fn find(root: &Path, selection: &Selection) -> Vec<String> {
    let files = selection.unmentioned.iter();
    let found = files.filter(|(name, bytes)| is_credential(&root.join(name), *bytes));
    found.map(|(name, _)| name.display().to_string()).collect()
}

/// Whether a file of `num_bytes` holds credentials, by its name or by its contents.
fn is_credential(path: &Path, num_bytes: u64) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let extension = path.extension().unwrap_or_default().to_string_lossy();
    if num_bytes == 0 {
        return false;
    }
    if name == ".env" || name.starts_with(".env.") || EXTENSIONS.contains(&&*extension) {
        return !name.split('.').any(|word| TEMPLATE_WORDS.contains(&word));
    }
    let may_be_key = num_bytes <= MAX_KEY_BYTES && KEY_EXTENSIONS.contains(&&*extension);
    NAMES.contains(&&*name) || may_be_key && fs::read_to_string(path).is_ok_and(|it| has_key(&it))
}

fn has_key(text: &str) -> bool {
    let mut words = text.split(|c: char| c.is_whitespace() || "=:\"'".contains(c));
    text.contains(KEY_MARKER) || words.any(is_known_token)
}

#[cfg(test)]
mod tests {
    use muster_storage::archive::select;

    use super::*;

    fn folder(files: &[(&str, &str)]) -> tempfile::TempDir {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir(root.path().join("config")).unwrap();
        for (name, text) in files {
            fs::write(root.path().join(name), text).unwrap();
        }
        root
    }

    #[test]
    fn credentials_are_found_unless_a_rule_mentions_them() {
        let key = "-----BEGIN OPENSSH PRIVATE KEY-----\nAAAA\n";
        let token = format!("muster1.{}\n", "0a".repeat(55));
        let root = folder(&[
            (".gitignore", "ignored.env"),
            (".musterignore", "!wanted.env"),
            (".env", "A=1"),
            (".env.example", "A="),
            ("a.py", key),
            ("ca.pem", "-----BEGIN CERTIFICATE-----"),
            ("config/.env.production", "A=1"),
            ("deploy_key", key),
            ("empty.env", ""),
            ("ignored.env", "A=1"),
            ("service-account.json", key),
            ("wanted.env", "A=1"),
            ("worker-token", &token),
        ]);
        let selection = select(root.path(), &[], 1 << 20).unwrap();
        let expected = [
            ".env",
            "config/.env.production",
            "deploy_key",
            "service-account.json",
            "worker-token",
        ];
        assert_eq!(find(root.path(), &selection), expected);
        assert!(
            selection
                .files
                .iter()
                .any(|file| file.0.ends_with("wanted.env"))
        );
    }
}
