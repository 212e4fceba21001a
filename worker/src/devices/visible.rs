//! Determines which GPUs a process may use from its environment: `CUDA_VISIBLE_DEVICES` and the
//! variables that Slurm sets for an allocation.
//!
//! `CUDA_VISIBLE_DEVICES` is a list of indices or UUIDs (`GPU-...` or `MIG-...`; a unique prefix is
//! enough) in the order of the process's own indices. An invalid entry ends the list, and the
//! entries before it still apply. Listing a GPU twice hides all GPUs. A process sees at most one
//! MIG instance. (CUDA C++ Programming Guide, "CUDA Environment Variables"; NVIDIA Multi-Instance
//! GPU User Guide.)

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
    pub fn of_this_process() -> Self {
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
pub(super) struct Pick {
    pub(super) gpu: usize,
    pub(super) part: Option<usize>,
}

/// The GPUs that the environment allows.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Picked {
    /// The GPUs in the order of the process's indices.
    pub(super) picks: Vec<Pick>,
    /// The variable that was applied, as `NAME="text"`, or `None` if none is set.
    pub(super) by: Option<String>,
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
pub(super) fn pick(env: &Environment, all: &[Gpu]) -> Picked {
    let cuda = env.cuda_visible_devices.as_deref();
    if let Some(text) = cuda {
        return Picked {
            picks: by_cuda(text, all),
            by: Some(format!("CUDA_VISIBLE_DEVICES={text:?}")),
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
        Some((name, text, numbering)) => Picked {
            picks: by_slurm(text, numbering, all),
            by: Some(format!("{name}={text:?}")),
        },
        None => Picked {
            picks: everything(all),
            by: None,
        },
    }
}

fn everything(all: &[Gpu]) -> Vec<Pick> {
    let parts = all
        .iter()
        .enumerate()
        .find(|(_, gpu)| !gpu.parts.is_empty());
    let whole = |(gpu, _): (usize, &Gpu)| Pick { gpu, part: None };
    match parts {
        // A GPU in MIG mode cannot be used as a whole, and a process sees only one instance.
        Some((gpu, _)) if all.iter().all(|gpu| gpu.is_mig) => vec![Pick { gpu, part: Some(0) }],
        _ => {
            let indexed = all.iter().enumerate();
            indexed.filter(|(_, gpu)| !gpu.is_mig).map(whole).collect()
        }
    }
}

fn by_cuda(text: &str, all: &[Gpu]) -> Vec<Pick> {
    let mut picks: Vec<Pick> = Vec::new();
    for word in text.split(',').map(str::trim) {
        let Some(pick) = named(word, all) else { break };
        if picks.iter().any(|known| known.gpu == pick.gpu) {
            return Vec::new();
        }
        picks.push(pick);
        if pick.part.is_some() {
            break;
        }
    }
    // CUDA does not expose a MIG instance together with whole GPUs.
    let is_mixed = picks.len() > 1 && picks.last().is_some_and(|pick| pick.part.is_some());
    if is_mixed {
        picks.pop();
    }
    picks
}

fn named(word: &str, all: &[Gpu]) -> Option<Pick> {
    if word.starts_with("MIG-") {
        let parts = all.iter().enumerate().flat_map(|(gpu, one)| {
            let parts = one.parts.iter().enumerate();
            parts.map(move |(part, uuid)| {
                (
                    Pick {
                        gpu,
                        part: Some(part),
                    },
                    uuid,
                )
            })
        });
        return only(parts.filter(|(_, uuid)| uuid.starts_with(word)));
    }
    if word.starts_with("GPU-") {
        let gpus = all.iter().enumerate();
        let gpus = gpus.map(|(gpu, one)| (Pick { gpu, part: None }, &one.uuid));
        return only(gpus.filter(|(_, uuid)| uuid.starts_with(word)));
    }
    let gpu: usize = word.parse().ok()?;
    let first_part = all.get(gpu)?.is_mig.then_some(0);
    Some(Pick {
        gpu,
        part: first_part,
    })
}

/// Returns the only match for a UUID prefix, or `None` if there are several matches or none.
fn only<'a>(mut found: impl Iterator<Item = (Pick, &'a String)>) -> Option<Pick> {
    let (pick, _) = found.next()?;
    found.next().is_none().then_some(pick)
}

