//! The numerics class of this process: everything other than the job that affects its results. The
//! class covers the build, the CPU, the libraries and the result of a fixed test computation (the
//! canary).

use std::fs;
use std::io;
use std::path::Path;

use muster_cluster::device::NumericsClass;
use muster_proto::{convert, v1};
use muster_trainer::vector::CpuFeatures;
use object::elf::{ELF_NOTE_GNU, FileHeader64, NT_GNU_BUILD_ID};
use object::read::elf::{FileHeader as _, ProgramHeader as _};
use object::{Endianness, ReadCache};

/// The executable of this process. The kernel keeps it accessible even if the file is replaced or
/// deleted.
pub(crate) const CURRENT_EXE: &str = "/proc/self/exe";

/// Returns the numerics class of this process. `canary` returns the digest of a fixed computation.
///
/// # Errors
/// Returns an error if the executable cannot be read, or one of kind
/// [`io::ErrorKind::InvalidInput`] if `MUSTER_CPU_FEATURES` is invalid.
pub fn class(canary: impl FnOnce() -> String) -> io::Result<NumericsClass> {
    let allowed = CpuFeatures::from_env()
        .map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))?;
    Ok(NumericsClass {
        build: build_id(Path::new(CURRENT_EXE))?,
        canary: canary(),
        libc: libraries(),
        cpu: cpu_id(features(), allowed),
        gpu: String::new(),
    })
}

/// Like [`class`], for a rank. One that only supervises a script computes nothing itself, so it
/// takes the canary from its assignment, and starts sooner.
pub(crate) fn class_for(
    assignment: &v1::Assignment,
    canary: fn() -> String,
) -> io::Result<NumericsClass> {
    let spec = assignment.job_spec.clone().map(convert::job_from_proto);
    match (spec, &assignment.class) {
        (Some(Ok(spec)), Some(assigned)) if spec.is_script() => class(|| assigned.canary.clone()),
        _ => class(canary),
    }
}

/// Checks `MUSTER_CPU_FEATURES`, so that a command can fail before it starts any process.
///
/// # Errors
/// Returns the message for the user if the value is invalid.
pub fn check_cpu_features() -> Result<(), String> {
    let features = CpuFeatures::from_env();
    features.map(drop).map_err(|error| error.to_string())
}

/// Returns the class as the line of JSON that a worker reads when it probes the rank executable.
///
/// # Errors
/// Returns an error if [`class`] does.
pub fn probe(canary: fn() -> String) -> io::Result<String> {
    let class = class(canary)?;
    let line = serde_json::json!({
        "build": class.build, "canary": class.canary, "libc": class.libc, "cpu": class.cpu,
        "libraries": library_files(),
    });
    Ok(line.to_string())
}

/// Returns the linker's build id, which is a hash of the linker's output. Falls back to hashing the
/// executable, which delays the start of every rank.
fn build_id(program: &Path) -> io::Result<String> {
    let file = ReadCache::new(fs::File::open(program)?);
    match build_id_note(&file) {
        Some(id) => Ok(blake3::hash(id).to_hex().to_string()),
        None => digest(program),
    }
}

/// Finds the build id of a 64-bit executable through its program headers. `object::File::parse`
/// would also read the symbol table, which has megabytes.
fn build_id_note(file: &ReadCache<fs::File>) -> Option<&[u8]> {
    let header = FileHeader64::<Endianness>::parse(file).ok()?;
    let endian = header.endian().ok()?;
    let segments = header.program_headers(endian, file).ok()?;
    segments.iter().find_map(|segment| {
        let mut notes = segment.notes(endian, file).ok()??;
        while let Some(note) = notes.next().ok()? {
            if note.name() == ELF_NOTE_GNU && note.n_type(endian) == NT_GNU_BUILD_ID {
                return Some(note.desc());
            }
        }
        None
    })
}

fn digest(path: &Path) -> io::Result<String> {
    let mut hasher = blake3::Hasher::new();
    // Memory-mapping avoids copying the file.
    hasher.update_mmap(path)?;
    Ok(hasher.finalize().to_hex().to_string())
}

/// Returns the paths of the C and math libraries that this process has mapped.
fn library_files() -> Vec<String> {
    // The names of other mapped files may not be valid UTF-8.
    let maps = fs::read("/proc/self/maps").unwrap_or_default();
    let maps = String::from_utf8_lossy(&maps);
    let paths = maps
        .lines()
        .filter_map(|line| line.find('/').map(|index| &line[index..]));
    let mut libraries: Vec<String> = paths
        .filter(|path| {
            let name = path.rsplit('/').next().unwrap_or_default();
            name.starts_with("libc.so")
                || name.starts_with("libm.so")
                || name.starts_with("libc-")
                || name.starts_with("ld-musl")
        })
        .map(str::to_owned)
        .collect();
    libraries.sort();
    libraries.dedup();
    libraries
}

