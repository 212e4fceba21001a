//! Checks that no import cycle among a crate's source files has more than three files, except
//! for the listed registries, and that the top-level modules of the binary have no cycle at all.
//!
//! A file imports another if its non-test code refers to an item that the other file defines.
//! Re-exports are resolved to the defining file, and `mod` declarations do not count. In a crate
//! with a registry, the re-exporting file counts too. Otherwise shared code could import an item
//! from one of the registry's members, and tie everything that they use into one cycle. The same
//! holds for the crates in [`STRICT_ROOTS`].

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use cargo_metadata::MetadataCommand;
use syn::visit::{self, Visit};
use syn::{Attribute, Item, UseTree, Visibility};

const MAX_CYCLE_FILES: usize = 3;

/// Registry files. A registry and its implementations import each other, which is allowed.
const REGISTRIES: [&str; 1] = ["ml/data/src/formats.rs"];

/// The roots of the other crates in which the re-exporting file counts too.
const STRICT_ROOTS: [&str; 2] = ["cli/src/main.rs", "coordinator/core/src/lib.rs"];

/// A path such as `crate::plan::Wait`, or a module's position in its crate.
type Segments = Vec<String>;

/// Whether using an item also imports the files that re-export it along the way.
#[derive(Clone, Copy)]
enum Reexports {
    Counted,
    Skipped,
}

#[derive(Default)]
struct Module {
    file: PathBuf,
    children: Vec<String>,
    /// The target of each name that a `use` item introduces.
    aliases: BTreeMap<String, Segments>,
    /// The paths that the code refers to. A re-export counts only if the code uses its name.
    paths: Vec<Segments>,
}

fn is_test_only(attributes: &[Attribute]) -> bool {
    let conditions = attributes
        .iter()
        .filter(|attribute| attribute.path().is_ident("cfg"));
    conditions
        .filter_map(|attribute| attribute.meta.require_list().ok())
        .any(|list| {
            list.tokens.to_string() == "test" || list.tokens.to_string().starts_with("all (test")
        })
}

impl Module {
    fn add_use(&mut self, tree: &UseTree, mut path: Segments, is_reexport: bool) {
        let (target, name) = match tree {
            UseTree::Path(inner) => {
                path.push(inner.ident.to_string());
                return self.add_use(&inner.tree, path, is_reexport);
            }
            UseTree::Group(group) => {
                for tree in &group.items {
                    self.add_use(tree, path.clone(), is_reexport);
                }
                return;
            }
            UseTree::Glob(_) => ("*".to_owned(), None),
            UseTree::Name(name) => (name.ident.to_string(), None),
            UseTree::Rename(rename) => (rename.ident.to_string(), Some(rename.rename.to_string())),
        };
        if target != "self" {
            path.push(target);
        }
        if !is_reexport {
            self.paths.push(path.clone());
        }
        let name = name.unwrap_or_else(|| path.last().unwrap().clone());
        self.aliases.insert(name, path);
    }
}

impl Visit<'_> for Module {
    fn visit_item(&mut self, item: &Item) {
        match item {
            Item::Mod(syn::ItemMod { attrs, .. })
            | Item::Use(syn::ItemUse { attrs, .. })
            | Item::Fn(syn::ItemFn { attrs, .. })
            | Item::Impl(syn::ItemImpl { attrs, .. })
                if is_test_only(attrs) => {}
            Item::Mod(module) if module.content.is_none() => {
                self.children.push(module.ident.to_string());
            }
            Item::Use(item) => {
                let is_reexport = !matches!(item.vis, Visibility::Inherited);
                self.add_use(&item.tree, Vec::new(), is_reexport);
            }
            _ => visit::visit_item(self, item),
        }
    }

    fn visit_visibility(&mut self, _: &Visibility) {}

    fn visit_path(&mut self, path: &syn::Path) {
        self.paths.push(
            path.segments
                .iter()
                .map(|segment| segment.ident.to_string())
                .collect(),
        );
        visit::visit_path(self, path);
    }
}

/// The modules of one crate.
struct Crate(BTreeMap<Segments, Module>);