/// Returns the GPUs listed in a Slurm variable. Slurm identifies GPUs by device number. If the
/// driver does not report device numbers and the OS exposes no more GPUs than the variable lists,
/// the visible GPUs are taken to be the allocation.
fn by_slurm(text: &str, numbering: Numbering, all: &[Gpu]) -> Vec<Pick> {
    let numbers: Vec<u32> = text
        .split(',')
        .filter_map(|word| word.trim().parse().ok())
        .collect();
    let place_of = |number: &u32| {
        let is_match = |gpu: &Gpu| gpu.minor == Some(*number);
        all.iter().position(is_match)
    };
    let are_devices =
        numbering == Numbering::Devices && numbers.iter().any(|one| place_of(one).is_some());
    if !are_devices && !numbers.is_empty() && all.len() <= numbers.len() {
        return everything(all);
    }
    let mut picks: Vec<Pick> = Vec::new();
    for number in numbers {
        let place = if are_devices {
            place_of(&number)
        } else {
            usize::try_from(number).ok()
        };
        let pick = place.and_then(|place| named(&place.to_string(), all));
        picks.extend(pick.filter(|pick| !picks.contains(pick)));
    }
    picks
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns two GPUs that share a UUID prefix, a third GPU, and one in MIG mode.
    fn machine() -> Vec<Gpu> {
        let gpu = |uuid: &str, parts: &[&str]| Gpu {
            uuid: uuid.to_owned(),
            is_mig: !parts.is_empty(),
            parts: parts.iter().map(|&part| part.to_owned()).collect(),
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
    fn written(picked: &Picked) -> String {
        let word = |pick: &Pick| match pick.part {
            Some(part) => format!("{}.{part}", pick.gpu),
            None => pick.gpu.to_string(),
        };
        picked.picks.iter().map(word).collect::<Vec<_>>().join(" ")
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
            let picked = pick(&env, &machine());
            assert_eq!(written(&picked), expected, "{text:?}");
            assert_eq!(picked.by, Some(format!("CUDA_VISIBLE_DEVICES={text:?}")));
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
            assert_eq!(written(&pick(&env, &machine())), expected, "{env:?}");
        }
        // The OS exposes only the two allocated GPUs to this process, regardless of Slurm's
        // numbering.
        let shown = &machine()[..2];
        assert_eq!(written(&pick(&env("-", "-", "5,6"), shown)), "0 1");
        // Device numbers follow the kernel's discovery order, but NVML uses bus order.
        let mut machine = machine();
        for (gpu, minor) in machine.iter_mut().zip([2, 3, 0, 1]) {
            gpu.minor = Some(minor);
        }
        let table = [("0,2", "2 0"), ("3", "1"), ("1", "3.0"), ("7", "")];
        for (job, expected) in table {
            assert_eq!(
                written(&pick(&env("-", "-", job), &machine)),
                expected,
                "{job}"
            );
        }
        // GPU_DEVICE_ORDINAL contains indices among the visible GPUs.
        assert_eq!(written(&pick(&env("0,2", "1", "1"), &machine)), "0 2");
        let shown = &machine[1..3];
        assert_eq!(written(&pick(&env("-", "-", "0,3"), shown)), "1 0");
    }

    #[test]
    fn machine_with_only_mig_gpus_offers_one_instance() {
        let mig = &machine()[3..];
        let picked = pick(&Environment::default(), mig);
        assert_eq!((written(&picked).as_str(), picked.by), ("0.0", None));
        assert_eq!(pick(&Environment::default(), &[]), Picked::default());
    }
}
