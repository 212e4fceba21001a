//! Combines the results from NVML and CUDA with the environment to determine which GPUs a process
//! may use, or to explain in one sentence why it can use none.

#[cfg(feature = "cuda")]
use super::cuda;
use super::nvml;
use super::source::{Absent, Driver, Gpu, Seen, Source as _};
use super::visible::{self, Environment, Pick};

/// The GPUs of a machine, and those that this process may use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Inventory {
    /// The driver, or `None` if it is missing or not responding.
    pub driver: Option<Driver>,
    /// All GPUs on the machine that the sources report.
    pub all: Vec<Gpu>,
    /// The GPUs visible to this process, in index order.
    pub visible: Vec<Gpu>,
    /// The reason this process cannot use any GPU, or `None` if it can use one.
    pub unavailable_reason: Option<String>,
}

impl Inventory {
    /// Queries NVML and CUDA on this machine.
    #[must_use]
    pub fn of_this_machine() -> Self {
        #[cfg(feature = "cuda")]
        let cuda = cuda::Cuda.query();
        #[cfg(not(feature = "cuda"))]
        let cuda = Err(Absent::NotBuilt);
        Self::of(&nvml::Nvml.query(), &cuda, &Environment::of_this_process())
    }

    /// Builds the inventory from the NVML and CUDA results and the environment.
    #[must_use]
    pub fn of(nvml: &Result<Seen, Absent>, cuda: &Result<Seen, Absent>, env: &Environment) -> Self {
        let driver = nvml.as_ref().or(cuda.as_ref()).ok();
        let driver = driver.map(|seen| seen.driver.clone());
        let all = nvml.as_ref().or(cuda.as_ref()).ok();
        let all = all.map(|seen| seen.gpus.clone()).unwrap_or_default();
        let picked = visible::pick(env, &all);
        let seen_through_env: Vec<Gpu> = picked.picks.iter().map(|pick| pick.of(&all)).collect();
        let visible = match cuda {
            // CUDA has already applied `CUDA_VISIBLE_DEVICES`, but it ignores scheduler variables.
            Ok(seen) if env.cuda_visible_devices.is_some() || nvml.is_err() => {
                seen.gpus.iter().map(|gpu| completed(gpu, &all)).collect()
            }
            Ok(seen) => {
                let seen_as = |gpu: &Gpu| seen.gpus.iter().find(|one| bare_id(one) == bare_id(gpu));
                let seen = seen_through_env.iter().filter_map(seen_as);
                seen.map(|gpu| completed(gpu, &all)).collect()
            }
            Err(_) => seen_through_env,
        };
        let unavailable_reason =
            unavailable_reason(nvml, cuda, &visible, all.len(), picked.by.as_deref());
        Self {
            driver,
            all,
            visible,
            unavailable_reason,
        }
    }

    /// Returns the GPUs that ranks may use: the visible ones, or none if this build or machine
    /// cannot use them.
    #[must_use]
    pub fn usable(&self) -> &[Gpu] {
        match self.unavailable_reason {
            Some(_) => &[],
            None => &self.visible,
        }
    }
}

/// Merges CUDA's description of a GPU with NVML's. For a MIG instance, only CUDA has the name and
/// memory size, and only NVML has the correct UUID format.
fn completed(gpu: &Gpu, all: &[Gpu]) -> Gpu {
    let is_match = |uuid: &str| strip_kind(uuid) == bare_id(gpu);
    if let Some(whole) = all.iter().find(|whole| is_match(&whole.uuid)) {
        return whole.clone();
    }
    let mut instances = all
        .iter()
        .flat_map(|whole| whole.parts.iter().map(move |part| (whole, part)));
    let Some((whole, part)) = instances.find(|(_, part)| is_match(part)) else {
        return gpu.clone();
    };
    Gpu {
        uuid: part.clone(),
        pci: whole.pci.clone(),
        minor: whole.minor,
        is_mig: true,
        is_persistent: whole.is_persistent,
        ..gpu.clone()
    }
}

/// Returns a GPU's UUID without its type prefix, which differs between CUDA and NVML for a MIG
/// instance.
fn bare_id(gpu: &Gpu) -> &str {
    strip_kind(&gpu.uuid)
}

fn strip_kind(uuid: &str) -> &str {
    uuid.split_once('-').map_or(uuid, |(_, id)| id)
}

impl Pick {
    fn of(self, all: &[Gpu]) -> Gpu {
        let gpu = all[self.gpu].clone();
        match self.part.and_then(|part| gpu.parts.get(part).cloned()) {
            // NVML reports the memory of the whole GPU; only CUDA has that of the instance.
            Some(uuid) => Gpu { uuid, ..gpu },
            None => gpu,
        }
    }
}

/// Explains in one sentence why this process cannot use any GPU. If there are several causes,
/// reports the one closest to the hardware.
fn unavailable_reason(
    nvml: &Result<Seen, Absent>,
    cuda: &Result<Seen, Absent>,
    visible: &[Gpu],
    num_all: usize,
    hidden_by: Option<&str>,
) -> Option<String> {
    if let (Err(absent), Err(_)) = (nvml, cuda) {
        return Some(match absent {
            Absent::NoLibrary(_) => {
                "this machine has no NVIDIA driver: libnvidia-ml.so.1 was not found".to_owned()
            }
            Absent::Fails(why) => {
                format!("the NVIDIA driver on this machine is not responding: {why}")
            }
            Absent::NotBuilt => "this build cannot query GPUs".to_owned(),
        });
    }
    if num_all == 0 && visible.is_empty() {
        return Some("the NVIDIA driver on this machine reports no GPUs".to_owned());
    }
    if visible.is_empty()
        && let Some(by) = hidden_by
    {
        let all = if num_all == 1 {
            "the only GPU".to_owned()
        } else {
            format!("all {num_all} GPUs")
        };
        return Some(format!("{by} hides {all} on this machine"));
    }
    match cuda {
        Err(Absent::NotBuilt) => {
            let first = visible.first().map_or("a GPU", |gpu| gpu.name.as_str());
            let more = match visible.len() {
                0 | 1 => String::new(),
                number => format!(" and {} more", number - 1),
            };
            Some(format!(
                "this machine has {first}{more}, but this build of muster has no CUDA \
                 support: build it with `cargo build --release --features cuda`"
            ))
        }
        Err(Absent::NoLibrary(why)) => Some(format!(
            "the CUDA driver library libcuda.so.1 was not found: {why}"
        )),
        Err(Absent::Fails(why)) => Some(format!("CUDA failed to initialize: {why}")),
        Ok(_) if visible.is_empty() => {
            Some("CUDA sees none of the GPUs that the driver reports".to_owned())
        }
        Ok(_) => None,
    }
}
