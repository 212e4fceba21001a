//! Chooses the folders that stay writable in a sandbox, and those that get an overlay.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::{env, fs, io};

use rustix::fs::{Access, access};
use rustix::process::{getegid, geteuid};

/// The folders in which libraries keep downloads and compiled code.
const CACHES_IN_HOME: [&str; 4] = [".cache", ".triton", ".nv", ".local/share/uv"];
const CACHE_VARIABLES: [&str; 13] = [
    "XDG_CACHE_HOME",
    "MUSTER_CACHE",
    "UV_CACHE_DIR",
    "HF_HUB_CACHE",
    "HF_DATASETS_CACHE",
    "HF_XET_CACHE",
    "HF_MODULES_CACHE",
    "TRANSFORMERS_CACHE",
    "SENTENCE_TRANSFORMERS_HOME",
    "TORCH_HOME",
    "TORCH_EXTENSIONS_DIR",
    "TORCHINDUCTOR_CACHE_DIR",
    "TRITON_CACHE_DIR",
];
/// `HF_HOME` itself is often a scratch disk that also has the outputs of runs.
const CACHES_IN_HF_HOME: [&str; 5] = ["hub", "datasets", "xet", "modules", "assets"];

/// The limit for the entries of one folder that are examined. A data set may have millions.
const MAX_ENTRIES: usize = 200;

/// Creates a folder if it is missing, and returns its absolute path without links.
///
/// # Errors
/// Returns an error if the folder cannot be created.
pub fn create(folder: &Path) -> io::Result<PathBuf> {
    fs::create_dir_all(folder)?;
    folder.canonicalize()
}

/// Returns the user's cache folders, except any that contains the program or the state of jobs.
pub(super) fn caches(program_folder: &Path) -> Vec<PathBuf> {
    let variable = |name| PathBuf::from(env::var_os(name).unwrap_or_default());
    let compiled = env::temp_dir().join(format!("torchinductor_{}", muster_client::user_name()));
    let folders = (CACHE_VARIABLES.map(variable).into_iter())
        .chain(CACHES_IN_HOME.map(|name| variable("HOME").join(name)))
        .chain(CACHES_IN_HF_HOME.map(|name| variable("HF_HOME").join(name)))
        .chain(compiled.exists().then_some(compiled));
    let state = muster_client::state_folder().ok().flatten();
    let protected = [program_folder].into_iter().chain(state.as_deref());
    let protected: Vec<_> = protected.map(without_links).collect();
    let is_cache = |folder: &PathBuf| {
        let real = without_links(folder);
        folder.is_absolute() && !protected.iter().any(|it| it.starts_with(&real))
    };
    folders.filter(is_cache).collect()
}

/// Returns the folders to cover with overlays, parents first.
///
/// One overlay on `/` is not possible: an overlay ends at a mount point, and an ordinary user's
/// cannot change anything below a folder of another user or group. The search therefore starts from
/// the places that the program is likely to write to.
pub(super) fn choose_overlays(
    program_folder: &Path,
    words: &[String],
    writable: &[PathBuf],
) -> io::Result<Vec<PathBuf>> {
    let mount_points = mount_points()?;
    let values = env::vars_os().map(|(_, value)| PathBuf::from(value));
    let arguments = words.iter().flat_map(|word| paths_in(word));
    // Examining a mount point that the program does not use could block on its server.
    let top_level = entries(Path::new("/")).filter(|path| !mount_points.contains(path));
    let places = [program_folder.to_owned(), env::temp_dir(), "/tmp".into()]
        .into_iter()
        .chain(entries(program_folder))
        .chain(arguments.map(|path| program_folder.join(path)))
        .chain(values.filter(|path| path.is_absolute()))
        .chain(top_level);
    let folders = places.filter_map(|place| widest_overlay(&place, &mount_points));
    let folders = folders.filter(|folder| !writable.iter().any(|it| folder.starts_with(it)));
    Ok(Vec::from_iter(folders.collect::<BTreeSet<_>>()))
}

