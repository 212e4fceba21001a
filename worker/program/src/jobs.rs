//! Jobs that run a user's program instead of a built-in model: their job file schema, and the
//! validation that the coordinator uses.
//!
//! Each key uses [`Affects`] to declare the effect of changing it. A [`Table`] holds a job's
//! resolved settings.

mod adapt;
mod groups;
mod image;
mod numerics;
mod scripts;
mod shards;

use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::time::Duration;

use muster_cluster::job::program_settings::{SHARDS_PATH, program_identity};
use muster_cluster::job::spec::{MAX_STEPS, StopSpec, sections, top_level};
use muster_cluster::job::{
    Affects, Error, JobDraft, JobSpec, Key, Kind, Resolved, Schema, Section, Table, TableError,
};
use muster_training::spike;

use crate::container::{Container, RUNTIME, RUNTIME_LABEL};
use crate::environment::Framework;
use crate::hang::HangPolicy;
use crate::input_record::RecordPlan;
use crate::launch::plan::LaunchPlan;
pub(crate) use adapt::shows_processes;
pub use adapt::{ADAPT_PATH, is_adapted, with_process_view_of_new_job};
pub use groups::group_conflict;
pub use image::{IMAGE_PATH, ImageSpec, MOUNTS_PATH, Mount};
pub use muster_training::spike::parse_range;
pub use numerics::{DETERMINISTIC_PATH, Numerics, with_precision_of_new_job};
pub(crate) use scripts::UNTIL_FIRST_PATH;
pub(crate) use shards::chooses_shards;
pub use shards::with_default_shards;

/// The program that a job's ranks run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProgramSpec {
    /// The program and its arguments; not empty.
    pub command: Vec<String>,
    /// The working directory.
    pub folder: PathBuf,
    /// The requirements file or uv project, relative to the folder.
    pub requirements: Option<PathBuf>,
    /// The container image, if the job has one.
    pub image: Option<ImageSpec>,
    /// The container of that image, once the rank has started it.
    pub container: Option<Container>,
    /// The parts of the launch plan that the rank has decided so far.
    pub plan: LaunchPlan,
    /// Environment variables, in addition to the worker's.
    pub variables: Vec<(String, String)>,
    /// The framework whose variables must be set, if it is not PyTorch.
    pub framework: Option<Framework>,
    /// The number of compute threads per rank, passed as `OMP_NUM_THREADS`. A job with one process
    /// per machine has no default.
    pub threads: Option<u32>,
    /// Python modules to import once for all launches; `None` selects slow imports automatically.
    pub preload: Option<Vec<String>>,
    /// The number of shards per step, if the program passes its gradients to Muster. `None` if the
    /// program manages its own state.
    pub num_shards: Option<u32>,
    /// Whether an import hook adds Muster's adapter to the program's trainer.
    pub is_adapted: bool,
    /// The settings for the arithmetic of a program that trains with `muster.Run`.
    pub numerics: Numerics,
    /// The time that a program which manages its own state may take to exit after a signal.
    pub shutdown_timeout: Duration,
    /// Whether a script's job is complete once the program of rank 0 has succeeded.
    pub ends_with_first_rank: bool,
    /// The response to a hang.
    pub hang_policy: HangPolicy,
}

/// The default of `program.shutdown_timeout_s`, the same as in torchrun.
const DEFAULT_SHUTDOWN_TIMEOUT_S: u64 = 30;

