//! The settings from the environment, which are read once per process.

use std::path::PathBuf;
use std::sync::LazyLock;

pub(crate) static SETTINGS: LazyLock<Settings> = LazyLock::new(Settings::from_environment);

/// The crate's documentation describes each variable.
pub(crate) struct Settings {
    /// The machine-wide index of each GPU that this process sees, by CUDA ordinal.
    pub(crate) visible_gpus: Vec<usize>,
    pub(crate) machine: usize,
    pub(crate) memory_bytes: usize,
    /// The compute capability without its dot, such as 75.
    pub(crate) architecture: u32,
    pub(crate) faults_dir: Option<PathBuf>,
    pub(crate) violations_file: Option<PathBuf>,
    pub(crate) ptx_dir: Option<PathBuf>,
    pub(crate) skips_kernels: bool,
    pub(crate) skips_waits: bool,
}

impl Settings {
    fn from_environment() -> Self {
        let path = |name| std::env::var_os(name).map(PathBuf::from);
        let number = |name: &str, default: usize| match std::env::var(name) {
            Ok(text) => (text.replace('.', "").parse())
                .unwrap_or_else(|_| panic!("{name} is not a number: {text}")),
            Err(_) => default,
        };
        let num_gpus = number("STANDIN_GPUS", 1);
        let machine = number("STANDIN_MACHINE", 0);
        Self {
            visible_gpus: match std::env::var("CUDA_VISIBLE_DEVICES") {
                Ok(list) => select_gpus(&list, machine, num_gpus),
                Err(_) => (0..num_gpus).collect(),
            },
            machine,
            memory_bytes: number("STANDIN_MEMORY_MIB", 6144) << 20,
            architecture: number("STANDIN_CAPABILITY", 75) as u32,
            faults_dir: path("STANDIN_FAULTS"),
            violations_file: path("STANDIN_VIOLATIONS"),
            ptx_dir: path("STANDIN_PTX"),
            skips_kernels: path("STANDIN_SKIP_KERNELS").is_some(),
            skips_waits: path("STANDIN_SKIP_WAITS").is_some(),
        }
    }
}

/// Applies `CUDA_VISIBLE_DEVICES`. An entry is an index or a unique prefix of a UUID, and the list
/// ends before its first invalid entry.
fn select_gpus(list: &str, machine: usize, num_gpus: usize) -> Vec<usize> {
    let find = |entry: &str| {
        let mut matches = (0..num_gpus).filter(|gpu| {
            let uuid = format!("GPU-{machine:08x}-0000-0000-0000-{:012x}", gpu + 1);
            entry.parse() == Ok(*gpu) || entry.starts_with("GPU-") && uuid.starts_with(entry)
        });
        matches.next().filter(|_| matches.next().is_none())
    };
    list.split(',').map(str::trim).map_while(find).collect()
}
