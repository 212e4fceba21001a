//! Chooses the machine's files that a container sees. Everything else is the read-only image.

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::{env, io};

use muster_program::container::path_below;
use muster_program::jobs::{Mount, ProgramSpec};
use muster_program::launch::plan::{PROGRESS_FILE_ENV_VAR, SANDBOX_ENV_VAR};
use muster_program::node::Node;
use muster_storage::cache::Cache;
use serde::Deserialize;

/// The paths that Apptainer mounts by default.
const SYSTEM_PATHS: [&str; 4] = ["/tmp", "/var/tmp", "/etc/hosts", "/etc/localtime"];

/// The variables with the caches of downloaded models and data, and of compiled kernels.
const CACHE_VARIABLES: &[&str] = &[
    "XDG_CACHE_HOME",
    "HF_HOME",
    "HF_HUB_CACHE",
    "HF_DATASETS_CACHE",
    "HF_XET_CACHE",
    "HUGGINGFACE_HUB_CACHE",
    "TRANSFORMERS_CACHE",
    "SENTENCE_TRANSFORMERS_HOME",
    "TORCH_HOME",
    "TORCH_EXTENSIONS_DIR",
    "TORCHINDUCTOR_CACHE_DIR",
    "TRITON_CACHE_DIR",
    "WANDB_CACHE_DIR",
    "WANDB_DIR",
];

/// The folders that the sandbox of a replay lets a program write to; see `cli/runs/src/sandbox`.
#[derive(Deserialize)]
struct Sandbox {
    overlays: Vec<PathBuf>,
    writable: Vec<PathBuf>,
}

/// Checks that this machine has the sources of a job's mounts.
pub(super) fn check(requested: &[Mount]) -> Result<(), String> {
    for Mount { source, .. } in requested {
        source.metadata().map_err(|error| {
            format!(
                "cannot mount {source:?}: {error}; create it on this machine, or remove the mount"
            )
        })?;
    }
    Ok(())
}

/// Returns all mounts for the image that is unpacked in `root`, parents first.
pub(super) fn plan(
    program: &ProgramSpec,
    requested: &[Mount],
    root: &Path,
    cache: &Cache,
) -> io::Result<Vec<Mount>> {
    if program.folder.parent().is_none() {
        return Err(io::Error::other(
            "the program's folder is /; run it from another folder",
        ));
    }
    let required = required_folders(program, cache);
    refuse_replacements(requested, &required)?;
    let sandbox = Sandbox::current()?;
    let mut optional = user_folders(program);
    optional.extend(sandbox.iter().flat_map(|it| it.writable.clone()));
    // An image may have installed its Python or its models in a home directory.
    optional.retain(|folder| !has_folders(&path_below(root, folder)));

    let mut folders = BTreeSet::new();
    for folder in required.into_iter().chain(optional) {
        if let Ok(real) = folder.canonicalize()
            && folder.is_absolute()
        {
            folders.extend([folder, real]);
        }
    }
    let automatic = folders.into_iter().chain(SYSTEM_PATHS.map(PathBuf::from));
    let automatic = automatic.filter(|path| path.exists()).map(|path| Mount {
        source: path.clone(),
        target: path,
        is_read_only: false,
    });
    let mut mounts = requested.to_vec();
    mounts.extend(requested.iter().filter_map(link_target));
    mounts.extend(automatic);
    if let Some(sandbox) = &sandbox {
        for mount in &mut mounts {
            mount.is_read_only |= !sandbox.allows_writes(&mount.source);
        }
    }
    Ok(without_redundant(mounts))
}

/// Refuses a mount that would give the program another folder than its rank has at that path.
fn refuse_replacements(requested: &[Mount], required: &[PathBuf]) -> io::Result<()> {
    for Mount { source, target, .. } in requested {
        if source != target && required.contains(target) {
            return Err(io::Error::other(format!(
                "a mount would replace {target:?}, which the program shares with Muster; choose \
                 another target"
            )));
        }
    }
    Ok(())
}