const PROGRAM_KEYS: [Key; 13] = [
    Key::of("command", Kind::TextList, "[\"python\", \"train.py\"]")
        .affects(Affects::Steps)
        .about(
            "The program that each rank runs, and its arguments. It gets its rank the same way \
             as under torchrun.",
        ),
    adapt::KEY,
    Key::of("folder", Kind::Path, "\".\"")
        .optional()
        .affects(Affects::Nothing)
        .about("The working directory; default: the directory of this file."),
    Key::of("requirements", Kind::Text, "\"requirements.txt\"")
        .optional()
        .affects(Affects::Steps)
        .about(
            "A requirements file or a uv project, relative to the program's folder, from which \
             each machine builds a virtual environment with uv; default: the worker's Python.",
        ),
    Key::of("variables", Kind::TextList, "[\"DATA=/data\"]")
        .optional()
        .affects(Affects::Steps)
        .about(
            "Environment variables, in addition to those of the worker that starts the program.",
        ),
    Key::choice("env", "framework", Framework::NAMES, "\"jax\"")
        .optional()
        .affects(Affects::Nothing)
        .about(
            "The framework whose distributed environment variables are set, in addition to \
             those of torchrun.",
        ),
    Key::integer("threads", 1, 4096, "1")
        .default_to_example()
        .affects(Affects::Steps)
        .about(
            "The value of OMP_NUM_THREADS for each rank; with workers.per_node, unset by default.",
        ),
    Key::integer("restarts", 0, 1_000_000, "3")
        .default_to_example()
        .affects(Affects::Nothing)
        .about(
            "How many times all ranks are restarted after one of them fails; the next failure \
             ends the job.",
        ),
    Key::integer("shutdown_timeout_s", 0, 86_400, "30")
        .optional()
        .affects(Affects::Nothing)
        .about(
            "Seconds that a torchrun script may take to exit after a signal, before it is \
             killed; default: 30.",
        ),
    Key::of("hang_timeout", Kind::Text, "\"5m\"")
        .optional()
        .affects(Affects::Nothing)
        .about(
            "How long ranks wait for a stuck rank, or \"off\". A torchrun script is then \
             restarted (default: only warn, after one minute). With muster.Run, that rank is \
             replaced (default: 30m; never less than 600 heartbeat timeouts).",
        ),
    Key::of("preload", Kind::TextList, "[\"torch\"]")
        .optional()
        .affects(Affects::Nothing)
        .about(
            "Python modules to import once instead of at every start; default: torch, if \
             the script imports it.",
        ),
    Key::choice(
        "copy_state",
        "program.copy_state policy",
        &["auto", "always", "never"],
        "\"auto\"",
    )
    .optional()
    .affects(Affects::Nothing)
    .about(
        "Whether ranks copy the state of muster.Run to undo a failed update and to write \
             checkpoints in the background; default: \"auto\", which with several ranks undoes \
             updates only up to 256 MiB.",
    ),
    Key::choice(
        "state_location",
        "program.state_location",
        &["auto", "host", "device"],
        "\"auto\"",
    )
    .optional()
    .affects(Affects::Nothing)
    .about(
        "Where muster.Run keeps its state and gradients: \"device\" reduces over NCCL or gloo, \
             and \"host\" copies them to the rank in every step; default: \"auto\", which is \
             \"device\" on several GPUs.",
    ),
];

const HANG_TIMEOUT_PATH: &str = "program.hang_timeout";

/// The path of the key that `--allow` sets.
pub const ALLOW_PATH: &str = "train.allow";

const ALLOW_KEY: Key = Key::of("allow", Kind::TextList, "[\"truncated-epoch\"]")
    .optional()
    .affects(Affects::Nothing)
    .about(
        "Names of refusals that become warnings, because the program is meant to train that way. \
         Each refusal states its name.",
    );

const NOT_FINITE_KEY: Key = Key::choice(
    "not_finite",
    "train.not_finite policy",
    &["skip", "stop"],
    "\"stop\"",
)
.optional()
.affects(Affects::Steps)
.about(
    "Action when a step's gradient contains NaN or infinity: \"stop\" the job or \"skip\" \
         the update; default: the not_finite argument of muster.Run.",
);

const AUDIT_PATH: &str = "train.audit_every";

const AUDIT_KEY: Key = Key::integer("audit_every", 1, MAX_STEPS, "100")
    .optional()
    .affects(Affects::Nothing)
    .about(
        "Every this many steps, recompute each shard of muster.Run on another rank and compare the \
         gradients; default: never.",
    );

/// Returns the number of steps between audits.
pub(crate) fn audit_interval(spec: &JobSpec) -> Option<u64> {
    spec.work.table.optional(AUDIT_PATH).ok().flatten()
}

const LOCATION_PATH: &str = "program.state_location";

const REDUCTION_KEY: Key = Key::choice(
    "reduction",
    "reduction",
    &["canonical", "fast"],
    "\"canonical\"",
)
.optional()
.affects(Affects::Steps)
.about(
    "How muster.Run sums gradients: \"canonical\" (the default) gives the same result for any \
         number of ranks, and \"fast\" uses the all-reduce of NCCL or gloo.",
);

/// Returns the job file schema for a program job.
#[must_use]
pub fn schema() -> &'static Schema {
    static SCHEMA: LazyLock<Schema> = LazyLock::new(|| {
        let program = Section {
            name: "program",
            keys: [
                &PROGRAM_KEYS[..],
                &scripts::KEYS,
                &image::KEYS,
                &groups::KEYS,
            ]
            .concat(),
            choice: None,
        };
        let train = Section {
            name: "train",
            keys: (shards::KEYS.into_iter())
                .chain([NOT_FINITE_KEY, ALLOW_KEY, AUDIT_KEY, REDUCTION_KEY])
                .chain(numerics::KEYS)
                .chain(spike::KEYS)
                .collect(),
            choice: None,
        };
        let program_sections = [top_level(), program, train].into_iter();
        Schema {
            sections: program_sections.chain(sections()).collect(),
        }
    });
    &SCHEMA
}

