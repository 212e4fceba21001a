//! Jobs that start from a saved model: their keys, and which of its parameters they take. `frozen` is the learner of
//! such a job.

mod frozen;

use std::path::Path;

use muster_trainer::chain::Chain;
use muster_trainer::checkpoint::{SavedModel, Which};
use muster_trainer::data::listed;
use muster_trainer::job::{JobSpec, Resolved, Table, TableError};
use muster_trainer::recipe::Recipe;
use muster_trainer::{Dataset, Device, Learner, LearnerError, NotFinite};

use self::frozen::Started;
use crate::families::family_of;
use crate::family::Takes;
use crate::saved::{Matched, inside};

/// Refuses what these keys must not be to each other.
pub(crate) fn judge(resolved: &mut Resolved<'_>, data_digest: &str) {
    let [from, digest, rename] = ["model.from", "model.from_digest", "model.rename"]
        .map(|key| resolved.table.get(key).is_some());
    if from && !digest && !data_digest.is_empty() {
        resolved.refuse(
            "model.from",
            "model.from needs a look at the model first; submit the job with the muster command",
        );
    }
    if rename && (!from || renamed(&resolved.table).is_none()) {
        resolved.refuse(
            "model.rename",
            "model.rename is for the layers of model.from; expected that key, \
             and pairs such as [\"0=fc1\"]",
        );
    }
}

fn texts(table: &Table, key: &str) -> Result<Vec<String>, TableError> {
    table.get(key).map_or(Ok(Vec::new()), |_| table.texts(key))
}

fn renamed(table: &Table) -> Option<Vec<(String, String)>> {
    let pair = |text: &String| {
        text.split_once('=')
            .map(|(old, new)| (old.trim().to_owned(), new.trim().to_owned()))
    };
    texts(table, "model.rename")
        .ok()?
        .iter()
        .map(pair)
        .collect()
}

/// A family's learner, as its job wants it.
pub(crate) fn started(
    learner: Box<dyn Learner>,
    recipe: &Recipe,
) -> Result<Box<dyn Learner>, LearnerError> {
    let frozen = texts(&recipe.table, "model.freeze")?;
    if frozen.is_empty() && recipe.table.get("model.from").is_none() {
        return Ok(learner);
    }
    Ok(Box::new(Started::new(learner, recipe, &frozen)?))
}

fn refused(error: impl std::fmt::Display) -> LearnerError {
    LearnerError(format!("model.from: {error}"))
}

fn chain_of(learner: &dyn Learner) -> &dyn Chain {
    learner.chain().expect("invariant: every family is a chain")
}

/// What a job takes of its saved model, if it has one.
fn taken(chain: &dyn Chain, recipe: &Recipe) -> Result<Option<Matched>, LearnerError> {
    let table = &recipe.table;
    let Some(path) = table.get("model.from") else {
        return Ok(None);
    };
    let saved = SavedModel::open(Path::new(path), Which::Best).map_err(refused)?;
    if saved.digest() != table.text("model.from_digest")? {
        return Err(refused(saved.fault(
            "it has other parameters than when the job was submitted; \
             put those back, or start over with --fresh",
        )));
    }
    let (family, layout) = (family_of(table)?, chain.layout());
    // Of a model of tokens the outputs are its embedding.
    let last = chain
        .sections()
        .last()
        .filter(|_| family.takes() != Takes::Tokens);
    let last = last.into_iter().flat_map(|section| &section.entries);
    let last: Vec<String> = last
        .map(|number| layout.entries()[*number].name.clone())
        .collect();
    let mut matched = Matched::new(
        &saved,
        family,
        layout,
        &renamed(table).unwrap_or_default(),
        &last,
    )
    .map_err(refused)?;
    if let Some(card) = &saved.card
        && card.classes
            != Dataset::load(&recipe.data)
                .map_err(refused)?
                .classes(&recipe.data)
    {
        matched.leave_out(&last);
    }
    Ok(Some(matched))
}

/// What a person should know of the parameters that a job starts with, a line each.
///
/// # Errors
/// Where the saved model does not fit the job.
pub fn remarks(spec: &JobSpec) -> Result<Vec<String>, LearnerError> {
    let recipe = Recipe::of(spec)?;
    let learner = crate::build(&recipe, Device::Cpu)?;
    let chain = chain_of(&*learner);
    let Some(matched) = taken(chain, &recipe)? else {
        return Ok(Vec::new());
    };
    let mut anew = Vec::new();
    for entry in chain.layout().entries() {
        match matched.values(entry).map(|values| NotFinite::find(&values)) {
            Some(Some(_)) => {
                return Err(refused(format!(
                    "{} holds NaN or an infinity; start from another model",
                    entry.name
                )));
            }
            Some(None) => {}
            None => anew.push(entry.name.clone()),
        }
    }
    let frozen = texts(&recipe.table, "model.freeze")?;
    if let Some(layer) = frozen
        .iter()
        .find(|layer| anew.iter().any(|name| inside(name, layer).is_some()))
    {
        return Err(LearnerError(format!(
            "model.freeze names {layer:?}, which begins anew and would stay random; leave it out"
        )));
    }
    let lists = [
        (
            "the last layer begins anew, as it has none for these classes",
            &anew,
        ),
        ("not used", &matched.unused),
    ];
    let told = lists.into_iter().filter(|(_, names)| !names.is_empty());
    Ok(told
        .map(|(what, names)| format!("model.from: {what}: {}", listed(names)))
        .collect())
}