/// Returns a mount for the real path of one that keeps its path. The container may see the link.
fn link_target(mount: &Mount) -> Option<Mount> {
    let real = mount.source.canonicalize().ok()?;
    (mount.source == mount.target).then(|| Mount {
        source: real.clone(),
        target: real,
        is_read_only: mount.is_read_only,
    })
}

/// Sorts mounts, and removes those that a parent provides. The first one for a target wins.
fn without_redundant(mut mounts: Vec<Mount>) -> Vec<Mount> {
    mounts.sort_by(|a, b| a.target.cmp(&b.target));
    mounts.dedup_by(|a, b| a.target == b.target);
    let mut kept: Vec<Mount> = Vec::new();
    for mount in mounts {
        let parent = kept.iter().rfind(|it| mount.target.starts_with(&it.target));
        let is_provided = parent.is_some_and(|parent| {
            parent.source == parent.target
                && mount.source == mount.target
                && parent.is_read_only == mount.is_read_only
                // A link may lead out of the parent.
                && mount.source.canonicalize().is_ok_and(|real| real == mount.source)
        });
        if !is_provided {
            kept.push(mount);
        }
    }
    kept
}

fn required_folders(program: &ProgramSpec, cache: &Cache) -> Vec<PathBuf> {
    let mut folders = vec![
        program.folder.clone(),
        cache.folder().to_owned(),
        env::temp_dir(),
    ];
    let path = |name| path_variable(program, name);
    let plan = &program.plan;
    folders.extend(plan.snapshot.as_ref().map(|it| it.root.clone()));
    folders.extend(path(SANDBOX_ENV_VAR));
    let files = [plan.relaunch_file.clone(), path(PROGRESS_FILE_ENV_VAR)];
    let files = files.into_iter().flatten();
    folders.extend(files.filter_map(|file| file.parent().map(Path::to_owned)));
    let node = Node::from_env().ok().flatten();
    folders.extend(
        node.and_then(|node| node.log_files)
            .map(|files| files.folder),
    );
    if let Some(state) = state_folder(program) {
        // The Python package does without this folder if the account has no home.
        let _ = DirBuilder::new().recursive(true).mode(0o700).create(&state);
        folders.push(state);
    }
    folders
}

/// Returns the folder in which the Python package keeps its barriers and the ids of tracker runs.
fn state_folder(program: &ProgramSpec) -> Option<PathBuf> {
    let path = |name| path_variable(program, name);
    path("MUSTER_STATE")
        .or_else(|| Some(path("XDG_STATE_HOME")?.join("muster")))
        .or_else(|| Some(path("HOME")?.join(".local/state/muster")))
}

fn user_folders(program: &ProgramSpec) -> Vec<PathBuf> {
    let path = |name| path_variable(program, name);
    let mut folders = Vec::from_iter(CACHE_VARIABLES.iter().copied().filter_map(path));
    for folder in &folders {
        // Only a folder that exists can be mounted. The program reports one that it cannot create.
        let _ = fs::create_dir_all(folder);
    }
    if let Some(home) = path("HOME") {
        folders.extend([home.join(".cache"), home]);
    }
    folders
}

fn path_variable(program: &ProgramSpec, name: &str) -> Option<PathBuf> {
    let value = program
        .variable(name)
        .map(Into::into)
        .or_else(|| env::var_os(name));
    value.map(PathBuf::from).filter(|path| path.is_absolute())
}

fn has_folders(folder: &Path) -> bool {
    let mut entries = fs::read_dir(folder).into_iter().flatten().flatten();
    entries.any(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()))
}

impl Sandbox {
    fn current() -> io::Result<Option<Self>> {
        let Some(folder) = env::var_os(SANDBOX_ENV_VAR) else {
            return Ok(None);
        };
        let plan = fs::read(Path::new(&folder).join("plan.json"))?;
        Ok(serde_json::from_slice(&plan)?)
    }

    fn allows_writes(&self, path: &Path) -> bool {
        let mut folders = self.overlays.iter().chain(&self.writable);
        path.canonicalize()
            .is_ok_and(|real| folders.any(|it| real.starts_with(it)))
    }
}