impl Crate {
    fn read(root: &Path) -> Self {
        let mut modules = BTreeMap::new();
        let mut pending = vec![(Vec::new(), root.to_owned())];
        while let Some((module_path, file)) = pending.pop() {
            let mut module = Module::default();
            module.visit_file(&syn::parse_file(&std::fs::read_to_string(&file).unwrap()).unwrap());
            for child in &module.children {
                let module_path = [&module_path[..], std::slice::from_ref(child)].concat();
                let file = root.with_file_name(format!("{}.rs", module_path.join("/")));
                // A module with a `#[path]` attribute is stored in another file.
                if file.exists() {
                    pending.push((module_path, file));
                }
            }
            modules.insert(module_path, Module { file, ..module });
        }
        Self(modules)
    }

    fn has_file(&self, file: &str) -> bool {
        self.0.values().any(|module| module.file.ends_with(file))
    }

    /// Returns the module that defines the item at `path`, followed by the modules that re-export
    /// it along the way. Returns `None` if the path is a module or leaves the crate.
    fn resolve(&self, from: &[String], path: &[String]) -> Option<Vec<Segments>> {
        let mut module_path = from.to_vec();
        for (index, segment) in path.iter().enumerate() {
            let child = [&module_path[..], std::slice::from_ref(segment)].concat();
            let alias = self.0[&module_path].aliases.get(segment);
            match (segment.as_str(), alias) {
                ("crate", _) => module_path.clear(),
                ("super", _) => drop(module_path.pop()),
                ("self", _) => {}
                _ if self.0.contains_key(&child) => module_path = child,
                (_, Some(alias)) if alias[0] != *segment => {
                    let target = [alias, &path[index + 1..]].concat();
                    let mut modules = self.resolve(&module_path, &target)?;
                    modules.push(module_path);
                    return Some(modules);
                }
                _ => return (index > 0).then(|| vec![module_path]),
            }
        }
        None
    }

    /// Returns the sets of files that all import each other, directly or indirectly.
    fn cycles(&self, reexports: Reexports) -> BTreeSet<Vec<&Path>> {
        self.cycles_at_depth(reexports, usize::MAX)
    }

    /// Like [`Self::cycles`], but a module that lies deeper than `depth` is part of its ancestor.
    fn cycles_at_depth(&self, reexports: Reexports, depth: usize) -> BTreeSet<Vec<&Path>> {
        let imports = |(from, module): (&Segments, &Module)| {
            let mut targets = BTreeSet::new();
            for modules in module
                .paths
                .iter()
                .filter_map(|path| self.resolve(from, path))
            {
                match reexports {
                    Reexports::Counted => targets.extend(modules),
                    Reexports::Skipped => targets.extend(modules.into_iter().take(1)),
                }
            }
            (from.clone(), targets)
        };
        let ancestor = |path: Segments| Segments::from_iter(path.into_iter().take(depth));
        let mut reach: BTreeMap<Segments, BTreeSet<Segments>> = BTreeMap::new();
        for (from, targets) in self.0.iter().map(imports) {
            let known = reach.entry(ancestor(from)).or_default();
            known.extend(targets.into_iter().map(ancestor));
        }
        // Warshall's transitive closure.
        for via in self.0.keys().filter(|path| path.len() <= depth) {
            let reachable_from_via = reach[via].clone();
            for targets in reach.values_mut().filter(|targets| targets.contains(via)) {
                targets.extend(reachable_from_via.iter().cloned());
            }
        }
        let cycle = |(from, targets): (&Segments, &BTreeSet<Segments>)| {
            let members = targets.iter().filter(|to| reach[*to].contains(from));
            members
                .map(|to| self.0[to].file.as_path())
                .collect::<Vec<_>>()
        };
        reach
            .iter()
            .map(cycle)
            .filter(|files| files.len() > 1)
            .collect()
    }
}

