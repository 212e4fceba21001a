//! The record of which project a local run belongs to, and the default names that follow from it.

use std::ffi::OsStr;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use muster_cluster::job::source::Source;

use super::{ALIAS, Project, Relation};
use crate::sources::main_file;

/// The file in a job's directory with the path of the job file, or of the program's folder. It is
/// the only record of earlier releases.
const PATH_FILE: &str = "job-file";

/// The file in a job's directory with its project, as JSON.
const PROJECT_FILE: &str = "project.json";

/// The key of the job file's name in that file.
const JOB_FILE: &str = "job_file";

/// The project that starts a job, and its job file.
#[derive(Clone, Debug, Default)]
pub struct Claim {
    pub project: Project,
    /// The name of the job file in the project's folder; `None` for a command.
    job_file: Option<String>,
    /// The default name, if the job has another one because that was taken.
    pub alias: Option<String>,
}

/// The name of an unnamed job.
#[derive(Debug)]
pub struct DefaultName {
    pub name: String,
    /// The job file or folder that has the preferred name, if it is another one.
    pub taken_by: Option<PathBuf>,
}

impl Claim {
    /// Returns the claim of the job file at an absolute path.
    #[must_use]
    pub fn of_job_file(file: &Path) -> Self {
        Self {
            project: Project::at(file.parent().unwrap_or(Path::new("/")), Some(file)),
            job_file: Some(text(file.file_name())),
            alias: None,
        }
    }

    /// Returns the claim of a command that runs in `folder`.
    #[must_use]
    pub fn of_command(folder: &Path, command: &[String]) -> Self {
        Self::of_project(Project::at(folder, main_file(folder, command).as_deref()))
    }

    #[must_use]
    pub fn of_project(project: Project) -> Self {
        Self {
            project,
            ..Self::default()
        }
    }

    /// Returns the path of the job file, or else of the folder.
    #[must_use]
    pub fn path(&self) -> PathBuf {
        match &self.job_file {
            Some(name) => self.project.folder.join(name),
            None => self.project.folder.clone(),
        }
    }

    /// Returns the project and the alias, as a job's source.
    #[must_use]
    pub fn to_source(&self) -> Source {
        let mut source = self.project.to_source();
        source.extend(self.alias.clone().map(|alias| (ALIAS.to_owned(), alias)));
        source
    }

    /// Reads the claim on a job's directory, with the time at which it was made.
    #[must_use]
    pub fn read(state: &Path) -> Option<(Self, SystemTime)> {
        let path = state.join(PATH_FILE);
        let time = path.metadata().ok()?.modified().unwrap_or(UNIX_EPOCH);
        let json = fs::read(state.join(PROJECT_FILE)).unwrap_or_default();
        let source: Source = serde_json::from_slice(&json).unwrap_or_default();
        if let Some(project) = Project::from_source(&source) {
            let claim = Self {
                project,
                job_file: source.get(JOB_FILE).cloned(),
                alias: source.get(ALIAS).cloned(),
            };
            return Some((claim, time));
        }
        let path = PathBuf::from(fs::read_to_string(path).ok()?);
        let claim = match path.parent().filter(|_| path.is_file()) {
            Some(folder) => Self {
                job_file: Some(text(path.file_name())),
                ..Self::of_project(Project::from_path(folder.to_owned()))
            },
            None => Self::of_project(Project::from_path(path)),
        };
        Some((claim, time))
    }

    /// Records the claim in a job's directory.
    ///
    /// # Errors
    /// Returns an error if the file cannot be written.
    pub fn write(&self, state: &Path) -> std::io::Result<()> {
        let mut source = self.to_source();
        source.extend(
            self.job_file
                .clone()
                .map(|name| (JOB_FILE.to_owned(), name)),
        );
        // The job keeps its alias when the user names it explicitly.
        let alias = Self::read(state).and_then(|(earlier, _)| earlier.alias);
        if let Some(alias) = alias {
            source.entry(ALIAS.to_owned()).or_insert(alias);
        }
        let partial = state.join(format!("{PROJECT_FILE}.partial"));
        fs::write(&partial, serde_json::to_vec(&source)?)?;
        fs::rename(partial, state.join(PROJECT_FILE))?;
        fs::write(state.join(PATH_FILE), self.path().display().to_string())
    }

    /// Returns the claim on a job's directory, and how its project is related to this one.
    #[must_use]
    pub fn compare(&self, state: &Path) -> Option<(Self, Relation)> {
        let (recorded, time) = Self::read(state)?;
        let relation = self.project.relation_to(&recorded.project, time);
        Some((recorded, relation))
    }

    /// Returns the name of an unnamed job from a job file, which is that of the file's folder.
    #[must_use]
    pub fn default_name_of_file(&self, file: &Path, runs_dir: &Path) -> DefaultName {
        let preferred = text(file.parent().and_then(Path::file_name));
        let fallback = format!("{preferred}-{}", text(file.file_stem()));
        self.default_name(preferred, &fallback, runs_dir)
    }

