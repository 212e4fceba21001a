//! Finds NCCL on this machine, and loads its functions.
//!
//! The library is opened on first use. It is usually installed only under its versioned name
//! (`libnccl.so.2`), often inside a Python package that the dynamic loader does not search.
//! cudarc's bindings look for other names, and terminate the process if a library or function is
//! missing. This module has its own function table, so that either case is an error that lists what
//! was searched.

#![allow(
    unsafe_code,
    reason = "opens a shared library and calls its functions with the signatures from its header"
)]

use std::ffi::{CStr, OsString, c_char, c_int, c_uint, c_void};
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use muster_collective::device::DeviceTransportError;

/// The environment variable that overrides the search with a library file or its directory.
pub const LIBRARY_ENV_VAR: &str = "MUSTER_NCCL_LIB";

/// The library's file names, in search order.
const FILE_NAMES: [&str; 2] = ["libnccl.so.2", "libnccl.so"];

/// The library's directory, relative to a Python packages directory.
const PACKAGE_LIB_DIR: &str = "nvidia/nccl/lib";

/// The oldest NCCL version that supports the [`Config`] layout used here.
const MIN_VERSION: c_int = 21800;

/// The hint that is appended to every NCCL failure message.
pub(super) const DEBUG_HINT: &str = "rerun with NCCL_DEBUG=INFO for details";

/// An opaque NCCL communicator handle.
pub(super) type RawCommunicator = *mut c_void;

/// An opaque CUDA stream handle.
pub(super) type RawStream = *mut c_void;

/// The NCCL unique id for the rendezvous. One rank creates it and shares it with all others.
#[derive(Clone, Copy)]
#[repr(C)]
pub(super) struct UniqueId(pub(super) [u8; 128]);

/// `ncclConfig_t` as of version 2.18. Later versions append fields, and use `size` and `version` to
/// determine which are present.
#[repr(C)]
pub(super) struct Config {
    size: usize,
    magic: c_uint,
    version: c_uint,
    blocking: c_int,
    cga_cluster_size: c_int,
    min_ctas: c_int,
    max_ctas: c_int,
    net_name: *const c_char,
    split_share: c_int,
}

impl Config {
    /// Returns NCCL's defaults, except that calls do not block on peers.
    pub(super) fn non_blocking() -> Self {
        // `NCCL_CONFIG_UNDEF_INT` selects the library's default.
        let undefined = c_int::MIN;
        Self {
            size: size_of::<Self>(),
            magic: 0xcafe_beef,
            version: 21801,
            blocking: 0,
            cga_cluster_size: undefined,
            min_ctas: undefined,
            max_ctas: undefined,
            net_name: std::ptr::null(),
            split_share: undefined,
        }
    }
}

/// The NCCL functions that this crate uses. `ncclResult_t` is represented as an integer because
/// newer versions add values.
#[derive(Clone, Copy)]
pub(super) struct Functions {
    pub(super) get_version: unsafe extern "C" fn(*mut c_int) -> c_int,
    pub(super) get_unique_id: unsafe extern "C" fn(*mut UniqueId) -> c_int,
    pub(super) get_error_string: unsafe extern "C" fn(c_int) -> *const c_char,
    pub(super) get_last_error: unsafe extern "C" fn(RawCommunicator) -> *const c_char,
    pub(super) init_rank_config:
        unsafe extern "C" fn(*mut RawCommunicator, c_int, UniqueId, c_int, *mut Config) -> c_int,
    pub(super) get_async_error: unsafe extern "C" fn(RawCommunicator, *mut c_int) -> c_int,
    pub(super) finalize: unsafe extern "C" fn(RawCommunicator) -> c_int,
    pub(super) destroy: unsafe extern "C" fn(RawCommunicator) -> c_int,
    pub(super) abort: unsafe extern "C" fn(RawCommunicator) -> c_int,
    pub(super) group_start: unsafe extern "C" fn() -> c_int,
    pub(super) group_end: unsafe extern "C" fn() -> c_int,
    pub(super) send: unsafe extern "C" fn(
        *const c_void,
        usize,
        c_int,
        c_int,
        RawCommunicator,
        RawStream,
    ) -> c_int,
    pub(super) receive:
        unsafe extern "C" fn(*mut c_void, usize, c_int, c_int, RawCommunicator, RawStream) -> c_int,
    pub(super) all_reduce: unsafe extern "C" fn(
        *const c_void,
        *mut c_void,
        usize,
        c_int,
        c_int,
        RawCommunicator,
        RawStream,
    ) -> c_int,
}

/// A loaded NCCL library. It is never unloaded, because its threads outlive the users of this type.
#[derive(Clone)]
pub struct Library {
    pub(super) functions: Functions,
    version: u32,
    location: String,
}

