//! Fine-tuning: validates the `model.from` and `model.rename` keys, and selects the parameters to
//! load from the saved model. The `frozen` module wraps a [`Learner`] (the trainer's interface to a
//! model) to load those parameters and to freeze layers. `ids` matches the rows of embeddings.

mod frozen;
mod ids;

use std::collections::BTreeMap;

use muster_trainer::checkpoint::{ParameterChoice, SavedModel};
use muster_trainer::data::quoted_list;
use muster_trainer::job::{Resolved, Table, TableError, TypedKey};
use muster_trainer::recipe::Recipe;
use muster_trainer::sequential::SequentialModel;
use muster_trainer::{Dataset, Device, Learner, LearnerError, NotFinite, Objective, keys};

use self::frozen::FineTuningLearner;
use crate::families::family_of;
use crate::family::{DataInitializer, InputKind};
use crate::saved::{MatchedTensors, strip_layer_prefix};
use crate::{embedding, statistics};

/// Rejects invalid combinations of the fine-tuning keys.
pub(crate) fn validate(resolved: &mut Resolved<'_>, data_digest: &str) {
    let [has_from, has_digest, has_rename] = [
        keys::model::FROM.path(),
        keys::built_in::MODEL_DIGEST,
        keys::model::RENAME.path(),
    ]
    .map(|key| resolved.table.get(key).is_some());
    if has_from && !has_digest && !data_digest.is_empty() {
        resolved.refuse(
            keys::model::FROM,
            "the model in model.from has not been inspected; submit the job with the muster \
             command",
        );
    }
    if has_rename && (!has_from || parse_renames(&resolved.table).is_none()) {
        resolved.refuse(
            keys::model::RENAME,
            "model.rename applies to the layers of model.from; set model.from, and use \
             pairs such as [\"0=fc1\"]",
        );
    }
}

fn string_list(table: &Table, key: TypedKey<Vec<String>>) -> Result<Vec<String>, TableError> {
    table
        .get(key)
        .map_or(Ok(Vec::new()), |_| table.strings(key))
}

fn parse_renames(table: &Table) -> Option<Vec<(String, String)>> {
    let pair = |text: &String| {
        text.split_once('=')
            .map(|(old, new)| (old.trim().to_owned(), new.trim().to_owned()))
    };
    string_list(table, keys::model::RENAME)
        .ok()?
        .iter()
        .map(pair)
        .collect()
}

/// Wraps `learner` if the job sets `model.from` or `model.freeze`, or if the model has initial
/// values that depend on the data.
pub(crate) fn with_fine_tuning(
    learner: Box<dyn Learner>,
    recipe: &Recipe,
) -> Result<Box<dyn Learner>, LearnerError> {
    let frozen = string_list(&recipe.table, keys::model::FREEZE)?;
    let is_fine_tuning = !frozen.is_empty() || recipe.table.get(keys::model::FROM).is_some();
    if !is_fine_tuning && data_initializers(recipe)?.is_empty() {
        return Ok(learner);
    }
    Ok(Box::new(FineTuningLearner::new(learner, recipe, &frozen)?))
}

fn data_initializers(recipe: &Recipe) -> Result<Vec<DataInitializer>, TableError> {
    let is_regression = recipe.data.objective == Objective::Regression;
    let targets = is_regression.then_some(statistics::target_scale as DataInitializer);
    let has_ids = !embedding::features(&recipe.table).is_empty();
    let ids = has_ids.then_some(embedding::count_ids as DataInitializer);
    let initializers = [targets, ids, family_of(&recipe.table)?.data_initializer()];
    Ok(initializers.into_iter().flatten().collect())
}

/// Returns the initial values that depend on the training set, by parameter name.
fn values_from_data(recipe: &Recipe) -> Result<BTreeMap<String, Vec<f32>>, LearnerError> {
    let mut values = BTreeMap::new();
    for initializer in data_initializers(recipe)? {
        let dataset =
            Dataset::load(&recipe.data).map_err(|error| LearnerError(error.to_string()))?;
        values.extend(initializer(&recipe.table, &dataset, recipe.train.seed)?);
    }
    Ok(values)
}

fn pretrained_error(error: impl std::fmt::Display) -> LearnerError {
    LearnerError(format!("model.from: {error}"))
}

fn as_sequential(learner: &dyn Learner) -> &dyn SequentialModel {
    learner
        .as_sequential()
        .expect("invariant: every family is a sequential model")
}

