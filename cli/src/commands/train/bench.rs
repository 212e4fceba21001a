//! `muster bench`: runs the first steps of a program, and reports where their time goes. The module
//! `muster._probe.profiler` times the steps inside the program.
//!
//! 1. `profile`: combines the timings of all ranks.
//! 2. `traffic`: explains the gradients that are sent after the backward pass.
//! 3. `report`: formats the result.

mod profile;
mod report;
mod traffic;

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, value_parser};
use muster_proto::event::{Event, EventKind};
use serde_json::json;

use super::trial::{Abort, Trials};
use crate::commands::sandbox::SandboxOptions;
use crate::failure::{Failure, Outcome};
use crate::jobfile::image::ImageOptions;
use crate::render::output::{eprint_line, print_lines};
use profile::Profile;

/// Measure where the time of a program's training step goes
#[derive(Debug, Args)]
#[command(
    after_help = "Example: muster bench --nproc 2 -- python train.py --lr 0.1\n\nThe program must \
     train with muster.Run or one of Muster's framework adapters, or run with --adapt. The files \
     that it writes are discarded, and its uploads and trackers are turned off.\n\nExit code: 0 \
     measured, 2 the program could not be measured, 130 interrupted."
)]
pub(crate) struct Bench {
    /// Number of steps to measure
    #[arg(long, value_name = "N", default_value_t = 30, value_parser = value_parser!(u32).range(1..))]
    steps: u32,
    /// Number of steps to run before measuring
    #[arg(long, value_name = "N", default_value_t = 10, value_parser = value_parser!(u32).range(2..))]
    warmup: u32,
    /// Measure twice: with and without PyTorch's deterministic algorithms
    #[arg(long)]
    compare_determinism: bool,
    /// Maximum time that the program may take to start, or for one step or evaluation
    #[arg(long, value_name = "SECONDS", default_value_t = 600, value_parser = value_parser!(u64).range(1..))]
    timeout: u64,
    #[command(flatten)]
    image: ImageOptions,
    #[command(flatten)]
    sandbox: SandboxOptions,
    /// Print the results as one JSON object
    #[arg(long)]
    json: bool,
    #[arg(long, hide = true)]
    group_size: Option<u32>,
    /// The program and its arguments, as in muster run
    #[arg(required = true, trailing_var_arg = true)]
    command: Vec<String>,
    #[command(flatten)]
    options: RunOptions,
}

// `muster run` validates these values, and supplies the defaults.
#[derive(Debug, Args)]
#[command(next_help_heading = "Options of muster run")]
struct RunOptions {
    /// Number of ranks: N, cpu, gpu or auto
    #[arg(long, value_name = "N")]
    nproc: Option<String>,
    /// The ranks' GPUs: auto, cuda, cpu or unmanaged
    #[arg(long)]
    device: Option<String>,
    /// Make the program's trainer fault tolerant without changing its code
    #[arg(long)]
    adapt: bool,
    /// Do not turn on deterministic algorithms on GPUs
    #[arg(long)]
    no_deterministic: bool,
    /// Number of shards
    #[arg(long, value_name = "N")]
    shards: Option<String>,
    /// OMP_NUM_THREADS for each rank
    #[arg(long, value_name = "N")]
    threads: Option<String>,
    /// Location of the training state: auto, host or device
    #[arg(long, value_name = "WHERE")]
    state_location: Option<String>,
    /// Whether ranks copy the state: auto, always or never
    #[arg(long, value_name = "WHEN")]
    copy_state: Option<String>,
    /// The all-reduce: canonical or fast
    #[arg(long, value_name = "KIND")]
    reduction: Option<String>,
    /// Interval between checkpoints
    #[arg(long, value_name = "STEPS|TIME")]
    checkpoint_every: Option<String>,
    /// Shard the optimizer state across ranks
    #[arg(long)]
    shard_optimizer: bool,
    /// Continue with a warning in place of this refusal
    #[arg(long, value_name = "NAME")]
    allow: Vec<String>,
}

