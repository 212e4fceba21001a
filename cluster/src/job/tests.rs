//! Tests of the template, errors, defaults and tables that derive from an arbitrary schema.

use std::ops::Bound::{Excluded, Included};
use std::path::Path;

use expect_test::expect;

use super::*;

const SPEED: Key = Key::integer("speed", 1, 9, "3")
    .default_to_example()
    .about("Top speed.");

const WINGS: [Key; 2] = [
    SPEED,
    Key::number("span", Included(0.5), Excluded(2.0), "1.0").about("Wing span."),
];

/// Returns the schema of a toy that is a car, a plane or a stone.
fn schema() -> Schema {
    let kind = Key::choice("kind", "toy", &[], "\"car\"").default_to_example();
    let colour = Key::choice("colour", "colour", &["red", "blue"], "\"red\"").default_to_example();
    let toy = Section {
        name: "toy",
        keys: vec![colour.added_later().about("Paint colour.")],
        choice: Some(Choice {
            key: kind.about("Kind of toy."),
            alternatives: vec![
                Alternative {
                    name: "car",
                    keys: &[SPEED],
                },
                Alternative {
                    name: "plane",
                    keys: &WINGS,
                },
                Alternative {
                    name: "stone",
                    keys: &[],
                },
            ],
        }),
    };
    Schema {
        sections: vec![spec::top_level(), toy],
    }
}

fn resolve(text: &str) -> Result<Table, Error> {
    let draft = JobDraft::parse(&schema(), text, "job.toml", "folder", &[])?;
    draft.resolve(&schema(), Path::new("/")).finish()
}

#[test]
fn template_documents_every_key_with_its_alternatives() {
    let text = schema().reference();
    assert!(resolve(&text).is_ok());
    expect![[r##"
        # Name of the job; default: the name of this file's folder.
        # name = "digits"

        [toy]
        # Paint colour. One of "red", "blue".
        # colour = "red"
        # Kind of toy. One of "car", "plane", "stone".
        # kind = "car"
        # car, plane: Top speed.
        # speed = 3
        # plane: Wing span.
        # span = 1.0
    "##]]
    .assert_eq(&text);
}

#[test]
fn keys_of_other_alternatives_and_invalid_values_are_rejected() {
    let mut out = String::new();
    for text in [
        "[toy]\nkind = \"boat\"",
        "[toy]\nspan = 1",
        "[toy]\nkind = \"stone\"\nspeed = 2",
        "[toy]\nkind = \"plane\"",
        "[toy]\nkind = \"plane\"\nspan = 2\nspeed = 10",
        "[toy]\ncolour = \"bleu\"",
    ] {
        let error = resolve(text).unwrap_err().to_string();
        out.push_str(&format!("{error}\n"));
    }
    expect![[r#"
        job.toml:2: unknown toy "boat"; expected one of "car", "plane", "stone"
        job.toml:2: toy.span applies only to "plane", but kind is "car"; remove it or change kind
        job.toml:3: toy.speed applies only to "car" and "plane", but kind is "stone"; remove it or change kind
        job.toml:1: [toy] is missing span; add a line such as span = 1.0
        job.toml:4: toy.speed is 10; expected an integer from 1 to 9
        job.toml:3: toy.span is 2.0; expected a number of at least 0.5 and below 2.0
        job.toml:2: unknown colour "bleu"; expected one of "red", "blue"; did you mean "blue"?
    "#]]
    .assert_eq(&out);
}

/// A stored job lacks the keys that were added later, and must keep its behaviour.
#[test]
fn stored_table_gets_defaults_for_keys_added_later() {
    let complete_table = resolve("").unwrap();
    let mut stored = complete_table.clone();
    stored.remove("toy.colour");
    assert!(stored.changed(&complete_table).is_empty());
    schema().sections[1].complete(&mut stored);
    assert_eq!(stored, complete_table);
    // An original key is not filled in, because a stored table that lacks one is corrupt.
    stored.remove("toy.speed");
    schema().sections[1].complete(&mut stored);
    assert_eq!(stored.get("toy.speed"), None);
}