impl Library {
    /// Loads the library from `path` if given, otherwise from the path in the environment,
    /// otherwise from the default search locations. Each file is opened only once.
    ///
    /// # Errors
    /// Returns an error that lists the searched locations if nothing is found, or that explains why
    /// the library is unusable.
    pub fn find(path: Option<&Path>) -> Result<Self, DeviceTransportError> {
        let env_var = std::env::var_os(LIBRARY_ENV_VAR).filter(|value| !value.is_empty());
        let path = path.map(Path::to_owned).or(env_var.map(PathBuf::from));
        let search = match path {
            Some(path) => Search::for_path(&path),
            None => Search::default_locations(&|name| std::env::var_os(name)),
        };
        search.open()
    }

    /// Returns the version as an integer, such as 22805 for 2.28.5.
    #[must_use]
    pub fn version(&self) -> u32 {
        self.version
    }

    /// Returns the file's path, or the name under which the dynamic loader found it.
    #[must_use]
    pub fn location(&self) -> &str {
        &self.location
    }

    /// Creates the unique id for a world's rendezvous. NCCL listens on an address of this host
    /// until the ranks have connected or the process exits.
    ///
    /// # Errors
    /// Returns an error if the NCCL call fails.
    pub(super) fn unique_id(&self) -> Result<UniqueId, DeviceTransportError> {
        let mut id = UniqueId([0; 128]);
        // SAFETY: the function writes one id, and the output pointer is valid.
        let code = unsafe { (self.functions.get_unique_id)(&raw mut id) };
        match code {
            0 => Ok(id),
            code => Err(self.failure("ncclGetUniqueId", code, std::ptr::null_mut())),
        }
    }

    /// Builds the error for a failed call. `communicator` must be live or null.
    pub(super) fn failure(
        &self,
        call: &str,
        code: c_int,
        communicator: RawCommunicator,
    ) -> DeviceTransportError {
        // SAFETY: the function accepts any code and returns a static string.
        let text = unsafe { (self.functions.get_error_string)(code) };
        // SAFETY: the communicator is live or null, and the function accepts both.
        let last = unsafe { (self.functions.get_last_error)(communicator) };
        let mut detail = format!(
            "NCCL failed in {call}: {}",
            c_string(text).unwrap_or_default()
        );
        if let Some(last) = c_string(last).filter(|last| !last.is_empty()) {
            detail += &format!(" (last error: {last})");
        }
        DeviceTransportError::new(format!("{detail}; {DEBUG_HINT}"))
    }
}

impl fmt::Debug for Library {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Library({} at {})", self.version, self.location)
    }
}

/// Copies a C string returned by NCCL. Returns `None` for a null pointer.
fn c_string(text: *const c_char) -> Option<String> {
    if text.is_null() {
        return None;
    }
    // SAFETY: NCCL's strings are NUL-terminated, and stay valid at least until its next call on
    // this thread.
    let text = unsafe { CStr::from_ptr(text) };
    Some(text.to_string_lossy().trim().to_owned())
}

/// The locations to search for the library, in order.
#[derive(Debug, PartialEq)]
pub(super) struct Search {
    /// File paths, and bare names that the dynamic loader resolves by its own rules.
    locations: Vec<OsString>,
    /// Advice for the error message if nothing is found.
    hint: String,
}

impl Search {
    /// Searches only the given file or directory.
    pub(super) fn for_path(path: &Path) -> Self {
        let locations = if path.is_dir() {
            let files = FILE_NAMES.iter().map(|name| path.join(name));
            files.map(PathBuf::into_os_string).collect()
        } else {
            vec![path.as_os_str().to_owned()]
        };
        Self {
            locations,
            hint: format!(
                "set {LIBRARY_ENV_VAR} to the library file or to a directory that contains {}",
                FILE_NAMES[0]
            ),
        }
    }

