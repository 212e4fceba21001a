//! The schema of a job file: its sections and their keys. Parsing, validation, documentation and
//! storage all use this one list. The crates that interpret the keys define them.

use super::key::{Affects, Default, Key, Kind};
use super::table::Table;

/// The sections and keys that a job file accepts.
#[derive(Clone, Debug, Default)]
pub struct Schema {
    /// The sections in file order. The unnamed section holds the top-level keys.
    pub sections: Vec<Section>,
}

/// A section of a job file.
#[derive(Clone, Debug)]
pub struct Section {
    /// The section's name; empty for the top level.
    pub name: &'static str,
    /// The keys that every job may have.
    pub keys: Vec<Key>,
    /// A key whose value selects additional keys.
    pub choice: Option<Choice>,
}

/// A set of alternatives, of which a job selects one.
#[derive(Clone, Debug)]
pub struct Choice {
    /// The key that selects the alternative.
    pub key: Key,
    /// The alternatives, whose names are the key's valid values.
    pub alternatives: Vec<Alternative>,
}

/// One value of a choice, with the keys that it enables.
#[derive(Clone, Copy, Debug)]
pub struct Alternative {
    /// The name used in job files.
    pub name: &'static str,
    /// The keys that apply to this alternative.
    pub keys: &'static [Key],
}

impl Choice {
    /// Returns the names of all alternatives.
    pub fn names(&self) -> impl Iterator<Item = &'static str> {
        self.alternatives.iter().map(|alternative| alternative.name)
    }

    /// Returns the names of the alternatives that have the key `name`.
    pub(super) fn owners(&self, name: &str) -> Vec<&'static str> {
        let has_key =
            |alternative: &&Alternative| alternative.keys.iter().any(|key| key.name == name);
        self.alternatives
            .iter()
            .filter(has_key)
            .map(|alternative| alternative.name)
            .collect()
    }
}

impl Section {
    /// Iterates over all keys, including those of every alternative. A key shared by several
    /// alternatives appears once for each.
    pub(super) fn all_keys(&self) -> impl Iterator<Item = &Key> {
        let choice = self.choice.iter();
        let chosen = choice.flat_map(|choice| {
            let keys = choice
                .alternatives
                .iter()
                .flat_map(|alternative| alternative.keys);
            std::iter::once(&choice.key).chain(keys)
        });
        self.keys.iter().chain(chosen)
    }

    /// Returns the names of all keys, without duplicates.
    pub(super) fn names(&self) -> Vec<&'static str> {
        let mut names = Vec::new();
        for key in self.all_keys() {
            if !names.contains(&key.name) {
                names.push(key.name);
            }
        }
        names
    }

    /// Fills in the defaults of keys that were added after a job was stored, which preserves the
    /// job's behaviour.
    pub fn complete(&self, table: &mut Table) {
        let choice = self.choice.iter();
        let chosen = choice.flat_map(|choice| {
            let name = table.get(self.path(choice.key.name)).map(str::to_owned);
            let alternatives = choice.alternatives.iter();
            let selected =
                alternatives.filter(move |alternative| Some(alternative.name) == name.as_deref());
            selected.flat_map(|alternative| alternative.keys)
        });
        let keys: Vec<&Key> = self.keys.iter().chain(chosen).collect();
        for key in keys {
            let path = self.path(key.name);
            if let (Default::Value(_), None, true) =
                (key.default, table.get(&path), key.is_added_later)
            {
                table.set(&path, key.default.value(), Affects::Nothing);
            }
        }
    }

    /// Returns the path of a key, such as `model.layers`.
    pub(super) fn path(&self, name: &str) -> String {
        match self.name {
            "" => name.to_owned(),
            section => [section, name].join("."),
        }
    }
}

impl Schema {
    /// Returns the section with this name.
    pub(super) fn section(&self, name: &str) -> Option<&Section> {
        self.sections.iter().find(|section| section.name == name)
    }

    /// Returns the names of all sections except the top level.
    pub(super) fn section_names(&self) -> Vec<&'static str> {
        let names = self.sections.iter().map(|section| section.name);
        names.filter(|name| !name.is_empty()).collect()
    }

    /// Returns all keys at `path`. Several alternatives may each define one.
    #[must_use]
    pub fn find(&self, path: &str) -> Vec<&Key> {
        let (section, name) = path.split_once('.').unwrap_or(("", path));
        let section = self.section(section).into_iter();
        // ".name" is not a valid path, even though the top-level section is named "".
        let section = section.filter(|_| !path.starts_with('.'));
        section
            .flat_map(Section::all_keys)
            .filter(|key| key.name == name)
            .collect()
    }

    /// Returns whether the schema has a key at `path`.
    #[must_use]
    pub fn has(&self, path: &str) -> bool {
        !self.find(path).is_empty()
    }

    /// Returns every key path once, in file order.
    #[must_use]
    pub fn paths(&self) -> Vec<String> {
        let section_paths = |section: &Section| {
            let names = section.names().into_iter();
            names.map(|name| section.path(name)).collect::<Vec<_>>()
        };
        self.sections.iter().flat_map(section_paths).collect()
    }

    /// Returns a valid job file template that documents every key. Optional keys are commented out
    /// and show their default, or an example if they have none.
    #[must_use]
    pub fn reference(&self) -> String {
        let mut out = String::new();
        for section in &self.sections {
            if !section.name.is_empty() {
                out.push_str(&format!("\n[{}]\n", section.name));
            }
            for key in &section.keys {
                write_key(&mut out, key, &[], &[], key.is_required());
            }
            let Some(choice) = &section.choice else {
                continue;
            };
            let chosen = choice.key.default.value();
            let is_required = choice.key.is_required();
            let names: Vec<_> = choice.names().collect();
            write_key(&mut out, &choice.key, &names, &[], is_required);
            let mut documented: Vec<&Key> = Vec::new();
            for key in choice
                .alternatives
                .iter()
                .flat_map(|alternative| alternative.keys)
            {
                if documented.contains(&key) {
                    continue;
                }
                documented.push(key);
                let owners = choice.alternatives.iter();
                let owners = owners.filter(|alternative| alternative.keys.contains(key));
                let owners: Vec<_> = owners.map(|alternative| alternative.name).collect();
                let is_required = key.is_required() && owners.contains(&chosen);
                write_key(&mut out, key, &[], &owners, is_required);
            }
        }
        out
    }
}

/// Writes a key with its description. `owners` are the alternatives that have the key, printed
/// before the description. `names` are the accepted values, printed after it.
fn write_key(out: &mut String, key: &Key, names: &[&str], owners: &[&str], is_required: bool) {
    let owners = match owners {
        [] => String::new(),
        owners => format!("{}: ", owners.join(", ")),
    };
    let names = match (names, key.kind) {
        ([], Kind::Choice { names, .. }) => names,
        (names, _) => names,
    };
    let mut about = key.about.to_owned();
    if !names.is_empty() && !about.contains('"') {
        let names: Vec<_> = names.iter().map(|name| format!("{name:?}")).collect();
        about = format!("{about} One of {}.", names.join(", "));
    }
    let comment_prefix = if is_required { "" } else { "# " };
    out.push_str(&format!(
        "# {owners}{about}\n{comment_prefix}{}\n",
        key.example_line()
    ));
}
