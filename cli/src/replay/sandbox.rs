//! Keeps a replayed program from changing files, with Linux's Landlock.
//!
//! The Python package redirects the program's usual writes to a temporary folder. This denies the
//! rest: those of native libraries, of subprocesses, and of code before `import muster`.

use std::path::{Path, PathBuf};
use std::{env, fs};

use landlock::{
    ABI, AccessFs, CompatLevel, Compatible as _, Ruleset, RulesetAttr as _,
    RulesetCreatedAttr as _, RulesetError, path_beneath_rules,
};

/// The folders in which libraries keep downloads and compiled code.
const CACHES_IN_HOME: [&str; 4] = [".cache", ".triton", ".nv", ".local/share/uv"];
const CACHE_VARIABLES: [&str; 10] = [
    "XDG_CACHE_HOME",
    "MUSTER_CACHE",
    "UV_CACHE_DIR",
    "HF_HOME",
    "HF_HUB_CACHE",
    "HF_DATASETS_CACHE",
    "TORCH_HOME",
    "TORCH_EXTENSIONS_DIR",
    "TORCHINDUCTOR_CACHE_DIR",
    "TRITON_CACHE_DIR",
];

/// Returns the user's cache folders, except any that contains the program.
pub(super) fn cache_folders(program_folder: &Path) -> Vec<PathBuf> {
    let home = PathBuf::from(env::var_os("HOME").unwrap_or_default());
    let named = CACHE_VARIABLES.into_iter().filter_map(env::var_os);
    let folders = named
        .map(PathBuf::from)
        .chain(CACHES_IN_HOME.map(|name| home.join(name)));
    (folders.filter(|it| it.is_absolute() && !program_folder.starts_with(it))).collect()
}

/// Whether the kernel has a suitable Landlock. Version 1 forbids every move between folders.
pub(super) fn is_available() -> bool {
    let strict = Ruleset::default().set_compatibility(CompatLevel::HardRequirement);
    strict.handle_access(AccessFs::from_write(ABI::V2)).is_ok()
}

/// Limits this thread and its later threads and children to devices and the `writable` folders.
pub(super) fn restrict_writes(mut writable: Vec<PathBuf>) -> Result<(), RulesetError> {
    // A rule needs an existing folder.
    writable.retain(|folder| fs::create_dir_all(folder).is_ok());
    writable.extend(["/dev", "/proc"].map(PathBuf::from));
    let rights = AccessFs::from_write(ABI::V3);
    let ruleset = Ruleset::default().handle_access(rights)?.create()?;
    let ruleset = ruleset.add_rules(path_beneath_rules(writable, rights))?;
    ruleset.restrict_self().map(drop)
}
