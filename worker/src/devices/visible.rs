//! Determines which GPUs a process may use from its environment: `CUDA_VISIBLE_DEVICES` and the
//! variables that Slurm sets for an allocation.
//!
//! `CUDA_VISIBLE_DEVICES` is a list of indices or UUIDs (`GPU-...` or `MIG-...`; a unique prefix is
//! enough) in the order of the device indices that the process sees. An invalid entry ends the
//! list, and the entries before it still apply. Listing a GPU twice hides all GPUs. A process sees
//! at most one MIG instance. (CUDA C++ Programming Guide, "CUDA Environment Variables"; NVIDIA
//! Multi-Instance GPU User Guide.)

use std::env;

use super::source::Gpu;

/// The environment variables that restrict which GPUs a process may use.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Environment {
    /// `CUDA_VISIBLE_DEVICES`.
    pub cuda_visible_devices: Option<String>,
    /// `GPU_DEVICE_ORDINAL`: indices among the GPUs that the OS exposes.
    pub gpu_device_ordinal: Option<String>,
    /// `SLURM_STEP_GPUS`: device numbers, as in `/dev/nvidiaN`.
    pub slurm_step_gpus: Option<String>,
    /// `SLURM_JOB_GPUS`: device numbers, as in `/dev/nvidiaN`.
    pub slurm_job_gpus: Option<String>,
}

impl Environment {
    /// Reads the variables from this process's environment.
    #[must_use]
    pub fn from_env() -> Self {
        let variable =
            |name: &str| env::var_os(name).map(|text| text.to_string_lossy().into_owned());
        Self {
            cuda_visible_devices: variable("CUDA_VISIBLE_DEVICES"),
            gpu_device_ordinal: variable("GPU_DEVICE_ORDINAL"),
            slurm_step_gpus: variable("SLURM_STEP_GPUS"),
            slurm_job_gpus: variable("SLURM_JOB_GPUS"),
        }
    }
}

/// A GPU or one of its MIG instances, identified by position in the list of all GPUs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct DeviceRef {
    pub(super) gpu: usize,
    pub(super) mig_instance: Option<usize>,
}

/// The GPUs that the environment allows.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Selection {
    /// The GPUs, ordered by the device index that the process sees.
    pub(super) devices: Vec<DeviceRef>,
    /// The variable that was applied, as `NAME="text"`, or `None` if none is set.
    pub(super) variable: Option<String>,
}

/// The meaning of the numbers in a Slurm variable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Numbering {
    /// Indices among the GPUs that the OS exposes to the process.
    Visible,
    /// Device numbers among all GPUs of the machine, as in `/dev/nvidiaN`.
    Devices,
}

/// Selects GPUs according to the first variable that is set.
pub(super) fn select(env: &Environment, all: &[Gpu]) -> Selection {
    let cuda = env.cuda_visible_devices.as_deref();
    if let Some(text) = cuda {
        return Selection {
            devices: parse_cuda_list(text, all),
            variable: Some(format!("CUDA_VISIBLE_DEVICES={text:?}")),
        };
    }
    let slurm_variables = [
        (
            "GPU_DEVICE_ORDINAL",
            &env.gpu_device_ordinal,
            Numbering::Visible,
        ),
        ("SLURM_STEP_GPUS", &env.slurm_step_gpus, Numbering::Devices),
        ("SLURM_JOB_GPUS", &env.slurm_job_gpus, Numbering::Devices),
    ];
    let set = slurm_variables
        .into_iter()
        .find_map(|(name, text, numbering)| Some((name, text.as_deref()?, numbering)));
    match set {
        Some((name, text, numbering)) => Selection {
            devices: parse_slurm_list(text, numbering, all),
            variable: Some(format!("{name}={text:?}")),
        },
        None => Selection {
            devices: all_devices(all),
            variable: None,
        },
    }
}

fn all_devices(all: &[Gpu]) -> Vec<DeviceRef> {
    let mig_instances = all
        .iter()
        .enumerate()
        .find(|(_, gpu)| !gpu.mig_instances.is_empty());
    let whole_gpu = |(gpu, _): (usize, &Gpu)| DeviceRef {
        gpu,
        mig_instance: None,
    };
    match mig_instances {
        // A GPU in MIG mode cannot be used as a whole, and a process sees only one instance.
        Some((gpu, _)) if all.iter().all(|gpu| gpu.is_mig) => vec![DeviceRef {
            gpu,
            mig_instance: Some(0),
        }],
        _ => {
            let indexed = all.iter().enumerate();
            indexed
                .filter(|(_, gpu)| !gpu.is_mig)
                .map(whole_gpu)
                .collect()
        }
    }
}

