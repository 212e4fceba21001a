//! Jobs that train one of the families: what their files may say, and the check that a coordinator is given.

use std::path::Path;
use std::sync::LazyLock;

use muster_trainer::job::spec::{JobSpec, Partition, sections, top};
use muster_trainer::job::{Decides, Error, JobDraft, Resolved, Schema, Table, TableError};
use muster_trainer::recipe::{self, Precision, Recipe, Recompute, judge_stop};
use muster_trainer::{Submission, schedule};

use crate::families::{self, family_of};
use crate::family::{Family, SampleShape, Size, Takes, Unfit};
use crate::limits;

/// What a job file may say.
#[must_use]
pub fn schema() -> &'static Schema {
    static SCHEMA: LazyLock<Schema> = LazyLock::new(|| {
        let [data, train, optimizer, schedule] = recipe::sections();
        let work = [top(), families::section(), data, train, optimizer, schedule];
        Schema {
            sections: work.into_iter().chain(sections()).collect(),
        }
    });
    &SCHEMA
}

/// Understands a submission. `known` is the job of that name that is there: where the same is wanted of the same
/// data file, it is read as that job reads it, since a later build may find out more of a file.
///
/// # Errors
/// As [`check`].
pub fn understand(submission: &Submission, known: Option<&JobSpec>) -> Result<JobSpec, Error> {
    let draft = JobDraft::parse(schema(), &submission.draft, "the submitted job", "", &[])?;
    let (base_dir, digest) = (&submission.base_dir, &submission.data_digest);
    let mut spec = check_reading(&draft, base_dir, digest, None)?;
    if let Some(known) = known.map(|known| &known.work.table)
        && let Some(reading) = known.get("data.reading")
        && spec.work.table.get("data.reading") != Some(reading)
    {
        let as_known = check_reading(&draft, base_dir, digest, Some(reading))?;
        let new = &as_known.work.table;
        let changes = known.changed(new);
        let is_same_data = !changes.iter().any(|change| change.key.starts_with("data."));
        if is_same_data && muster_trainer::data::wants(known) == muster_trainer::data::wants(new) {
            spec = as_known;
        }
    }
    spec.owner.clone_from(&submission.owner);
    Ok(spec)
}

/// Understands a job file. Relative paths are taken from `base_dir`, the file's folder, an absolute path;
/// `data_digest` is the BLAKE3 of the data file, in hex, or empty where nobody has looked at it yet.
///
/// # Errors
/// What is missing, out of range, unknown, at the wrong place or at odds with another value, each as one line
/// with its place.
pub fn check(draft: &JobDraft, base_dir: &Path, data_digest: &str) -> Result<JobSpec, Error> {
    check_reading(draft, base_dir, data_digest, None)
}

fn check_reading(
    draft: &JobDraft,
    base_dir: &Path,
    data_digest: &str,
    reading: Option<&str>,
) -> Result<JobSpec, Error> {
    let mut resolved = draft.resolve(schema(), base_dir);
    // Refused alone: keys that only the other form of data has may be missing, too.
    if let Some(fault) = fault_of_format(&resolved.table) {
        return Err(Error::new(&draft.place("data.format"), fault));
    }
    judge_stop(&mut resolved);
    crate::start::judge(&mut resolved, data_digest);
    muster_trainer::data::judge(&mut resolved, data_digest);
    if !resolved.is_sound() {
        return Err(refusals(resolved));
    }
    let table = &mut resolved.table;
    table.set("data.digest", data_digest, Decides::State);
    if let Some(reading) = reading {
        let decides = if reading.is_empty() {
            Decides::Nothing
        } else {
            Decides::State
        };
        table.set("data.reading", reading, decides);
    }
    let broken = |error: &dyn std::fmt::Display| Error::new("the job", error);
    let family = family_of(table).map_err(|error| broken(&error))?;
    if let Some(context) = family.context(table).map_err(|error| broken(&error))? {
        table.set("data.shape", format!("[{context}]"), Decides::Nothing);
    }
    schedule::spell_out(&mut resolved.table);
    let recipe = Recipe::read(&resolved.table).map_err(|error| broken(&error))?;
    offers(family, &recipe, &mut resolved);
    recipe.judge(&mut resolved);
    if resolved.table.get("workers.partition") != Some(Partition::Whole.name())
        && recipe.train.audit_every.is_some()
    {
        let message = "a second rank computes a whole contribution for it, which no rank of a divided model \
                       has; remove audit_every, or write partition = \"whole\"";
        resolved.refuse("train.audit_every", message);
    }
    if resolved.is_sound()
        && let Err(unfit) =
            size(&recipe).and_then(|size| limits::check(size, recipe.train.samples_per_shard()))
    {
        resolved.refuse(unfit.key, unfit.message);
    }
    JobSpec::new(
        resolved,
        recipe.train.logical_shards,
        recipe.train.stop,
        recipe.identity,
    )
}