    /// Returns the name that this job has had before, or else the first free one of `preferred`,
    /// `fallback`, and `fallback` with a number.
    #[must_use]
    pub fn default_name(&self, preferred: String, fallback: &str, runs_dir: &Path) -> DefaultName {
        // A job for a cluster has no local runs to avoid.
        if runs_dir.as_os_str().is_empty() {
            return DefaultName {
                name: preferred,
                taken_by: None,
            };
        }
        let holder = self.compare_job(&runs_dir.join(&preferred));
        let relation = holder.as_ref().map(|(_, relation)| *relation);
        let taken_by = holder.map(|(claim, _)| claim.path());
        let is_own = |name: &str| {
            let compared = self.compare_job(&runs_dir.join(name));
            compared.is_some_and(|(claim, relation)| {
                let has_name = name == fallback || claim.alias.as_ref() == Some(&preferred);
                relation == Relation::Same && has_name
            })
        };
        if relation != Some(Relation::Same)
            && let Some(name) = names_after(runs_dir, &preferred).find(|name| is_own(name))
        {
            return DefaultName { name, taken_by };
        }
        if relation != Some(Relation::Other) {
            return DefaultName {
                name: preferred,
                taken_by: None,
            };
        }
        let numbered = (2..).map(|number| format!("{fallback}-{number}"));
        let mut names = std::iter::once(fallback.to_owned()).chain(numbered);
        let is_available = |name: &String| {
            let compared = self.compare_job(&runs_dir.join(name));
            compared.is_none_or(|(_, relation)| relation != Relation::Other)
        };
        DefaultName {
            name: names.find(is_available).unwrap_or(preferred),
            taken_by,
        }
    }

    /// Like [`Self::compare`], but another job file in the project counts as another project.
    fn compare_job(&self, state: &Path) -> Option<(Self, Relation)> {
        let (recorded, relation) = self.compare(state)?;
        let exists = match &recorded.job_file {
            Some(name) => self.project.folder.join(name).exists(),
            None => recorded.project.folder.exists(),
        };
        if recorded.job_file != self.job_file && exists {
            return Some((recorded, Relation::Other));
        }
        Some((recorded, relation))
    }
}

/// Returns the names of the local runs that are `name` with a suffix, in order.
pub(super) fn names_after(runs_dir: &Path, name: &str) -> impl Iterator<Item = String> + use<> {
    let prefix = format!("{name}-");
    let entries = fs::read_dir(runs_dir).into_iter().flatten().flatten();
    let names = entries.filter_map(|entry| entry.file_name().into_string().ok());
    let mut names: Vec<String> = names.filter(|it| it.starts_with(&prefix)).collect();
    names.sort();
    names.into_iter()
}

fn text(part: Option<&OsStr>) -> String {
    part.unwrap_or_default().to_string_lossy().into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Starts the unnamed job of a file. Returns its name, and the holder of its preferred name.
    fn run(file: &Path, runs_dir: &Path) -> (String, Option<PathBuf>) {
        let mut claim = Claim::of_job_file(file);
        let DefaultName { name, taken_by } = claim.default_name_of_file(file, runs_dir);
        claim.alias = taken_by.as_ref().map(|_| "two".to_owned());
        fs::create_dir_all(runs_dir.join(&name)).unwrap();
        claim.write(&runs_dir.join(&name)).unwrap();
        (name, taken_by)
    }

    #[test]
    fn each_job_file_keeps_its_own_name() {
        let folder = tempfile::tempdir().unwrap();
        let root = folder.path().canonicalize().unwrap();
        let runs_dir = root.join("train");
        let [a, b, other_b] =
            ["here/two/a.toml", "here/two/b.toml", "there/two/b.toml"].map(|name| {
                let file = root.join(name);
                fs::create_dir_all(file.parent().unwrap()).unwrap();
                fs::write(&file, "").unwrap();
                file
            });
        assert_eq!(run(&a, &runs_dir), ("two".to_owned(), None));
        assert_eq!(run(&b, &runs_dir), ("two-b".to_owned(), Some(a.clone())));
        assert_eq!(run(&b, &runs_dir), ("two-b".to_owned(), Some(a.clone())));
        assert_eq!(run(&a, &runs_dir), ("two".to_owned(), None));
        assert_eq!(
            run(&other_b, &runs_dir),
            ("two-b-2".to_owned(), Some(a.clone()))
        );

        fs::rename(root.join("here"), root.join("moved")).unwrap();
        assert_eq!(run(&other_b, &runs_dir).0, "two-b-2");
        assert_eq!(run(&root.join("moved/two/b.toml"), &runs_dir).0, "two-b");
        assert_eq!(run(&root.join("moved/two/a.toml"), &runs_dir).0, "two");
        fs::remove_dir_all(runs_dir.join("two")).unwrap();
        assert_eq!(run(&other_b, &runs_dir).0, "two-b-2");
    }
}