/// Returns the name and digest of each mapped C or math library, since versions may round
/// differently. Returns `static` if none is mapped.
fn libraries() -> String {
    let libraries = library_files();
    let entries = libraries.iter().filter_map(|path| {
        let name = path.rsplit('/').next()?;
        Some(format!("{name}:{}", &digest(Path::new(path)).ok()?[..16]))
    });
    let text: Vec<String> = entries.collect();
    if text.is_empty() {
        "static".to_owned()
    } else {
        text.join(" ")
    }
}

/// Returns the architecture and a digest of the CPU features that libraries dispatch on.
///
/// Muster's own kernels give the same results with AVX2 and AVX-512, but PyTorch's do not. AVX-512
/// is therefore part of the class unless the user has disabled it.
fn cpu_id(mut features: Vec<&str>, allowed: CpuFeatures) -> String {
    if allowed == CpuFeatures::Avx2 {
        features.retain(|name| !name.starts_with("avx512"));
    }
    let digest = blake3::hash(features.join(" ").as_bytes()).to_hex();
    format!("{}:{}", std::env::consts::ARCH, &digest.as_str()[..16])
}

/// Lists those of the given features that this CPU supports.
macro_rules! detected {
    ($detect:ident, $($name:tt)*) => {
        [$(($name, std::arch::$detect!($name))),*]
            .into_iter()
            .filter_map(|(name, is_detected)| is_detected.then_some(name))
            .collect()
    };
}

/// Returns the CPU's numeric features according to CPUID. `/proc/cpuinfo` also depends on the
/// kernel version and boot options, so it would separate machines that compute identical results.
#[cfg(target_arch = "x86_64")]
fn features() -> Vec<&'static str> {
    detected!(
        is_x86_feature_detected,
        "sse3" "ssse3" "sse4.1" "sse4.2" "avx" "avx2" "fma" "f16c" "avx512f" "avx512dq" "avx512cd"
        "avx512bw" "avx512vl" "avx512ifma" "avx512vbmi" "avx512vbmi2" "avx512vnni" "avx512bitalg"
        "avx512vpopcntdq" "avx512bf16" "avx512fp16"
    )
}

/// Returns the numeric features of an ARM CPU, which are available only through the kernel.
#[cfg(target_arch = "aarch64")]
fn features() -> Vec<&'static str> {
    detected!(
        is_aarch64_feature_detected,
        "neon" "fp16" "fcma" "dotprod" "i8mm" "bf16" "sve" "sve2"
    )
}

/// On other architectures, only the canary distinguishes machines that compute different results.
#[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
fn features() -> Vec<&'static str> {
    Vec::new()
}

#[cfg(test)]
mod tests {
    use object::Object as _;

    use super::*;

    #[test]
    fn build_id_in_the_program_headers_equals_that_in_the_sections() {
        let file = ReadCache::new(fs::File::open(CURRENT_EXE).unwrap());
        let expected = object::File::parse(&file).unwrap().build_id().unwrap();
        assert_eq!(build_id_note(&file), expected);
    }

    #[test]
    fn class_identifies_the_running_executable() {
        let class = class(|| "canary".to_owned()).unwrap();
        let program = std::env::current_exe().unwrap();
        assert_eq!(class.build, build_id(&program).unwrap());
        assert_ne!(class.build, build_id(Path::new("/bin/sh")).unwrap());
        assert_eq!(class.canary, "canary");
        let (architecture, digest) = class.cpu.split_once(':').unwrap();
        assert_eq!((architecture, digest.len()), (std::env::consts::ARCH, 16));
    }

    #[test]
    fn avx512_cpu_shares_the_class_of_an_avx2_cpu_only_if_limited_to_avx2() {
        let avx2 = vec!["avx", "avx2", "fma"];
        let avx512 = [&avx2[..], &["avx512f", "avx512bf16"]].concat();
        let expected = cpu_id(avx2.clone(), CpuFeatures::Native);
        assert_eq!(cpu_id(avx2, CpuFeatures::Avx2), expected);
        assert_eq!(cpu_id(avx512.clone(), CpuFeatures::Avx2), expected);
        assert_ne!(cpu_id(avx512, CpuFeatures::Native), expected);
        assert_ne!(cpu_id(vec!["avx"], CpuFeatures::Avx2), expected);
    }

    /// Uses the kernel's list as an independent source: it may omit features but never adds any.
    #[cfg(target_arch = "x86_64")]
    #[test]
    fn every_feature_listed_by_the_kernel_is_detected() {
        let info = fs::read_to_string("/proc/cpuinfo").unwrap();
        let flags = info.lines().find(|line| line.starts_with("flags")).unwrap();
        let flags: Vec<&str> = flags.split_whitespace().collect();
        let names = [
            ("pni", "sse3"),
            ("sse4_2", "sse4.2"),
            ("avx", "avx"),
            ("avx2", "avx2"),
            ("fma", "fma"),
            ("avx512f", "avx512f"),
            ("avx512_bf16", "avx512bf16"),
        ];
        for (flag, name) in names {
            assert!(
                !flags.contains(&flag) || features().contains(&name),
                "{flag}"
            );
        }
    }
}