/// Returns the names of the last layer's entries, and of the statistics in its section.
fn output_layer(model: &dyn SequentialModel) -> Vec<String> {
    let indices = model
        .sections()
        .last()
        .into_iter()
        .flat_map(|last| &last.entries);
    let names = indices.map(|index| model.layout().entries()[*index].name.clone());
    let names = names.filter(|name| !name.starts_with(statistics::ID_COUNTS));
    let (statistics, mut names): (Vec<_>, Vec<_>) =
        names.partition(|name| statistics::is_statistic(name));
    let layer = |name: &String| name.split('.').next().map(str::to_owned);
    let last_layer = names.last().and_then(layer);
    names.retain(|name| layer(name) == last_layer);
    [names, statistics].concat()
}

/// Opens the saved model in `model.from` and matches its tensors to the layout. Returns `None` if
/// the key is not set.
fn load_pretrained(
    model: &dyn SequentialModel,
    recipe: &Recipe,
) -> Result<Option<MatchedTensors>, LearnerError> {
    let table = &recipe.table;
    let Some(path) = &recipe.pretrained else {
        return Ok(None);
    };
    let saved = SavedModel::open(path, ParameterChoice::Best).map_err(pretrained_error)?;
    let digest = table.text(keys::built_in::MODEL_DIGEST)?;
    saved.check_digest(digest).map_err(pretrained_error)?;
    let family = family_of(table)?;
    let layout = model.layout();
    // A language model's output layer is tied to its embedding, so it cannot be reinitialized.
    // An unsupervised model has no output layer.
    let has_output_layer =
        family.takes() != InputKind::Tokens && recipe.data.objective != Objective::Unsupervised;
    let output_layer = if has_output_layer {
        output_layer(model)
    } else {
        Vec::new()
    };
    let saved_ids = saved
        .card
        .as_ref()
        .map(|card| embedding::features(&card.table()));
    let saved_layout = ids::saved_layout(layout, &saved_ids.unwrap_or_default());
    let mut matched = MatchedTensors::new(
        &saved,
        family,
        &saved_layout,
        &parse_renames(table).unwrap_or_default(),
        &output_layer,
    )
    .map_err(pretrained_error)?;
    if let Some(card) = &saved.card {
        let dataset = Dataset::load(&recipe.data).map_err(pretrained_error)?;
        let inputs = [card.inputs.as_ref(), dataset.samples().preprocessing()];
        ids::select_rows(&mut matched, [&saved_layout, layout], inputs);
        // The outputs of a regression are levels, changes, or differences from an offset or from a
        // linear path.
        let [saved_origins, origins] = inputs.map(|inputs| {
            let targets = inputs.into_iter().flat_map(|inputs| &inputs.targets);
            let offsets = Vec::from_iter(targets.filter_map(|target| target.offset));
            (
                inputs.and_then(|inputs| Some(&inputs.forecast.as_ref()?.linear_paths)),
                offsets,
            )
        });
        if saved_origins != origins
            || card.classes != dataset.classes(&recipe.data)
            || card.targets != dataset.table_stats().targets
        {
            matched.remove(&output_layer);
        }
    }
    Ok(Some(matched))
}

/// Returns notes for the user, one line each, on reinitialized layers and unused tensors of the
/// saved model.
///
/// # Errors
/// Returns an error if the saved model is incompatible with the job.
pub fn notices(recipe: &Recipe) -> Result<Vec<String>, LearnerError> {
    let learner = crate::build(recipe, Device::Cpu)?;
    let model = as_sequential(&*learner);
    let Some(matched) = load_pretrained(model, recipe)? else {
        return Ok(Vec::new());
    };
    let mut reinitialized = Vec::new();
    for entry in model.layout().entries() {
        match matched.values(entry).map(|values| NotFinite::find(&values)) {
            Some(Some(_)) => {
                return Err(pretrained_error(format!(
                    "{} contains NaN or infinity; start from a different model",
                    entry.name
                )));
            }
            Some(None) => {}
            None => reinitialized.push(entry.name.clone()),
        }
    }
    let frozen = string_list(&recipe.table, keys::model::FREEZE)?;
    if let Some(layer) = frozen.iter().find(|layer| {
        reinitialized
            .iter()
            .any(|name| strip_layer_prefix(name, layer).is_some())
    }) {
        return Err(LearnerError(format!(
            "model.freeze includes {layer:?}, which is reinitialized and would stay random; \
             remove it from the list"
        )));
    }
    let lists = [
        (
            "the last layer is reinitialized, because the saved model has none for these \
             classes",
            &reinitialized,
        ),
        ("unused tensors", &matched.unused),
    ];
    let non_empty = lists.into_iter().filter(|(_, names)| !names.is_empty());
    Ok(non_empty
        .map(|(description, names)| format!("model.from: {description}: {}", quoted_list(names)))
        .collect())
}