    /// Searches the dynamic loader's path (including `LD_LIBRARY_PATH`), then the Python package
    /// directories.
    pub(super) fn default_locations(env_var: &dyn Fn(&str) -> Option<OsString>) -> Self {
        let mut locations: Vec<OsString> = FILE_NAMES.iter().map(OsString::from).collect();
        let env_subdir = |variable_name: &str, lib: &str| {
            let root = env_var(variable_name).filter(|root| !root.is_empty());
            root.map(|root| PathBuf::from(root).join(lib))
        };
        let roots = [
            env_subdir("VIRTUAL_ENV", "lib"),
            env_subdir("CONDA_PREFIX", "lib"),
            env_subdir("HOME", ".local/lib"),
            Some(PathBuf::from("/usr/local/lib")),
            Some(PathBuf::from("/usr/lib")),
            Some(PathBuf::from("/opt/conda/lib")),
        ];
        for root in roots.into_iter().flatten() {
            for python in python_dirs(&root) {
                for packages in ["site-packages", "dist-packages"] {
                    let folder = python.join(packages).join(PACKAGE_LIB_DIR);
                    let file = folder.join(FILE_NAMES[0]);
                    if file.is_file() {
                        locations.push(file.into_os_string());
                    }
                }
            }
        }
        Self {
            locations,
            hint: format!(
                "install NCCL (the libnccl2 package or the nvidia-nccl-cu13 Python \
                 package), or set {LIBRARY_ENV_VAR} to the library file or its directory; \
                 also searched {PACKAGE_LIB_DIR} in the packages of every python3 under \
                 VIRTUAL_ENV, CONDA_PREFIX, ~/.local, /usr/local, /usr and /opt/conda"
            ),
        }
    }

    /// Opens the first library that can be loaded.
    pub(super) fn open(&self) -> Result<Library, DeviceTransportError> {
        static OPENED: Mutex<Vec<(OsString, Library)>> = Mutex::new(Vec::new());
        let mut opened = OPENED.lock().unwrap_or_else(PoisonError::into_inner);
        let mut searched = Vec::new();
        for location in &self.locations {
            if let Some((_, library)) = opened
                .iter()
                .find(|(opened_location, _)| opened_location == location)
            {
                return Ok(library.clone());
            }
            // SAFETY: opening the library runs only NCCL's own initialization, which takes no
            // arguments from this crate.
            match unsafe { libloading::Library::new(location) } {
                Ok(file) => {
                    let library = load(file, &location.to_string_lossy())?;
                    opened.push((location.clone(), library.clone()));
                    return Ok(library);
                }
                Err(error) => {
                    let cause = std::error::Error::source(&error).map(ToString::to_string);
                    let cause = cause.unwrap_or_else(|| error.to_string());
                    let location = location.to_string_lossy();
                    // The loader's message usually starts with the path.
                    let cause = cause
                        .strip_prefix(&format!("{location}: "))
                        .unwrap_or(&cause);
                    searched.push(format!("{location} ({cause})"));
                }
            }
        }
        Err(DeviceTransportError::new(format!(
            "NCCL was not found; searched: {}; {}",
            searched.join(", "),
            self.hint
        )))
    }
}

/// Returns the `python3*` directories under `root`, sorted by name in descending order.
fn python_dirs(root: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(root).into_iter().flatten().flatten();
    let mut found: Vec<PathBuf> = entries
        .filter(|entry| entry.file_name().to_string_lossy().starts_with("python3"))
        .map(|entry| entry.path())
        .collect();
    found.sort();
    found.reverse();
    found
}

/// Resolves all functions and checks the library version.
fn load(file: libloading::Library, location: &str) -> Result<Library, DeviceTransportError> {
    macro_rules! function {
        ($name:literal) => {{
            // SAFETY: the field's type matches the signature in NCCL's header, and the library is
            // never unloaded.
            let symbol = unsafe { file.get(concat!($name, "\0").as_bytes()) };
            let symbol = symbol.map_err(|_| {
                DeviceTransportError::new(format!(
                    "{location} has no function {}: expected NCCL 2.18 or newer",
                    $name
                ))
            })?;
            *symbol
        }};
    }
    let functions = Functions {
        get_version: function!("ncclGetVersion"),
        get_unique_id: function!("ncclGetUniqueId"),
        get_error_string: function!("ncclGetErrorString"),
        get_last_error: function!("ncclGetLastError"),
        init_rank_config: function!("ncclCommInitRankConfig"),
        get_async_error: function!("ncclCommGetAsyncError"),
        finalize: function!("ncclCommFinalize"),
        destroy: function!("ncclCommDestroy"),
        abort: function!("ncclCommAbort"),
        group_start: function!("ncclGroupStart"),
        group_end: function!("ncclGroupEnd"),
        send: function!("ncclSend"),
        receive: function!("ncclRecv"),
        all_reduce: function!("ncclAllReduce"),
    };
    // Never unload the library: the function pointers stay in use.
    std::mem::forget(file);
    let mut version = 0;
    // SAFETY: the function writes one integer, and the output pointer is valid.
    let code = unsafe { (functions.get_version)(&raw mut version) };
    if code != 0 || version < MIN_VERSION {
        return Err(DeviceTransportError::new(format!(
            "{location} is NCCL {version} (code {code}): expected 2.18 ({MIN_VERSION}) or newer"
        )));
    }
    Ok(Library {
        functions,
        version: u32::try_from(version).unwrap_or_default(),
        location: location.to_owned(),
    })
}
