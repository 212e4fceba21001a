//! Chooses the number of ranks of a local run and assigns their GPUs. Each rank gets its own
//! worker, so that ranks fail independently. The decision uses only the inventory passed in and
//! performs no IO.

use std::num::NonZero;

use muster_cluster::device::DeviceSpec;
use muster_cluster::job::spec::WorkersSpec;
use muster_worker::devices::Inventory;

/// The number of ranks of a run, and the GPUs of its workers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Allocation {
    /// The number of ranks, not counting spares.
    pub ranks: u32,
    /// The GPU index of each worker, or empty if the ranks run on the CPU.
    pub gpus: Vec<u32>,
    /// A warning for the user, in one sentence.
    pub warning: Option<String>,
}

/// The command-line options that affect the number of ranks.
#[derive(Clone, Copy, Debug)]
pub struct RankOptions {
    /// The requested number of ranks, or `None` to derive it from the job and the machine.
    pub ranks: Option<u32>,
    /// The number of ranks that share one GPU.
    pub per_gpu: NonZero<u32>,
    /// The number of identical machines in the run. If there are several, a CPU job defaults to one
    /// rank per machine.
    pub machines: u32,
    /// The number of GPUs on all machines together, if there are several.
    pub total_gpus: Option<u32>,
}

/// Allocates this machine's devices to a job with these `[workers]` settings.
///
/// # Errors
/// Returns an error, with a suggested fix, if the job needs GPUs that this machine does not have.
pub fn allocate(
    workers: &WorkersSpec,
    RankOptions {
        ranks: requested,
        per_gpu,
        machines,
        total_gpus,
    }: RankOptions,
    cores: u32,
    probe_gpus: impl FnOnce() -> Inventory,
) -> Result<Allocation, String> {
    let clamp_to_job = |number: u32| number.clamp(workers.min, workers.max.max(workers.min));
    let on_cpu = |warning| Allocation {
        ranks: requested.unwrap_or(clamp_to_job(if machines > 1 { machines } else { cores })),
        gpus: Vec::new(),
        warning,
    };
    let device = workers.device;
    if device.is_cpu() {
        return Ok(on_cpu(None));
    }
    let inventory = probe_gpus();
    let num_gpus = u32::try_from(inventory.usable().len()).unwrap_or(u32::MAX);
    let total_gpus = total_gpus.filter(|_| num_gpus > 0).unwrap_or(num_gpus);
    let num_slots = total_gpus.saturating_mul(per_gpu.get());
    // The command line may ask for fewer ranks than the file's minimum.
    let min = requested.map_or(workers.min, |requested| workers.min.min(requested));
    let unavailable_reason = inventory.unavailable_reason.as_deref();
    match device {
        DeviceSpec::Cpu => Ok(on_cpu(None)),
        DeviceSpec::Auto if num_slots < min.max(1) => {
            let reason = match unavailable_reason {
                Some(reason) => reason.to_owned(),
                None => format!(
                    "this machine has {}, but {min} are needed",
                    format_gpu_count(num_gpus)
                ),
            };
            Ok(on_cpu(Some(format!("training on the CPU: {reason}"))))
        }
        DeviceSpec::Cuda(index) if unavailable_reason.is_some() => Err(format!(
            "workers.device is \"{}\", but {}; set workers.device = \"cpu\" to train on the \
             CPU, or \"auto\" to use whatever is available",
            DeviceSpec::Cuda(index),
            unavailable_reason.unwrap_or_default()
        )),
        DeviceSpec::Cuda(Some(index)) if index >= num_gpus => Err(format!(
            "workers.device is \"{device}\", but this machine has {}, numbered from 0",
            format_gpu_count(num_gpus)
        )),
        DeviceSpec::Cuda(Some(index)) => {
            let ranks = requested.unwrap_or(min);
            if ranks > 1 {
                return Err(format!(
                    "workers.device is \"{device}\", which selects one GPU per machine, but \
                     {ranks} ranks were requested on this one; set workers.device = \
                     \"cuda\", or run one rank"
                ));
            }
            Ok(Allocation {
                ranks,
                gpus: vec![index],
                warning: None,
            })
        }
        DeviceSpec::Cuda(None) | DeviceSpec::Auto => {
            let ranks = requested.unwrap_or(clamp_to_job(num_slots));
            if ranks > num_slots {
                let sharing = match per_gpu.get() {
                    1 => "one per GPU".to_owned(),
                    per_gpu => format!("{per_gpu} per GPU"),
                };
                return Err(format!(
                    "{ranks} GPU ranks were requested, {sharing}, but this machine has {}; run \
                     fewer with --nproc, or lower workers.min",
                    format_gpu_count(num_gpus)
                ));
            }
            let spares = workers.spares.min(num_slots - ranks);
            Ok(Allocation {
                ranks,
                gpus: (0..ranks + spares).map(|slot| slot % num_gpus).collect(),
                warning: None,
            })
        }
    }
}

/// Formats a GPU count for messages.
fn format_gpu_count(num_gpus: u32) -> String {
    match num_gpus {
        1 => "1 usable GPU".to_owned(),
        num_gpus => format!("{num_gpus} usable GPUs"),
    }
}

#[cfg(test)]
mod tests {
    use muster_cluster::job::spec::{Partition, Redundancy};
    use muster_worker::devices::Gpu;

    use super::*;

    fn job(device: &str, min: u32, max: u32, spares: u32) -> WorkersSpec {
        WorkersSpec {
            min,
            max,
            spares,
            redundancy: Redundancy::Full,
            partition: Partition::Unpartitioned,
            device: device.parse().unwrap(),
        }
    }

