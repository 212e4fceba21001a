//! Checks the allowed imports: compares the tables of `ARCHITECTURE.md` with the manifests.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use cargo_metadata::{Dependency, DependencyKind, MetadataCommand, Package};

/// The crates without IO. Even their tests must not use the isolated dependencies.
const IO_FREE_CRATES: [&str; 7] = [
    "autoscale",
    "cluster",
    "consensus",
    "coordinator-core",
    "planner",
    "worker-core",
    "rank-engine",
];

/// The decoders of tables and images, and the workspace crates that wrap them.
const DATA_DECODERS: [&str; 8] = [
    "muster-data",
    "muster-tables",
    "calamine",
    "image-webp",
    "jpeg-decoder",
    "parquet",
    "png",
    "zune-jpeg",
];

/// Returns the rows of the import table whose first column is named `first`.
fn table(text: &str, first: &str) -> BTreeMap<String, BTreeSet<String>> {
    let (_, section) = text
        .split_once("\n## Allowed imports\n")
        .expect("ARCHITECTURE.md has the section");
    let section = section.split("\n## ").next().unwrap_or_default();
    let head = format!("| {first} |");
    let lines = section
        .lines()
        .skip_while(|line| !line.starts_with(&head))
        .skip(2);
    let rows = lines.take_while(|line| line.starts_with('|'));
    let cells = |row: &str| -> (String, BTreeSet<String>) {
        let mut cells = row.trim_matches('|').split('|').map(str::trim);
        let name = cells.next().unwrap();
        let list = cells.next().unwrap();
        let list = list.split(", ").filter(|item| *item != "none");
        (name.to_owned(), list.map(str::to_owned).collect())
    };
    rows.map(cells).collect()
}

fn architecture() -> String {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../ARCHITECTURE.md");
    std::fs::read_to_string(path).expect("read ARCHITECTURE.md")
}

fn packages() -> Vec<Package> {
    let manifest = Path::new(env!("CARGO_MANIFEST_DIR")).join("../Cargo.toml");
    let mut command = MetadataCommand::new();
    command
        .manifest_path(manifest)
        .no_deps()
        .other_options(["--offline".to_owned()]);
    command.exec().expect("run `cargo metadata`").packages
}

/// Returns the name of a workspace crate in the table, or `None` for a third-party crate.
fn short_name(package: &str) -> Option<&str> {
    if package == "muster" {
        Some("cli")
    } else {
        package.strip_prefix("muster-")
    }
}

fn is_linked(dependency: &Dependency) -> bool {
    dependency.kind != DependencyKind::Development
}

#[test]
fn workspace_imports_match_the_table() {
    let allowed = table(&architecture(), "crate");
    let packages = packages();
    let imports_by_crate: BTreeMap<String, BTreeSet<String>> = packages
        .iter()
        .map(|package| {
            let dependencies = package
                .dependencies
                .iter()
                .filter(|dependency| is_linked(dependency));
            let imports = dependencies
                .filter_map(|dependency| short_name(&dependency.name))
                .map(str::to_owned);
            (
                short_name(&package.name)
                    .expect("our packages are named muster-*")
                    .to_owned(),
                imports.collect(),
            )
        })
        .collect();
    let rows: Vec<_> = allowed.keys().collect();
    let crates: Vec<_> = imports_by_crate.keys().collect();
    assert_eq!(rows, crates, "the table has a row for each crate");
    for (name, imports) in &imports_by_crate {
        let forbidden: Vec<_> = imports.difference(&allowed[name]).collect();
        assert!(
            forbidden.is_empty(),
            "{name} imports {forbidden:?}; the table of ARCHITECTURE.md allows {:?}",
            allowed[name]
        );
    }
}

#[test]
fn isolated_dependencies_are_imported_only_where_allowed() {
    let isolated = table(&architecture(), "dependency");
    let known: Vec<_> = isolated.keys().map(String::as_str).collect();
    assert_eq!(
        known,
        [
            "burn",
            "calamine",
            "cudarc",
            "indicatif",
            "object_store",
            "opentelemetry",
            "parquet",
            "raft",
            "raft-engine",
            "ratatui",
            "rcgen",
            "sled"
        ]
    );
    let mut importers: BTreeMap<&str, BTreeSet<String>> = BTreeMap::new();
    for package in packages() {
        let name = short_name(&package.name)
            .expect("our packages are named muster-*")
            .to_owned();
        for dependency in &package.dependencies {
            let Some((isolated_name, _)) = isolated.get_key_value(&dependency.name) else {
                continue;
            };
            if is_linked(dependency) || IO_FREE_CRATES.contains(&name.as_str()) {
                importers
                    .entry(isolated_name)
                    .or_default()
                    .insert(name.clone());
            }
        }
    }
    for (dependency, allowed) in &isolated {
        let found = importers
            .get(dependency.as_str())
            .cloned()
            .unwrap_or_default();
        assert_eq!(&found, allowed, "the importers of {dependency}");
    }
}

/// A program reads its own data, so the crate that runs it must not wait for the decoders to build.
#[test]
fn programs_depend_on_no_data_decoder() {
    let packages = packages();
    let mut reached = BTreeSet::new();
    let mut unvisited = vec!["muster-program"];
    while let Some(name) = unvisited.pop() {
        // Only workspace crates are listed, so the search ends at each third-party crate.
        let Some(package) = packages
            .iter()
            .find(|package| package.name.as_str() == name)
        else {
            continue;
        };
        for dependency in package.dependencies.iter().filter(|it| is_linked(it)) {
            let imported = dependency.name.as_str();
            assert!(
                !DATA_DECODERS.contains(&imported),
                "muster-program depends on {imported}, which {name} imports"
            );
            if reached.insert(imported) {
                unvisited.push(imported);
            }
        }
    }
    assert!(
        reached.contains("safetensors"),
        "the search follows indirect dependencies"
    );
}