/// Whether a job file describes a program job. Returns `false` for invalid TOML, which the parser
/// reports later.
#[must_use]
pub fn is_program(text: &str) -> bool {
    let document = text.parse::<toml_edit::DocumentMut>();
    document.is_ok_and(|document| document.contains_key("program"))
}

/// Returns an array of strings in TOML syntax.
#[must_use]
pub fn string_array(strings: &[String]) -> String {
    strings.iter().collect::<toml_edit::Array>().to_string()
}

/// Quotes a string for TOML.
#[must_use]
pub fn quoted(text: &str) -> String {
    toml_edit::Value::from(text).to_string()
}

/// Validates a job file. Relative paths are resolved against `base_dir`, the absolute path of the
/// file's directory.
///
/// # Errors
/// Returns an error if a key is missing, out of range, unknown or misplaced, with one line and
/// location per problem.
pub fn check(draft: &JobDraft, base_dir: &Path) -> Result<JobSpec, Error> {
    let mut resolved = draft.resolve(schema(), base_dir);
    if resolved.is_valid() {
        adapt::resolve(&mut resolved);
        groups::resolve(&mut resolved);
        shards::resolve(&mut resolved.table);
    }
    let table = &mut resolved.table;
    if table.get("program.folder").is_none() {
        table.set("program.folder", base_dir.display(), Affects::Nothing);
    }
    let number = |table: &Table, key| table.optional::<u32>(key).ok().flatten();
    let num_ranks = number(table, "workers.max").or(number(table, "workers.min"));
    let restarts = number(table, "program.restarts");
    let num_shards = number(table, SHARDS_PATH);
    if let Some(threads) = table.remove("program.threads") {
        // The number of threads affects floating-point sums.
        let affects = match num_shards {
            Some(_) => Affects::State,
            None => threads.affects,
        };
        table.set("program.threads", threads.text, affects);
    }
    if resolved.is_valid() {
        let table = resolved.table.clone();
        resolve_state_location(&mut resolved, num_shards.is_some(), num_ranks);
        scripts::resolve(&mut resolved, num_shards.is_some());
        image::validate(&mut resolved);
        spike::validate(&mut resolved);
        let run_keys = spike::KEYS.into_iter().chain([AUDIT_KEY]);
        for Key { name, .. } in run_keys.chain(numerics::KEYS) {
            let path = format!("train.{name}");
            if num_shards.is_none() && table.get(&path).is_some() {
                let message = format!(
                    "{name} applies only to muster.Run: set train.logical_shards, or remove {name}"
                );
                resolved.refuse(&path, message);
            }
        }
        if table.get("workers.partition") != Some("whole") {
            let message = "each rank of a program holds the whole model: remove partition";
            resolved.refuse("workers.partition", message);
        }
        if let Some(Err(expected)) = table.get(HANG_TIMEOUT_PATH).map(str::parse::<HangPolicy>) {
            resolved.refuse(HANG_TIMEOUT_PATH, format!("hang_timeout: {expected}"));
        }
        let command = table.strings("program.command").unwrap_or_default();
        if command.first().is_none_or(String::is_empty) || has_nul(&command) {
            let message = "command is empty or contains a NUL byte; specify the program and its \
                 arguments, e.g. command = [\"python\", \"train.py\"]";
            resolved.refuse("program.command", message);
        }
        let variables = table.strings("program.variables").unwrap_or_default();
        for (number, variable) in (1..).zip(variables) {
            if variable
                .split_once('=')
                .is_none_or(|(name, _)| name.is_empty())
                || variable.contains('\0')
            {
                // The entry is not quoted, because it may be a secret.
                let message = format!(
                    "entry {number} of variables is not a valid variable; write \"NAME=value\""
                );
                resolved.refuse("program.variables", message);
            }
        }
    }
    let identity = program_identity(&resolved.table);
    // The program decides when training ends.
    let stop = StopSpec::Steps(MAX_STEPS);
    let num_shards_or_ranks = num_shards.or(num_ranks).unwrap_or(1);
    let mut spec = JobSpec::new(resolved, num_shards_or_ranks, stop, identity)?;
    spec.restarts = restarts.filter(|_| num_shards.is_none());
    if spec.table().get(IMAGE_PATH).is_some() {
        let labels = &mut spec.queue.labels;
        labels.insert(RUNTIME_LABEL.to_owned(), RUNTIME.to_owned());
    }
    Ok(spec)
}

