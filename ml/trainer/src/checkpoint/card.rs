//! What a file says of the model in it: all that is needed to use it, as JSON. Keys are only ever added.

use std::collections::BTreeMap;

use muster_cluster::job::{Decides, Table};
use muster_data::formats::csv::{Fill, Preparation};
use serde::{Deserialize, Serialize};

use crate::arena::Layout;
use crate::best::Score;
use crate::data::Dataset;
use crate::recipe::Recipe;

/// The description of a model.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Card {
    /// Of this description.
    pub version: u32,
    /// The name of its family.
    pub family: String,
    /// The keys of the job that made it, its family's options among them.
    pub settings: BTreeMap<String, String>,
    /// The shape of a sample.
    pub shape: Vec<usize>,
    /// The names of the classes, in the order of the outputs; none for tokens.
    pub classes: Vec<String>,
    /// How many tokens there are, for a model of tokens.
    pub vocabulary: Option<u32>,
    /// How rows become samples.
    pub inputs: Option<Preparation>,
    /// The shapes of the parameters by their names, as Muster has both.
    pub parameters: BTreeMap<String, Vec<usize>>,
    /// Whether the file has them as PyTorch does instead.
    pub pytorch: bool,
    /// How many steps they have seen.
    pub step: u64,
    /// Their evaluation, if there was one.
    pub metrics: Option<Score>,
    /// The best evaluation up to them, where the job keeps its parameters.
    pub best: Option<Score>,
}

impl Card {
    /// Its key in the metadata.
    pub(super) const KEY: &str = "model";
    const VERSION: u32 = 1;

    /// That of a job before its first step; `None` for a learner of no family.
    pub(crate) fn of(recipe: &Recipe, dataset: &Dataset, layout: &Layout) -> Option<Self> {
        let (table, data) = (&recipe.table, &recipe.data);
        let vocabulary = data.format.is_tokens().then_some(data.num_classes);
        // New rows may lack values, though the job's own lacked none.
        let wanted = table.get("data.missing").and_then(|text| match text {
            "mean" => Some(Fill::Mean),
            "drop" => Some(Fill::Drop),
            number => number.parse().ok().map(Fill::Value),
        });
        let inputs = dataset.samples().preparation().cloned();
        Some(Self {
            version: Self::VERSION,
            family: table.get("model.family")?.to_owned(),
            settings: table
                .iter()
                .map(|(key, entry)| (key.to_owned(), entry.text.clone()))
                .collect(),
            shape: data.shape.iter().map(|size| *size as usize).collect(),
            classes: dataset.classes(data),
            vocabulary,
            inputs: inputs.map(|inputs| Preparation {
                missing: inputs.missing.or(wanted),
                ..inputs
            }),
            parameters: layout
                .entries()
                .iter()
                .map(|entry| (entry.name.clone(), entry.shape.clone()))
                .collect(),
            pytorch: false,
            step: 0,
            metrics: None,
            best: None,
        })
    }

    /// The settings, to be read as those of a job are.
    #[must_use]
    pub fn table(&self) -> Table {
        let mut table = Table::default();
        for (key, text) in &self.settings {
            table.set(key, text, Decides::Nothing);
        }
        table
    }

    pub(super) fn to_json(&self) -> String {
        serde_json::to_string(self).expect("numbers and texts are always JSON")
    }

    pub(super) fn of_json(text: &str) -> Result<Self, String> {
        let damaged = |what: &dyn std::fmt::Display| {
            format!("its description is damaged ({what}); copy or export it anew")
        };
        let json: serde_json::Value =
            serde_json::from_str(text).map_err(|error| damaged(&error))?;
        if let Some(version) = json["version"]
            .as_u64()
            .filter(|version| *version > Self::VERSION.into())
        {
            return Err(format!(
                "its description has version {version}, expected {}; use a later muster",
                Self::VERSION
            ));
        }
        let card: Self = serde_json::from_value(json).map_err(|error| damaged(&error))?;
        match card.inputs.as_ref().is_none_or(Preparation::is_sound) {
            true => Ok(card),
            false => Err(damaged(&"its inputs contradict each other")),
        }
    }
}
