//! Tests of masking variables and of their digests.

use proptest::prelude::*;

use super::*;
use crate::job::{Affects, Table, keys};

fn list(variables: &[&str]) -> String {
    variables.iter().copied().collect::<Array>().to_string()
}

#[test]
fn digests_keep_their_stored_form() {
    assert_eq!(
        digest(r#"["A=b"]"#),
        r#"["A=blake3:65bf94c0bf16f0aa0782566e5ff3029f"]"#
    );
}

#[test]
fn masking_hides_only_secrets_and_keeps_lists_comparable() {
    let real = list(&["HF_TOKEN=hunter2", "RATE=0.1"]);
    let masked = mask(&real);
    assert!(!masked.contains("hunter2") && masked.contains("RATE=0.1"));
    assert_ne!(masked, mask(&real.replace("hunter2", "hunter3")));
    assert_eq!(digest(&masked), digest(&real));
    assert!(!digest(&real).contains("0.1"));
    assert!(!mask("[\"HF_TOKEN=hunter2").contains("hunter2"));
}

#[test]
fn job_matches_the_digests_of_its_own_variables_only() {
    let table = |variable| {
        let mut table = Table::default();
        table.set(keys::program::VARIABLES, list(&[variable]), Affects::Steps);
        table
    };
    let mut stored = table("A=1").with_digested_variables();
    stored.restore_variables(&table("A=2"));
    assert_eq!(stored, table("A=1").with_digested_variables());
    assert!(stored.can_resume_with(&table("A=2")));
    stored.restore_variables(&table("A=1"));
    assert_eq!(stored, table("A=1"));
}

#[test]
fn job_notices_whether_a_secret_argument_has_changed() {
    let table = |token| {
        let mut table = Table::default();
        let command = list(&["a.py", "--hf_token", token, "--lr", "0.1"]);
        table.set(keys::program::COMMAND, command, Affects::Steps);
        table
    };
    let mut stored = table("hunter2").with_digested_secrets();
    let text = stored.get(keys::program::COMMAND).unwrap();
    assert!(!text.contains("hunter2") && text.contains("0.1"), "{text}");
    stored.restore_secrets(&table("hunter3"));
    let changes = stored.changed(&table("hunter3"));
    assert!(!changes[0].to_string().contains("hunter"), "{}", changes[0]);
    stored.restore_secrets(&table("hunter2"));
    assert_eq!(stored, table("hunter2"));
}

#[test]
fn reason_has_no_secret_argument() {
    let reason = |list: &str| format!("r; program.command was ['a'] and is {list} now");
    let command = list(&["a", "--password", "two \" words"]);
    let masked = arguments::digest_secrets(&command);
    assert!(!masked.contains("words"), "{masked}");
    assert_eq!(mask_reason(&reason(&command)), reason(&masked));
}

proptest! {
    #[test]
    fn old_reasons_are_masked_whatever_the_quoting(
        old in proptest::option::of("[]\"'\\\\\n, aé]{0,8}"),
        new in "[]\"'\\\\\n, aé]{0,8}",
    ) {
        let reason = |convert: fn(&str) -> String| {
            let side = |value: &str| convert(&list(&[&format!("A={value}"), &format!("KEY={value}")]));
            let old = old.as_deref().map_or("not set".to_owned(), side);
            let new = side(&new);
            format!("r; program.variables was {old} and is {new} now, a was [1] and is [2] now")
        };
        prop_assert_eq!(mask_reason(&reason(str::to_owned)), reason(mask));
    }
}
