//! The options that request a job's resources, by setting keys of its `[workers]` section.

use clap::Args;
use muster_cluster::job::{Override, keys};
use muster_program::jobs::{quoted, string_array};

#[derive(Debug, Args)]
#[command(next_help_heading = "Resource options")]
pub(crate) struct ResourceFlags {
    /// CPU cores per rank, such as 4 or 0.5
    #[arg(long, value_name = "N")]
    cpus: Option<String>,
    /// Memory per rank, such as 16GiB
    #[arg(long, value_name = "SIZE")]
    memory: Option<String>,
    /// GPUs per rank; 0 hides all GPUs
    #[arg(long, value_name = "N")]
    gpus: Option<u32>,
    /// Place all ranks on one machine
    #[arg(long)]
    single_machine: bool,
    /// Do not run on this worker; may be repeated
    #[arg(long, value_name = "WORKER", value_delimiter = ',')]
    exclude: Vec<String>,
}

impl ResourceFlags {
    /// Returns the keys that the options set. Their values are validated with the job.
    pub(crate) fn overrides(&self) -> Vec<Override> {
        let gpus = self.gpus.map(|gpus| gpus.to_string());
        let memory = self.memory.as_deref().map(quoted);
        let single_machine = self.single_machine.then(|| "true".to_owned());
        let exclude = (!self.exclude.is_empty()).then(|| string_array(&self.exclude));
        let settings = [
            ("--cpus", keys::workers::CPUS.path(), self.cpus.clone()),
            ("--memory", keys::workers::MEMORY.path(), memory),
            ("--gpus", keys::workers::GPUS.path(), gpus),
            (
                "--single-machine",
                keys::workers::SINGLE_MACHINE.path(),
                single_machine,
            ),
            ("--exclude", keys::workers::EXCLUDE.path(), exclude),
        ];
        (settings.into_iter())
            .filter_map(|(flag, key, value)| Some(Override::for_flag(flag, key, &value?)))
            .collect()
    }
}