impl Bench {
    pub(crate) async fn run(self) -> Outcome {
        if self.group_size.is_some() {
            return Err(Failure::bad_input(
                "muster bench does not support replica groups (--group-size); the step events of \
                 `muster run --json` have the times of each step",
            ));
        }
        let timeout = Duration::from_secs(self.timeout);
        let program = self.command.clone();
        let mut trials = Trials::new(
            "bench",
            "MUSTER_BENCH_PLAN",
            program,
            timeout,
            &self.sandbox,
            &self.image,
        )?;
        eprint_line(&format!(
            "running {} warm-up steps and measuring the next {}; changes to files are discarded",
            self.warmup, self.steps
        ));
        match self.report(&mut trials).await {
            Ok(()) => Ok(ExitCode::SUCCESS),
            Err(abort) => abort.into_outcome("benchmark"),
        }
    }

    async fn report(&self, trials: &mut Trials) -> Result<(), Abort> {
        let profile = self.measure(trials, None).await?;
        let mut object = json!(profile);
        if !self.json {
            print_lines(report::lines(&profile, self.steps));
        }
        if self.compare_determinism {
            let deterministic = !profile.program.deterministic;
            let setting = report::determinism(deterministic);
            eprint_line(&format!("running again with {setting}"));
            let other = self.measure(trials, Some(deterministic)).await?;
            if other.program.deterministic != deterministic {
                return Err(Abort::Failed(format!(
                    "it cannot run with {setting}, because it changes that setting after creating \
                     its muster.Run; call torch.use_deterministic_algorithms earlier"
                )));
            }
            object["comparison"] = json!(other);
            if !self.json {
                print_lines(report::comparison(&profile, &other));
            }
        } else if !self.json && profile.program.deterministic {
            let note = "note: --compare-determinism measures the cost of deterministic algorithms";
            print_lines([note.to_owned()]);
        }
        if self.json {
            print_lines([object.to_string()]);
        }
        Ok(())
    }

    /// Runs the program once. `deterministic` overrides its own choice.
    async fn measure(
        &self,
        trials: &mut Trials,
        deterministic: Option<bool>,
    ) -> Result<Profile, Abort> {
        trials.discard_state()?;
        let warmup = u64::from(self.warmup);
        let last_step = warmup + u64::from(self.steps);
        let plan = json!({
            "last_step": last_step,
            "deterministic": deterministic,
            // Only the package of 0.6.0 reads this.
            "measures_overlap": true,
        });
        let mut command = trials.command()?;
        command.args(self.options.arguments());
        let mut pauses_ms = BTreeMap::new();
        let on_event = |line: &str| {
            let event = serde_json::from_str::<Event>(line).map(|event| event.what);
            if let Ok(EventKind::Step {
                step,
                checkpoint_ms,
                ..
            }) = event
            {
                pauses_ms.insert(step, checkpoint_ms);
            }
        };
        let trial = trials.run(command, plan, on_event).await?;
        Profile::new(trial, &pauses_ms, &(warmup + 1..=last_step)).map_err(Abort::Failed)
    }
}

impl RunOptions {
    fn arguments(&self) -> impl Iterator<Item = String> {
        let values = [
            ("nproc", &self.nproc),
            ("device", &self.device),
            ("shards", &self.shards),
            ("threads", &self.threads),
            ("state-location", &self.state_location),
            ("copy-state", &self.copy_state),
            ("reduction", &self.reduction),
            ("checkpoint-every", &self.checkpoint_every),
        ];
        values
            .into_iter()
            .filter_map(|(name, value)| Some(format!("--{name}={}", value.as_ref()?)))
            .chain(self.adapt.then(|| "--adapt".to_owned()))
            .chain(
                self.no_deterministic
                    .then(|| "--no-deterministic".to_owned()),
            )
            .chain(self.shard_optimizer.then(|| "--shard-optimizer".to_owned()))
            .chain(self.allow.iter().map(|name| format!("--allow={name}")))
    }
}
