//! Finds the GPU libraries: which ones can be loaded on this machine, their paths and versions, and
//! the location of libdevice (the device code for CUDA's math functions). The search loads the
//! libraries, so it is meant for `muster doctor` and startup checks, not for use during training.

use std::env;
use std::ffi::c_int;
use std::fs;
use std::path::{Path, PathBuf};

use libloading::{Library as DynamicLibrary, Symbol};

/// The file names that CUDA builds try for each library, in order of preference. Other major
/// versions are incompatible.
const NVRTC_NAMES: &[&str] = &["libnvrtc.so", "libnvrtc.so.13", "libnvrtc.so.12"];
const NCCL_NAMES: &[&str] = &["libnccl.so.2", "libnccl.so"];
const DRIVER_NAMES: &[&str] = &["libcuda.so", "libcuda.so.1"];
const NVML_NAMES: &[&str] = &["libnvidia-ml.so.1", "libnvidia-ml.so"];

/// A library on this machine.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Library {
    /// The name without an extension, such as `libnccl`.
    pub name: &'static str,
    /// The file that the dynamic loader uses, or `None` if it finds none.
    pub loaded: Option<PathBuf>,
    /// The version, if the library reports it.
    pub version: Option<String>,
    /// A copy of the library that exists on disk but outside the loader's search path.
    pub outside_search_path: Option<PathBuf>,
}

/// The location of libdevice, the device code for CUDA's math functions that the kernel compiler
/// needs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Libdevice {
    /// The value of `CUDA_PATH`. If it is set, the compiler searches nowhere else.
    pub cuda_path: Option<PathBuf>,
    /// The file that the compiler finds.
    pub found: Option<PathBuf>,
    /// A copy that exists on disk but outside the compiler's search path.
    pub outside_search_path: Option<PathBuf>,
}

/// Searches for the driver, NVML, the kernel compiler (NVRTC) and NCCL.
#[must_use]
pub fn libraries() -> Vec<Library> {
    let inspect = |name, names: &[&str], version: fn(&DynamicLibrary) -> Option<String>| {
        let loaded = names.iter().find_map(|name| load(name).ok());
        let file = loaded.as_ref().and_then(|_| mapped_path(name));
        Library {
            name,
            version: loaded.as_ref().and_then(version),
            outside_search_path: match &loaded {
                Some(_) => None,
                None => find_on_disk(name),
            },
            loaded: file.or_else(|| loaded.as_ref().map(|_| PathBuf::from(names[0]))),
        }
    };
    vec![
        inspect("libcuda", DRIVER_NAMES, driver_version),
        inspect("libnvidia-ml", NVML_NAMES, |_| None),
        inspect("libnvrtc", NVRTC_NAMES, nvrtc_version),
        inspect("libnccl", NCCL_NAMES, nccl_version),
    ]
}

/// Checks that the driver library can be loaded under one of the names that cudarc uses.
///
/// # Errors
/// Returns the loader's message if the library cannot be loaded.
#[cfg(feature = "cuda")]
pub(super) fn find_driver() -> Result<(), String> {
    let mut failure = String::new();
    for name in DRIVER_NAMES {
        match load(name) {
            Ok(_) => return Ok(()),
            Err(error) => failure = error,
        }
    }
    Err(failure)
}

#[expect(unsafe_code, reason = "loading a library runs its initializers")]
fn load(name: &str) -> Result<DynamicLibrary, String> {
    // SAFETY: these are NVIDIA's libraries, loaded by their official names from the system's or the
    // user's LD_LIBRARY_PATH locations. Their initializers place no requirements on the process.
    // They stay loaded for the lifetime of the handle, and no symbol in this module outlives the
    // handle.
    unsafe { DynamicLibrary::new(name) }.map_err(|error| error.to_string())
}

fn driver_version(library: &DynamicLibrary) -> Option<String> {
    type Function = unsafe extern "C" fn(*mut c_int) -> c_int;
    let number = query_version(&symbol::<Function>(library, b"cuDriverGetVersion\0")?)?;
    Some(format!("CUDA {}.{}", number / 1000, number % 1000 / 10))
}

fn nccl_version(library: &DynamicLibrary) -> Option<String> {
    type Function = unsafe extern "C" fn(*mut c_int) -> c_int;
    let number = query_version(&symbol::<Function>(library, b"ncclGetVersion\0")?)?;
    // 22809 is 2.28.9.
    Some(format!(
        "{}.{}.{}",
        number / 10_000,
        number / 100 % 100,
        number % 100
    ))
}

#[expect(unsafe_code, reason = "NVRTC is a C library")]
fn nvrtc_version(library: &DynamicLibrary) -> Option<String> {
    type Function = unsafe extern "C" fn(*mut c_int, *mut c_int) -> c_int;
    let function = symbol::<Function>(library, b"nvrtcVersion\0")?;
    let mut major = 0;
    let mut minor = 0;
    // SAFETY: NVRTC documents this signature. It writes one integer through each pointer and
    // retains neither.
    let status = unsafe { function(&raw mut major, &raw mut minor) };
    (status == 0).then(|| format!("{major}.{minor}"))
}