fn parse_cuda_list(text: &str, all: &[Gpu]) -> Vec<DeviceRef> {
    let mut devices: Vec<DeviceRef> = Vec::new();
    for entry in text.split(',').map(str::trim) {
        let Some(device) = parse_entry(entry, all) else {
            break;
        };
        if devices.iter().any(|other| other.gpu == device.gpu) {
            return Vec::new();
        }
        devices.push(device);
        if device.mig_instance.is_some() {
            break;
        }
    }
    // CUDA does not expose a MIG instance together with whole GPUs.
    let is_mixed = devices.len() > 1
        && devices
            .last()
            .is_some_and(|device| device.mig_instance.is_some());
    if is_mixed {
        devices.pop();
    }
    devices
}

fn parse_entry(entry: &str, all: &[Gpu]) -> Option<DeviceRef> {
    if entry.starts_with("MIG-") {
        let mig_instances = all.iter().enumerate().flat_map(|(gpu, item)| {
            let mig_instances = item.mig_instances.iter().enumerate();
            mig_instances.map(move |(mig_instance, uuid)| {
                (
                    DeviceRef {
                        gpu,
                        mig_instance: Some(mig_instance),
                    },
                    uuid,
                )
            })
        });
        return unique_match(mig_instances.filter(|(_, uuid)| uuid.starts_with(entry)));
    }
    if entry.starts_with("GPU-") {
        let gpus = all.iter().enumerate();
        let gpus = gpus.map(|(gpu, item)| {
            (
                DeviceRef {
                    gpu,
                    mig_instance: None,
                },
                &item.uuid,
            )
        });
        return unique_match(gpus.filter(|(_, uuid)| uuid.starts_with(entry)));
    }
    let gpu: usize = entry.parse().ok()?;
    let first_instance = all.get(gpu)?.is_mig.then_some(0);
    Some(DeviceRef {
        gpu,
        mig_instance: first_instance,
    })
}

/// Returns the only match for a UUID prefix, or `None` if there are several matches or none.
fn unique_match<'a>(
    mut matches: impl Iterator<Item = (DeviceRef, &'a String)>,
) -> Option<DeviceRef> {
    let (device, _) = matches.next()?;
    matches.next().is_none().then_some(device)
}