/// Refuses a stored job that has a key which decides its bits and which this build does not know: a later build
/// understood it.
pub(crate) fn check_known(table: &Table) -> Result<(), TableError> {
    let decides = |decides| matches!(decides, Decides::State | Decides::Steps);
    let mut deciding = table.iter().filter(|(_, entry)| decides(entry.decides));
    let unknown = deciding.find(|(key, _)| *key != "data.digest" && !schema().has(key));
    match unknown {
        Some((key, _)) => Err(table.unknown(key, "no such key")),
        None => Ok(()),
    }
}

fn refusals(resolved: Resolved<'_>) -> Error {
    resolved.finish().err().unwrap_or_default()
}

/// Why a family does not learn from data of a format. `None` where it does, and where one of the two is unknown,
/// which is refused by itself.
fn fault_of_format(table: &Table) -> Option<String> {
    let family = family_of(table).ok()?;
    let format = table.get("data.format")?;
    let is_tokens = muster_trainer::data::is_tokens(table).ok()?;
    let takes_tokens = family.takes() == Takes::Tokens;
    if is_tokens == takes_tokens {
        return None;
    }
    let family = family.name();
    let expected = match takes_tokens {
        true => format!("a {family:?} learns from tokens: write format = \"text\" or \"tokens\""),
        false => {
            "it needs rows of features: write format = \"csv\", or family = \"gpt\"".to_owned()
        }
    };
    Some(format!(
        "family {family:?} cannot use format = {format:?}; {expected}"
    ))
}

/// Refuses ways of computing that a family does not have.
fn offers(family: &dyn Family, recipe: &Recipe, resolved: &mut Resolved<'_>) {
    if family.has_precisions() {
        return;
    }
    let others = families::FAMILIES.iter();
    let others = others.filter(|family| family.has_precisions());
    let others: Vec<_> = others
        .map(|family| format!("{:?}", family.name()))
        .collect();
    let (name, others) = (family.name(), others.join(" and "));
    let mut refuse = |key: &str, default: &str| {
        let value = resolved
            .table
            .get(&format!("train.{key}"))
            .unwrap_or_default();
        let message = format!("{key} = {value:?} is not offered by family {name:?}");
        let expected = format!("only {others} has it: write {key} = {default:?}");
        resolved.refuse(&format!("train.{key}"), format!("{message}; {expected}"));
    };
    if recipe.train.precision != Precision::F32 {
        refuse("precision", "f32");
    }
    if recipe.train.recompute != Recompute::None {
        refuse("recompute", "none");
    }
}

/// How large the model of a job becomes.
fn size(recipe: &Recipe) -> Result<Size, Unfit> {
    let samples = SampleShape::of(recipe);
    limits::check_samples(&samples)?;
    family_of(&recipe.table)?.size(&recipe.table, &samples)
}

impl SampleShape {
    /// What a job says of its samples.
    #[must_use]
    pub fn of(recipe: &Recipe) -> Self {
        Self {
            shape: recipe
                .data
                .shape
                .iter()
                .map(|&size| size as usize)
                .collect(),
            num_classes: recipe.data.num_classes as usize,
        }
    }
}

/// About how much memory a rank of a whole model needs on processors, while it trains and a checkpoint is written: a guess that
/// says how many ranks a machine has room for, and refuses nothing.
#[must_use]
pub fn rank_bytes(spec: &JobSpec) -> u64 {
    /// The program, its threads and what they allocate whatever the model is.
    const PROGRAM: u64 = 56 << 20;
    /// Parameters, the gradient of a shard as its layers make it and as one vector, sums that are held
    /// and received, and copies for a checkpoint and for who follows.
    const NUM_VECTORS: u64 = 13;
    let Ok(recipe) = Recipe::of(spec) else {
        return PROGRAM;
    };
    // A checkpoint has a copy of them.
    let of_optimizer = 2 * recipe.optimizer.rule.vectors().len() as u64;
    let num_vectors = NUM_VECTORS + of_optimizer + 2 * u64::from(recipe.train.selection.is_some());
    let num_parameters = size(&recipe).map_or(0, |size| size.num_parameters);
    let vectors = num_parameters.saturating_mul(4 * num_vectors);
    vectors.saturating_add(PROGRAM)
}

#[cfg(test)]
mod tests;