#[expect(unsafe_code, reason = "calls a function in a C library")]
fn query_version(
    function: &Symbol<'_, unsafe extern "C" fn(*mut c_int) -> c_int>,
) -> Option<c_int> {
    let mut number = 0;
    // SAFETY: both functions passed here are documented to write one integer through the pointer,
    // without retaining it, and to return a status.
    let status = unsafe { function(&raw mut number) };
    (status == 0).then_some(number)
}

#[expect(unsafe_code, reason = "a symbol must be cast to its documented type")]
fn symbol<'a, T>(library: &'a DynamicLibrary, name: &[u8]) -> Option<Symbol<'a, T>> {
    // SAFETY: each caller requests an NVIDIA function with its documented signature.
    unsafe { library.get::<T>(name) }.ok()
}

/// Returns the path of a library that this process has mapped.
fn mapped_path(name: &str) -> Option<PathBuf> {
    // Other paths in the file may not be valid UTF-8.
    let maps = fs::read("/proc/self/maps").ok()?;
    let maps = String::from_utf8_lossy(&maps);
    let mut paths = maps
        .lines()
        .filter_map(|line| line.find('/').map(|index| &line[index..]));
    let found = paths.find(|path| {
        let file = path.rsplit('/').next().unwrap_or_default();
        file.strip_prefix(name)
            .is_some_and(|rest| rest.starts_with(".so"))
    });
    found.map(PathBuf::from)
}

/// Searches for a library in the directories used by toolkits and Python packages.
fn find_on_disk(name: &str) -> Option<PathBuf> {
    let mut folders: Vec<PathBuf> = toolkits().iter().map(|root| root.join("lib64")).collect();
    folders.push("/usr/lib/x86_64-linux-gnu".into());
    folders.push("/usr/lib64".into());
    folders.push("/usr/lib/wsl/lib".into());
    folders.extend(python_packages().iter().map(|package| package.join("lib")));
    let is_match = |path: &PathBuf| {
        let file = path.file_name().unwrap_or_default().to_string_lossy();
        file.strip_prefix(name)
            .is_some_and(|rest| rest.starts_with(".so"))
    };
    folders
        .iter()
        .flat_map(|folder| sorted_entries(folder))
        .find(is_match)
}

/// The directories that the kernel compiler searches for a toolkit if `CUDA_PATH` is not set.
const TOOLKIT_ROOTS: [&str; 4] = ["/usr/local/cuda", "/opt/cuda", "/usr/lib/cuda", "/usr"];

const LIBDEVICE_PATH: &str = "nvvm/libdevice/libdevice.10.bc";

/// Searches for libdevice: only in `CUDA_PATH` if it is set, otherwise in the usual toolkit
/// directories. A copy in a Python package is reported only as [`Libdevice::outside_search_path`].
#[must_use]
pub fn libdevice() -> Libdevice {
    let cuda_path = env::var_os("CUDA_PATH").map(PathBuf::from);
    let search_roots = match &cuda_path {
        Some(path) => vec![path.clone()],
        None => TOOLKIT_ROOTS.map(PathBuf::from).to_vec(),
    };
    let file_in = |root: &PathBuf| Some(root.join(LIBDEVICE_PATH)).filter(|file| file.is_file());
    let found = search_roots.iter().find_map(file_in);
    let others = toolkits().into_iter().chain(python_packages());
    let outside_search_path = match &found {
        Some(_) => None,
        None => others.collect::<Vec<_>>().iter().find_map(file_in),
    };
    Libdevice {
        cuda_path,
        found,
        outside_search_path,
    }
}

/// Returns the candidate CUDA toolkit directories: those from environment variables, then the
/// defaults.
fn toolkits() -> Vec<PathBuf> {
    let variables = ["CUDA_PATH", "CUDA_HOME", "CUDA_ROOT"];
    let configured = variables.iter().filter_map(env::var_os).map(PathBuf::from);
    configured.chain(TOOLKIT_ROOTS.map(PathBuf::from)).collect()
}

/// Returns the directories of NVIDIA's Python packages: `site-packages/nvidia/*` in the active
/// environment, the user's installation and the system's.
fn python_packages() -> Vec<PathBuf> {
    let mut libs: Vec<PathBuf> = Vec::new();
    for variable in ["VIRTUAL_ENV", "CONDA_PREFIX"] {
        libs.extend(env::var_os(variable).map(|root| Path::new(&root).join("lib")));
    }
    libs.extend(env::var_os("HOME").map(|home| Path::new(&home).join(".local/lib")));
    libs.extend(["/usr/local/lib", "/usr/lib"].map(PathBuf::from));
    let pythons = libs
        .iter()
        .flat_map(|lib| sorted_entries(lib))
        .filter(|path| {
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            name.starts_with("python3")
        });
    let sites = pythons.flat_map(|python| {
        ["site-packages", "dist-packages"].map(|site| python.join(site).join("nvidia"))
    });
    sites.flat_map(|nvidia| sorted_entries(&nvidia)).collect()
}

/// Returns a directory's entries sorted by name, or an empty list if it cannot be read.
fn sorted_entries(folder: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    let mut paths: Vec<PathBuf> = entries.map(|entry| entry.path()).collect();
    paths.sort();
    paths
}