    fn machine(num_gpus: usize) -> Inventory {
        let gpus = vec![Gpu::default(); num_gpus];
        Inventory {
            driver: None,
            all: gpus.clone(),
            visible: gpus,
            unavailable_reason: (num_gpus == 0)
                .then(|| "this machine has no NVIDIA driver".to_owned()),
            is_for_programs_only: false,
        }
    }

    /// Returns the rank count and GPUs of a run, or the error, on an eight-core machine.
    fn allocate_on(
        job: &WorkersSpec,
        requested: Option<u32>,
        num_gpus: usize,
    ) -> Result<(u32, Vec<u32>), String> {
        let allocation = allocate(job, ranks(requested), 8, || machine(num_gpus))?;
        Ok((allocation.ranks, allocation.gpus))
    }

    fn ranks(ranks: Option<u32>) -> RankOptions {
        RankOptions {
            ranks,
            per_gpu: NonZero::<u32>::MIN,
            machines: 1,
            total_gpus: None,
        }
    }

    #[test]
    fn ranks_can_share_a_gpu() {
        let shared = |job: &WorkersSpec, ranks, per_gpu, num_gpus| {
            let per_gpu = NonZero::new(per_gpu).unwrap();
            let options = RankOptions {
                ranks,
                per_gpu,
                machines: 1,
                total_gpus: None,
            };
            let allocation = allocate(job, options, 8, || machine(num_gpus))?;
            Ok::<_, String>((allocation.ranks, allocation.gpus))
        };
        let cuda = job("cuda", 1, 8, 1);
        assert_eq!(shared(&cuda, Some(2), 3, 1), Ok((2, vec![0, 0, 0])));
        assert_eq!(shared(&cuda, Some(3), 2, 2), Ok((3, vec![0, 1, 0, 1])));
        assert_eq!(
            shared(&job("auto", 2, 8, 0), None, 2, 1),
            Ok((2, vec![0, 0]))
        );
        let error = shared(&cuda, Some(3), 2, 1).unwrap_err();
        assert!(
            error.contains("3 GPU ranks were requested, 2 per GPU"),
            "{error}"
        );
    }

    #[test]
    fn cpu_job_does_not_probe_gpus() {
        let probe_gpus = || panic!("a CPU job must not probe GPUs");
        let allocation = allocate(&job("cpu", 1, 4, 0), ranks(None), 8, probe_gpus).unwrap();
        assert_eq!((allocation.ranks, allocation.gpus), (4, Vec::new()));
    }

    #[test]
    fn gpu_job_gets_one_gpu_per_rank_and_the_rest_for_spares() {
        let cuda = job("cuda", 1, 8, 2);
        assert_eq!(allocate_on(&cuda, None, 4), Ok((4, vec![0, 1, 2, 3])));
        assert_eq!(allocate_on(&cuda, Some(2), 4), Ok((2, vec![0, 1, 2, 3])));
        assert_eq!(allocate_on(&cuda, Some(3), 4), Ok((3, vec![0, 1, 2, 3])));
        assert_eq!(allocate_on(&cuda, Some(1), 8), Ok((1, vec![0, 1, 2])));
        assert_eq!(
            allocate_on(&job("cuda", 1, 2, 0), None, 4),
            Ok((2, vec![0, 1]))
        );
        let error = allocate_on(&cuda, Some(5), 4).unwrap_err();
        assert!(error.contains("this machine has 4 usable GPUs"), "{error}");
        let error = allocate_on(&job("cuda", 2, 8, 0), None, 1).unwrap_err();
        assert!(
            error.contains("2 GPU ranks") && error.contains("has 1 usable GPU;"),
            "{error}"
        );
        assert_eq!(
            allocate_on(&job("cuda", 2, 8, 0), Some(1), 1),
            Ok((1, vec![0]))
        );
    }

    #[test]
    fn gpu_job_without_gpus_is_rejected_with_the_reason() {
        for device in ["cuda", "cuda:0"] {
            let error = allocate_on(&job(device, 1, 8, 0), None, 0).unwrap_err();
            assert!(error.contains("has no NVIDIA driver"), "{error}");
            assert!(error.contains("workers.device = \"cpu\""), "{error}");
        }
    }

    #[test]
    fn job_pinned_to_a_gpu_index_gets_one_rank_per_machine() {
        let pinned = job("cuda:1", 1, 8, 3);
        assert_eq!(allocate_on(&pinned, None, 4), Ok((1, vec![1])));
        let error = allocate_on(&pinned, None, 1).unwrap_err();
        assert!(error.contains("numbered from 0"), "{error}");
        let error = allocate_on(&pinned, Some(2), 4).unwrap_err();
        assert!(error.contains("one GPU per machine"), "{error}");
        assert!(allocate_on(&job("cuda:1", 2, 8, 0), None, 4).is_err());
    }

    #[test]
    fn auto_prefers_gpus_and_explains_a_cpu_fallback() {
        let auto = job("auto", 2, 8, 0);
        assert_eq!(allocate_on(&auto, None, 2), Ok((2, vec![0, 1])));
        assert_eq!(allocate_on(&auto, None, 1), Ok((8, Vec::new())));
        let allocation = allocate(&auto, ranks(None), 8, || machine(0)).unwrap();
        assert_eq!(
            allocation.warning.as_deref(),
            Some("training on the CPU: this machine has no NVIDIA driver")
        );
        let allocation = allocate(&auto, ranks(None), 8, || machine(1)).unwrap();
        let warning = allocation.warning.unwrap();
        assert!(
            warning.contains("1 usable GPU, but 2 are needed"),
            "{warning}"
        );
    }
}
