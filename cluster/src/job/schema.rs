//! What a job file may say: its sections, each with its keys. The one list that reading, refusing, explaining
//! and storing a job share. Which sections and keys there are is said by those who understand them.

use super::key::{Decides, Default, Key, Kind};
use super::table::Table;

/// The keys of a job file.
#[derive(Clone, Debug, Default)]
pub struct Schema {
    /// In the order in which a file is written. One without a name is the top of the file.
    pub sections: Vec<Section>,
}

/// A section of a job file.
#[derive(Clone, Debug)]
pub struct Section {
    /// Its name; empty for the top of the file.
    pub name: &'static str,
    /// The keys that every job may have.
    pub keys: Vec<Key>,
    /// A key whose value decides which others there are.
    pub choice: Option<Choice>,
}

/// Alternatives, of which a job has one.
#[derive(Clone, Debug)]
pub struct Choice {
    /// The key that says which one.
    pub key: Key,
    /// All of them, by the names that the key may have.
    pub alternatives: Vec<Alternative>,
}

/// One value of a choice, with the keys that it brings.
#[derive(Clone, Copy, Debug)]
pub struct Alternative {
    /// Its name, as a job file writes it.
    pub name: &'static str,
    /// Its keys.
    pub keys: &'static [Key],
}

impl Choice {
    /// The names of all alternatives.
    pub fn names(&self) -> impl Iterator<Item = &'static str> {
        self.alternatives.iter().map(|one| one.name)
    }

    /// Those alternatives that have a key.
    pub(super) fn owners(&self, name: &str) -> Vec<&'static str> {
        let has = |one: &&Alternative| one.keys.iter().any(|key| key.name == name);
        self.alternatives
            .iter()
            .filter(has)
            .map(|one| one.name)
            .collect()
    }
}

impl Section {
    /// Every key, whichever alternative it belongs to; one that several have comes as often.
    pub(super) fn all_keys(&self) -> impl Iterator<Item = &Key> {
        let choice = self.choice.iter();
        let chosen = choice.flat_map(|choice| {
            let keys = choice.alternatives.iter().flat_map(|one| one.keys);
            std::iter::once(&choice.key).chain(keys)
        });
        self.keys.iter().chain(chosen)
    }

    /// Their names, each once.
    pub(super) fn names(&self) -> Vec<&'static str> {
        let mut names = Vec::new();
        for key in self.all_keys() {
            if !names.contains(&key.name) {
                names.push(key.name);
            }
        }
        names
    }

    /// Fills in the keys that came after a job was stored: it does what it did before there was a choice.
    pub fn complete(&self, table: &mut Table) {
        let choice = self.choice.iter();
        let chosen = choice.flat_map(|choice| {
            let name = table.get(&self.path(choice.key.name)).map(str::to_owned);
            let alternatives = choice.alternatives.iter();
            let its = alternatives.filter(move |one| Some(one.name) == name.as_deref());
            its.flat_map(|one| one.keys)
        });
        let keys: Vec<&Key> = self.keys.iter().chain(chosen).collect();
        for key in keys {
            let path = self.path(key.name);
            if let (Default::Is(_), None, true) = (key.default, table.get(&path), key.is_later) {
                table.set(&path, key.default.value(), Decides::Nothing);
            }
        }
    }

    /// The path of a key, such as `model.layers`.
    pub(super) fn path(&self, name: &str) -> String {
        match self.name {
            "" => name.to_owned(),
            section => format!("{section}.{name}"),
        }
    }
}

impl Schema {
    /// A section by its name.
    pub(super) fn section(&self, name: &str) -> Option<&Section> {
        self.sections.iter().find(|section| section.name == name)
    }

    /// The names of the sections, without the top of the file.
    pub(super) fn section_names(&self) -> Vec<&'static str> {
        let names = self.sections.iter().map(|section| section.name);
        names.filter(|name| !name.is_empty()).collect()
    }

    /// All keys of a path: of several alternatives each may have one.
    #[must_use]
    pub fn find(&self, path: &str) -> Vec<&Key> {
        let (section, name) = path.split_once('.').unwrap_or(("", path));
        let section = self.section(section).into_iter();
        // ".name" is no path, though its section is called "".
        let section = section.filter(|section| section.path(name) == path);
        section
            .flat_map(Section::all_keys)
            .filter(|key| key.name == name)
            .collect()
    }

    /// Whether any section has a key of this path.
    #[must_use]
    pub fn has(&self, path: &str) -> bool {
        !self.find(path).is_empty()
    }

    /// Every path, each once, in the order in which a file is written.
    #[must_use]
    pub fn paths(&self) -> Vec<String> {
        let of = |section: &Section| {
            let names = section.names().into_iter();
            names.map(|name| section.path(name)).collect::<Vec<_>>()
        };
        self.sections.iter().flat_map(of).collect()
    }

    /// A job file that explains every key: a template that is valid as it stands. Keys with a default are
    /// commented out and show it, or an example where a job may do without.
    #[must_use]
    pub fn reference(&self) -> String {
        let mut out = String::new();
        for section in &self.sections {
            if !section.name.is_empty() {
                out.push_str(&format!("\n[{}]\n", section.name));
            }
            for key in &section.keys {
                explain(&mut out, key, &[], &[], key.is_written());
            }
            let Some(choice) = &section.choice else {
                continue;
            };
            let chosen = choice.key.default.value();
            let is_required = choice.key.is_written();
            let names: Vec<_> = choice.names().collect();
            explain(&mut out, &choice.key, &names, &[], is_required);
            let mut told: Vec<&Key> = Vec::new();
            for key in choice.alternatives.iter().flat_map(|one| one.keys) {
                if told.contains(&key) {
                    continue;
                }
                told.push(key);
                let owners = choice.alternatives.iter();
                let owners = owners.filter(|one| one.keys.contains(key));
                let owners: Vec<_> = owners.map(|one| one.name).collect();
                let is_written = key.is_written() && owners.contains(&chosen);
                explain(&mut out, key, &[], &owners, is_written);
            }
        }
        out
    }
}

/// Writes a key with its sentence: behind the names of the alternatives that have it, and before those that it
/// chooses from.
fn explain(out: &mut String, key: &Key, names: &[&str], owners: &[&str], is_written: bool) {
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
    let mark = if is_written { "" } else { "# " };
    out.push_str(&format!(
        "# {owners}{about}\n{mark}{}\n",
        key.example_line()
    ));
}