/// Returns the GPUs listed in a Slurm variable. Slurm identifies GPUs by device number. If the
/// driver does not report device numbers and the OS exposes no more GPUs than the variable lists,
/// the visible GPUs are taken to be the allocation.
fn parse_slurm_list(text: &str, numbering: Numbering, all: &[Gpu]) -> Vec<DeviceRef> {
    let numbers: Vec<u32> = text
        .split(',')
        .filter_map(|entry| entry.trim().parse().ok())
        .collect();
    let index_of_minor = |number: &u32| {
        let is_match = |gpu: &Gpu| gpu.minor == Some(*number);
        all.iter().position(is_match)
    };
    let are_device_numbers = numbering == Numbering::Devices
        && numbers.iter().any(|item| index_of_minor(item).is_some());
    if !are_device_numbers && !numbers.is_empty() && all.len() <= numbers.len() {
        return all_devices(all);
    }
    let mut devices: Vec<DeviceRef> = Vec::new();
    for number in numbers {
        let index = if are_device_numbers {
            index_of_minor(&number)
        } else {
            usize::try_from(number).ok()
        };
        let device = index.and_then(|index| parse_entry(&index.to_string(), all));
        devices.extend(device.filter(|device| !devices.contains(device)));
    }
    devices
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns two GPUs that share a UUID prefix, a third GPU, and one in MIG mode.
    fn machine() -> Vec<Gpu> {
        let gpu = |uuid: &str, mig_instances: &[&str]| Gpu {
            uuid: uuid.to_owned(),
            is_mig: !mig_instances.is_empty(),
            mig_instances: mig_instances.iter().map(|&uuid| uuid.to_owned()).collect(),
            ..Gpu::default()
        };
        vec![
            gpu("GPU-aa10", &[]),
            gpu("GPU-aa20", &[]),
            gpu("GPU-b0", &[]),
            gpu("GPU-c0", &["MIG-c1", "MIG-c2"]),
        ]
    }

    /// Formats the selection compactly.
    fn format_selection(selection: &Selection) -> String {
        let entry = |device: &DeviceRef| match device.mig_instance {
            Some(mig_instance) => format!("{}.{mig_instance}", device.gpu),
            None => device.gpu.to_string(),
        };
        selection
            .devices
            .iter()
            .map(entry)
            .collect::<Vec<_>>()
            .join(" ")
    }

    #[test]
    fn cuda_visible_devices_is_parsed_as_cuda_parses_it() {
        let table = [
            // Indices, in the order listed.
            ("0", "0"),
            ("2,0", "2 0"),
            (" 1 , 2 ", "1 2"),
            // An empty list, and entries that end a list.
            ("", ""),
            ("-1", ""),
            ("0,-1,1", "0"),
            ("1,9,0", "1"),
            ("0,x,1", "0"),
            ("NoDevFiles", ""),
            ("0,,1", "0"),
            // Full UUIDs and prefixes.
            ("GPU-b0", "2"),
            ("GPU-aa2,GPU-b", "1 2"),
            ("GPU-aa", ""),
            ("GPU-b0,GPU-zz,0", "2"),
            ("GPU-b0,1", "2 1"),
            // The same GPU twice.
            ("0,0", ""),
            ("0,GPU-aa10", ""),
            // At most one MIG instance, and never together with whole GPUs.
            ("MIG-c2", "3.1"),
            ("MIG-c1,MIG-c2", "3.0"),
            ("3", "3.0"),
            ("0,MIG-c1", "0"),
            ("MIG-c", ""),
        ];
        for (text, expected) in table {
            let env = Environment {
                cuda_visible_devices: Some(text.to_owned()),
                // The Slurm variable is ignored if `CUDA_VISIBLE_DEVICES` is set.
                slurm_job_gpus: Some("1".to_owned()),
                ..Environment::default()
            };
            let selection = select(&env, &machine());
            assert_eq!(format_selection(&selection), expected, "{text:?}");
            assert_eq!(
                selection.variable,
                Some(format!("CUDA_VISIBLE_DEVICES={text:?}"))
            );
        }
    }

    #[test]
    fn slurm_variables_index_all_gpus_on_the_machine() {
        let env = |ordinal: &str, step: &str, job: &str| {
            let set = |text: &str| (text != "-").then(|| text.to_owned());
            Environment {
                cuda_visible_devices: None,
                gpu_device_ordinal: set(ordinal),
                slurm_step_gpus: set(step),
                slurm_job_gpus: set(job),
            }
        };
        let table = [
            (env("-", "-", "-"), "0 1 2"),
            (env("-", "-", "2"), "2"),
            (env("-", "1,2", "0,1,2"), "1 2"),
            (env("0", "1", "0,1"), "0"),
            (env("-", "-", "0,0,1"), "0 1"),
            (env("-", "-", ""), ""),
            (env("-", "-", "7"), ""),
            (env("-", "-", "3"), "3.0"),
        ];
        for (env, expected) in table {
            assert_eq!(
                format_selection(&select(&env, &machine())),
                expected,
                "{env:?}"
            );
        }
        // The OS exposes only the two allocated GPUs to this process, regardless of Slurm's
        // numbering.
        let exposed = &machine()[..2];
        assert_eq!(
            format_selection(&select(&env("-", "-", "5,6"), exposed)),
            "0 1"
        );
        // Device numbers follow the kernel's discovery order, but NVML uses bus order.
        let mut machine = machine();
        for (gpu, minor) in machine.iter_mut().zip([2, 3, 0, 1]) {
            gpu.minor = Some(minor);
        }
        let table = [("0,2", "2 0"), ("3", "1"), ("1", "3.0"), ("7", "")];
        for (job, expected) in table {
            assert_eq!(
                format_selection(&select(&env("-", "-", job), &machine)),
                expected,
                "{job}"
            );
        }
        // GPU_DEVICE_ORDINAL contains indices among the visible GPUs.
        assert_eq!(
            format_selection(&select(&env("0,2", "1", "1"), &machine)),
            "0 2"
        );
        let exposed = &machine[1..3];
        assert_eq!(
            format_selection(&select(&env("-", "-", "0,3"), exposed)),
            "1 0"
        );
    }

    #[test]
    fn machine_with_only_mig_gpus_offers_one_instance() {
        let mig = &machine()[3..];
        let selection = select(&Environment::default(), mig);
        assert_eq!(
            (format_selection(&selection).as_str(), selection.variable),
            ("0.0", None)
        );
        assert_eq!(select(&Environment::default(), &[]), Selection::default());
    }
}
