//! Selects the GPUs that a worker offers, and describes them to the coordinator and to ranks.

use std::str::FromStr;

use muster_proto::v1;

use super::inventory::Inventory;
use super::source::{Driver, Gpu};

/// The GPUs that a worker is configured to offer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum GpuChoice {
    /// No GPUs, even if the machine has some.
    None,
    /// All usable GPUs. On a machine without any, the worker offers only CPUs.
    #[default]
    All,
    /// The GPUs with these indices.
    Only(Vec<u32>),
}

impl FromStr for GpuChoice {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "none" => return Ok(Self::None),
            "all" => return Ok(Self::All),
            _ => {}
        }
        let mut indices = text
            .split(',')
            .map(|word| word.trim().parse::<u32>())
            .collect::<Result<Vec<_>, _>>()
            .map_err(|_| "expected none, all, or indices such as 0,2".to_owned())?;
        indices.sort_unstable();
        if indices.windows(2).any(|pair| pair[0] == pair[1]) {
            return Err("a GPU is listed twice".to_owned());
        }
        Ok(Self::Only(indices))
    }
}

/// Returns the GPUs that a worker offers, each with the index that assignments use for it.
///
/// # Errors
/// Returns an error message if the choice includes a GPU that cannot be used.
pub fn offered_gpus(inventory: &Inventory, choice: &GpuChoice) -> Result<Vec<(u32, Gpu)>, String> {
    let usable = (0u32..).zip(inventory.usable().iter().cloned());
    let indices = match choice {
        GpuChoice::None => return Ok(Vec::new()),
        GpuChoice::All => return Ok(usable.collect()),
        GpuChoice::Only(indices) => indices,
    };
    if let Some(reason) = &inventory.unavailable_reason {
        return Err(format!("cannot offer any GPU: {reason}"));
    }
    let usable: Vec<(u32, Gpu)> = usable.collect();
    let pick = |index: &u32| {
        let found = usable
            .iter()
            .find(|(usable_index, _)| usable_index == index);
        found.cloned().ok_or_else(|| {
            let count = usable.len();
            format!("there is no GPU {index}: this worker sees {count} (indices start at 0)")
        })
    };
    indices.iter().map(pick).collect()
}

/// Describes GPUs for the worker's registration. Each GPU gets a numerics class, which lists the
/// factors other than the job that affect results:
///
/// - the build, which contains or generates the kernels;
/// - the GPU model and its instruction set;
/// - the driver, which compiles the kernels.
#[must_use]
pub fn gpus_to_proto(gpus: &[(u32, Gpu)], driver: Option<&Driver>, build: &str) -> Vec<v1::Gpu> {
    let version = driver.map_or("", |driver| driver.version.as_str());
    let version = if version.is_empty() {
        "unknown"
    } else {
        version
    };
    let to_proto = |(index, gpu): &(u32, Gpu)| {
        let (major, minor) = gpu.compute;
        let class = v1::NumericsClass {
            build: build.to_owned(),
            gpu: format!(
                "{}, driver {version}, compute capability {major}.{minor}",
                gpu.name
            ),
            ..v1::NumericsClass::default()
        };
        v1::Gpu {
            index: *index,
            name: gpu.name.clone(),
            memory_bytes: gpu.memory_bytes,
            uuid: gpu.uuid.clone(),
            class: Some(class),
            programs_only: !cfg!(feature = "cuda"),
            fault: String::new(),
        }
    };
    gpus.iter().map(to_proto).collect()
}

/// Returns, for each GPU index, the `CUDA_VISIBLE_DEVICES` value that exposes only that GPU to a
/// rank. The value is the UUID, which does not depend on CUDA's device order or on the worker's own
/// environment.
pub(crate) fn uuids_by_index(inventory: &Inventory) -> Vec<String> {
    let usable = inventory.usable().iter();
    usable.map(|gpu| gpu.uuid.clone()).collect()
}

/// Returns a name for the set of GPUs that this process can open. A control group may limit it to
/// some of the machine's GPUs, as Slurm does with `--gpus-per-task`.
pub(crate) fn accessible_set(inventory: &Inventory) -> String {
    let first = inventory.all.first().map_or("", |gpu| &gpu.uuid);
    format!("{first}+{}", inventory.all.len())
}