/// Returns the parts of an argument that may be paths, as in `--out=/x` or `sh -c 'rm /x'`.
fn paths_in(word: &str) -> impl Iterator<Item = &str> {
    let parts = word.split(|letter: char| letter.is_whitespace() || "=,;'\"<>".contains(letter));
    parts.chain([word]).filter(|part| part.contains('/'))
}

/// Returns the highest folder whose overlay lets this user write at `place`.
fn widest_overlay(place: &Path, mount_points: &[PathBuf]) -> Option<PathBuf> {
    let place = without_links(place);
    let mut widest = None;
    for folder in place.ancestors().filter(|folder| folder.is_dir()) {
        let is_below = |point: &PathBuf| point != folder && point.starts_with(folder);
        if is_special(folder) || folder.to_str().is_none() || mount_points.iter().any(is_below) {
            break;
        }
        if access(folder, Access::WRITE_OK).is_ok() {
            widest = Some(folder.to_owned());
        }
        if !is_own(folder) {
            break;
        }
    }
    widest
}

/// Whether a folder has the kernel's own files, or the shared memory of other processes.
fn is_special(folder: &Path) -> bool {
    let is_below = |root: &str| folder.starts_with(root);
    let is_ordinary = is_below("/dev/shm") && folder != Path::new("/dev/shm");
    ["/proc", "/sys", "/dev"].into_iter().any(is_below) && !is_ordinary
}

fn is_own(folder: &Path) -> bool {
    let own = (geteuid().as_raw(), getegid().as_raw());
    geteuid().is_root() || fs::metadata(folder).is_ok_and(|it| (it.uid(), it.gid()) == own)
}

/// Resolves the links in the part of an absolute path that exists.
fn without_links(path: &Path) -> PathBuf {
    let resolve = |existing: &Path| {
        let rest = path.strip_prefix(existing).ok()?;
        let real = existing.canonicalize().ok()?;
        let names = rest.iter().take_while(|name| *name != "..");
        Some(real.iter().chain(names).collect())
    };
    let resolved = path.ancestors().find_map(resolve);
    resolved.unwrap_or_else(|| path.to_owned())
}

fn entries(folder: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    let entries = entries.filter(|entry| entry.file_type().is_ok_and(|kind| !kind.is_file()));
    entries.take(MAX_ENTRIES).map(|entry| entry.path())
}

fn mount_points() -> io::Result<Vec<PathBuf>> {
    let table = fs::read("/proc/self/mounts")?;
    let table = String::from_utf8_lossy(&table);
    let escapes = [
        ("\\040", " "),
        ("\\011", "\t"),
        ("\\012", "\n"),
        ("\\134", "\\"),
    ];
    let unescape = |field: &str| {
        let replace = |text: String, (code, letter)| text.replace::<&str>(code, letter);
        PathBuf::from(escapes.into_iter().fold(field.to_owned(), replace))
    };
    let fields = table.lines().filter_map(|line| line.split(' ').nth(1));
    Ok(fields.map(unescape).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlay_follows_links_and_ends_below_a_folder_with_a_mount_point() {
        let root = tempfile::tempdir().unwrap();
        let root = root.path().canonicalize().unwrap();
        fs::create_dir_all(root.join("scratch/runs")).unwrap();
        std::os::unix::fs::symlink("scratch/runs", root.join("out")).unwrap();
        let mount_points = [root.join("data")];
        let widest = |place: &str| widest_overlay(&root.join(place), &mount_points);
        assert_eq!(widest("out/new/deep"), Some(root.join("scratch")));
        assert_eq!(widest("missing"), None);
        assert_eq!(widest("/dev/shm/missing"), None);
        assert_eq!(widest("/proc/self"), None);
    }

    #[test]
    fn paths_are_found_in_options_and_shell_commands() {
        let has = |word, path| paths_in(word).any(|part| part == path);
        assert!(has("--out=/scratch/x", "/scratch/x"));
        assert!(has("python train.py >'../log'", "../log"));
        assert!(has("/my runs/x", "/my runs/x"));
        assert_eq!(paths_in("--lr=0.1").count(), 0);
    }
}