/// Sets `program.state_location` to `device` if another setting needs it, and to `auto` if it
/// depends on where the program puts its model. Otherwise the key is absent.
fn resolve_state_location(resolved: &mut Resolved<'_>, has_shards: bool, num_ranks: Option<u32>) {
    let location = resolved.table.remove(LOCATION_PATH).map(|entry| entry.text);
    let location = location.as_deref();
    let mut needs_device = location == Some("device");
    for (path, default) in [
        ("workers.redundancy", "full"),
        ("train.reduction", "canonical"),
    ] {
        if resolved.table.get(path).is_none_or(|text| text == default) {
            continue;
        }
        needs_device = true;
        let (_, key) = path.split_once('.').unwrap_or_default();
        let problem = match (has_shards, location) {
            (false, _) => "applies only to muster.Run: set train.logical_shards",
            (true, Some("host")) => "needs the state on the device: remove program.state_location",
            (true, _) => continue,
        };
        resolved.refuse(path, format!("{key} {problem}, or remove {key}"));
    }
    // Programs reduce a state on the device over NCCL or gloo, which Muster cannot encrypt.
    if has_shards && resolved.table.get("workers.encrypt") == Some("true") {
        if needs_device {
            let message = "a state on the device is reduced over NCCL or gloo, which are not \
                 encrypted; remove encrypt, or remove state_location, redundancy and reduction";
            resolved.refuse("workers.encrypt", message);
        }
        return;
    }
    let may_have_gpus = resolved.table.get("workers.device") != Some("cpu");
    let may_use_device = location != Some("host") && may_have_gpus && num_ranks > Some(1);
    if has_shards && (needs_device || may_use_device) {
        let location = if needs_device { "device" } else { "auto" };
        (resolved.table).set(LOCATION_PATH, location, Affects::Nothing);
    }
}

fn has_nul(strings: &[String]) -> bool {
    strings.iter().any(|text| text.contains('\0'))
}

/// Returns the strings of an optional array.
fn optional_strings(table: &Table, key: &str) -> Result<Option<Vec<String>>, TableError> {
    let is_set = table.get(key).is_some();
    is_set.then(|| table.strings(key)).transpose()
}

impl ProgramSpec {
    /// Returns the value that the job gives to an environment variable.
    #[must_use]
    pub fn variable(&self, name: &str) -> Option<&str> {
        let (_, value) = self.variables.iter().rfind(|(other, _)| other == name)?;
        Some(value)
    }

    /// Returns the job's program, or `None` if the job trains a built-in model.
    ///
    /// # Errors
    /// Returns an error if the table was created by an incompatible build.
    pub fn from_table(table: &Table) -> Result<Option<Self>, TableError> {
        if table.get("program.command").is_none() {
            return Ok(None);
        }
        let variables = optional_strings(table, "program.variables")?.unwrap_or_default();
        let pairs = variables.iter().map(|variable| {
            let (name, value) = variable.split_once('=')?;
            Some((name.to_owned(), value.to_owned()))
        });
        let pairs: Option<Vec<_>> = pairs.collect();
        let framework = table.get("program.env").map(|name| {
            let framework = Framework::from_name(name);
            framework.ok_or_else(|| table.unknown("program.env", "a framework of this build"))
        });
        let shutdown_timeout_s = table.optional("program.shutdown_timeout_s")?;
        Ok(Some(Self {
            command: table.strings("program.command")?,
            folder: table.value("program.folder")?,
            requirements: table.get("program.requirements").map(PathBuf::from),
            image: ImageSpec::from_table(table)?,
            container: None,
            plan: LaunchPlan {
                record: RecordPlan::from_table(table),
                allowed: optional_strings(table, ALLOW_PATH)?.unwrap_or_default(),
                ..LaunchPlan::default()
            },
            variables: pairs.ok_or_else(|| table.unknown("program.variables", "NAME=value"))?,
            framework: framework.transpose()?,
            threads: table.optional("program.threads")?,
            preload: optional_strings(table, "program.preload")?,
            num_shards: table.optional(SHARDS_PATH)?,
            is_adapted: is_adapted(table),
            numerics: Numerics::from_table(table)?,
            ends_with_first_rank: table.get(UNTIL_FIRST_PATH) == Some("true"),
            hang_policy: table.optional(HANG_TIMEOUT_PATH)?.unwrap_or_default(),
            shutdown_timeout: Duration::from_secs(
                shutdown_timeout_s.unwrap_or(DEFAULT_SHUTDOWN_TIMEOUT_S),
            ),
        }))
    }
}

#[cfg(test)]
mod tests;