#[test]
fn import_cycles_are_small() {
    let manifest = Path::new(env!("CARGO_MANIFEST_DIR")).join("../Cargo.toml");
    let mut command = MetadataCommand::new();
    command
        .manifest_path(manifest)
        .no_deps()
        .other_options(["--offline".to_owned()]);
    let packages = command.exec().unwrap().packages;
    let targets = packages.iter().flat_map(|package| &package.targets);
    let mut large = Vec::new();
    for target in targets.filter(|target| target.is_lib() || target.is_bin()) {
        let modules = Crate::read(target.src_path.as_std_path());
        let mut markers = REGISTRIES.iter().chain(&STRICT_ROOTS);
        let reexports = if markers.any(|file| modules.has_file(file)) {
            Reexports::Counted
        } else {
            Reexports::Skipped
        };
        for files in modules.cycles(reexports) {
            let is_registry = |registry: &&str| {
                // The cycle may contain only the registry and its direct submodules.
                let members = Path::new(registry).with_extension("");
                let belongs = |file: &&Path| {
                    file.ends_with(registry) || file.parent().unwrap().ends_with(&members)
                };
                files.iter().all(belongs)
            };
            if files.len() > MAX_CYCLE_FILES && !REGISTRIES.iter().any(is_registry) {
                large.push(format!("{files:#?}"));
            }
        }
    }
    assert!(
        large.is_empty(),
        "move the items that these files share into a leaf module:\n{}",
        large.join("\n")
    );
}

#[test]
fn top_level_modules_of_the_binary_have_no_cycle() {
    let modules = Crate::read(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../cli/src/main.rs"));
    let cycles = modules.cycles_at_depth(Reexports::Counted, 1);
    assert!(
        cycles.is_empty(),
        "these modules import each other: {cycles:#?}"
    );
}

#[test]
fn cycle_through_a_submodule_is_found_at_the_top_level() {
    let folder = tempfile::tempdir().unwrap();
    std::fs::create_dir(folder.path().join("a")).unwrap();
    for (name, text) in [
        ("lib.rs", "mod a; mod b;"),
        ("a.rs", "mod inner; pub struct A;"),
        ("a/inner.rs", "pub struct Inner(crate::b::B);"),
        ("b.rs", "pub struct B(crate::a::A);"),
    ] {
        std::fs::write(folder.path().join(name), text).unwrap();
    }
    let expected = ["a.rs", "b.rs"].map(|name| folder.path().join(name));
    let found = Crate::read(&folder.path().join("lib.rs"));
    assert!(found.cycles(Reexports::Counted).is_empty());
    assert_eq!(
        Vec::from_iter(found.cycles_at_depth(Reexports::Counted, 1)),
        [expected]
    );
}

#[test]
fn cycle_through_a_reexport_is_found() {
    let folder = tempfile::tempdir().unwrap();
    for (name, text) in [
        ("lib.rs", "mod a; mod b; mod c; pub use b::B;"),
        ("a.rs", "use crate::B; pub struct A(B);"),
        (
            "b.rs",
            "pub struct B(Box<super::a::A>); #[cfg(test)] use crate::c::C;",
        ),
        ("c.rs", "use crate::a; pub struct C(a::A);"),
    ] {
        std::fs::write(folder.path().join(name), text).unwrap();
    }
    let expected = ["a.rs", "b.rs"].map(|name| folder.path().join(name));
    let found = Crate::read(&folder.path().join("lib.rs"));
    assert_eq!(Vec::from_iter(found.cycles(Reexports::Skipped)), [expected]);
}

#[test]
fn reexporting_file_is_in_a_cycle_only_if_reexports_are_counted() {
    let folder = tempfile::tempdir().unwrap();
    for (name, text) in [
        ("lib.rs", "mod a; mod b; mod c;"),
        ("a.rs", "pub struct A(crate::b::C);"),
        ("b.rs", "pub use crate::c::C; pub struct B(crate::a::A);"),
        ("c.rs", "pub struct C;"),
    ] {
        std::fs::write(folder.path().join(name), text).unwrap();
    }
    let expected = ["a.rs", "b.rs"].map(|name| folder.path().join(name));
    let found = Crate::read(&folder.path().join("lib.rs"));
    assert_eq!(Vec::from_iter(found.cycles(Reexports::Counted)), [expected]);
    assert!(found.cycles(Reexports::Skipped).is_empty());
}
