//! The projects on the users' machine: their files, the edits to them, and the results that a fresh
//! run of their versions gives.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::LazyLock;

use muster_tests::Sandbox;

use super::BINARY;
use super::action::{Part, Trainer};
use super::site::Site;

pub(super) const PROJECTS: [&str; 2] = ["cats", "dogs"];

/// The user who works on all projects.
pub(super) const USER: &str = "carol";

/// The settings that affect results, apart from the learning rate and the number of steps.
pub(super) const MODEL: [&str; 6] = [
    "model.hidden=[8]",
    "train.global_batch_size=16",
    "train.logical_shards=2",
    "train.evaluate_every_steps=1000000",
    "schedule.kind=constant",
    "schedule.warmup_steps=0",
];

/// The interpreter for programs, if this machine has one with PyTorch.
pub(super) static PYTHON: LazyLock<Option<String>> = LazyLock::new(|| {
    let python = std::env::var("PYTHON").unwrap_or_else(|_| "/usr/bin/python3".to_owned());
    let probe = "import importlib.util; assert importlib.util.find_spec('torch')";
    let output = Command::new(&python).args(["-c", probe]).output();
    if !output.is_ok_and(|it| it.status.success()) {
        eprintln!("SKIPPED: {python} has no torch, so built-in models replace the programs");
        return None;
    }
    Some(python)
});

/// A script that treats its files as a trainer with a limit on its checkpoints does.
const ROTATE: &str = "echo checked > checkpoints/new
rm checkpoints/old
echo checked >> data.txt
echo checked > ../net/job.toml
echo \"the script has ended\" >&2
exit 1
";

/// The number of edits to each [`Part`] of a job.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Version {
    pub(super) training: u32,
    pub(super) export: u32,
}

#[derive(Default)]
pub(super) struct Projects {
    versions: BTreeMap<(&'static str, Trainer), Version>,
    /// The contents of the projects' files, by their paths on the laptop's disk.
    files: BTreeMap<PathBuf, String>,
}

impl Trainer {
    /// Returns the trainer that this machine can run in place of this one.
    pub(super) fn or_available(self) -> Self {
        if self == Self::Program && PYTHON.is_some() {
            self
        } else {
            Self::Model
        }
    }

    /// Returns the default name of its job, which is also that of its folder in a project.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Model => "net",
            Self::Program => "train",
        }
    }
}

impl Projects {
    /// Creates the projects, unless they exist.
    pub(super) fn create(&mut self, site: &Site) {
        if !self.files.is_empty() {
            return;
        }
        for project in PROJECTS {
            let data = data_of(project).to_string();
            let sweep = "echo \"$(cat data.txt) $1 $MUSTER_ARRAY_INDEX\" > result.txt";
            for (name, content) in [
                ("train/data.txt", data.as_str()),
                ("scripts/data.txt", &data),
                ("scripts/sweep.sh", sweep),
                ("scripts/rotate.sh", ROTATE),
                ("scripts/checkpoints/old", "weights"),
            ] {
                self.write(site, project, name, content);
            }
            self.write_version(site, project, Trainer::Model);
            self.write_version(site, project, Trainer::Program);
        }
    }

    pub(super) fn version(&self, project: &'static str, trainer: Trainer) -> Version {
        self.versions
            .get(&(project, trainer))
            .copied()
            .unwrap_or_default()
    }

    pub(super) fn edit(
        &mut self,
        site: &Site,
        project: &'static str,
        trainer: Trainer,
        part: Part,
    ) {
        self.create(site);
        let trainer = trainer.or_available();
        let version = self.versions.entry((project, trainer)).or_default();
        match part {
            Part::Training => version.training += 1,
            Part::Export => version.export += 1,
        }
        self.write_version(site, project, trainer);
    }

    /// Runs `muster check`. It reports that the script has failed, once that has tried its changes.
    pub(super) fn run_check(&mut self, site: &Site, project: &str) {
        self.create(site);
        let arguments = ["check", "--", "sh", "rotate.sh"];
        let output = site.try_run_in(&format!("{project}/scripts"), USER, &arguments);
        let has_run = String::from_utf8_lossy(&output.stderr).contains("the script has ended");
        assert!(output.status.code() == Some(2) && has_run, "{output:?}");
    }

    /// Checks that the projects have exactly the files that their user has written.
    pub(super) fn check_files(&self, site: &Site) {
        let mut files = BTreeMap::new();
        for project in PROJECTS {
            read_files(&site.laptop(), project.as_ref(), &mut files);
        }
        for path in files.keys().chain(self.files.keys()) {
            assert_eq!(
                files.get(path),
                self.files.get(path),
                "the user's file {path:?}"
            );
        }
    }

    fn write_version(&mut self, site: &Site, project: &'static str, trainer: Trainer) {
        let Version { training, export } = self.version(project, trainer);
        match trainer {
            Trainer::Model => {
                let data = site.path("digits.csv.gz").display().to_string();
                let job = fs::read_to_string(site.path("small.toml")).unwrap();
                let job = job
                    .replace("name = \"digits\"", &format!("# Edit {export}."))
                    .replace("digits.csv.gz", &data)
                    .replace(
                        "rate = 0.006",
                        &format!("rate = {}", learning_rate(training)),
                    );
                self.write(site, project, "net/job.toml", &job);
            }
            Trainer::Program => {
                let program = include_str!("train.py")
                    .replace("TRAINING = 0", &format!("TRAINING = {training}"))
                    .replace("weights-0", &format!("weights-{export}"));
                self.write(site, project, "train/train.py", &program);
            }
        }
    }

    fn write(&mut self, site: &Site, project: &str, name: &str, content: &str) {
        let name = Path::new(project).join(name);
        let path = site.laptop().join(&name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content).unwrap();
        self.files.insert(name, content.to_owned());
    }
}

/// Returns the number in a project's data file. It is all that differs between new projects.
pub(super) fn data_of(project: &str) -> u32 {
    if project == PROJECTS[0] { 1000 } else { 2000 }
}

/// Returns the weights of a project's program after steps with these versions.
pub(super) fn program_weights(project: &str, steps: &[Version]) -> Vec<f64> {
    let weights = steps.iter().map(|it| data_of(project) + it.training);
    weights.map(f64::from).collect()
}

/// Trains the model on this machine, each step with its version. Returns the final hashes.
pub(super) fn model_hashes(steps: &[Version]) -> [String; 3] {
    let sandbox = Sandbox::new(BINARY);
    let mut num_steps = 0;
    let hashes = steps.chunk_by(|a, b| a.training == b.training).map(|span| {
        num_steps += span.len();
        let train = sandbox.train("small.toml").workers(1).set("workers.max=1");
        let train = MODEL
            .iter()
            .fold(train, |train, setting| train.set(setting));
        let rate = format!(
            "optimizer.learning_rate={}",
            learning_rate(span[0].training)
        );
        let train = train.set(&rate).set(&format!("train.steps={num_steps}"));
        let outcome = train.start().finish();
        outcome.assert_completed(&sandbox, "a fresh run");
        outcome.hashes()
    });
    Vec::from_iter(hashes).pop().unwrap()
}

fn learning_rate(num_edits: u32) -> f64 {
    f64::from(num_edits + 1) / 1000.0
}

/// Adds the files below `folder`, which is relative to `root`.
fn read_files(root: &Path, folder: &Path, files: &mut BTreeMap<PathBuf, String>) {
    for entry in fs::read_dir(root.join(folder))
        .into_iter()
        .flatten()
        .flatten()
    {
        let name = folder.join(entry.file_name());
        if entry.path().is_dir() {
            read_files(root, &name, files);
        } else {
            let bytes = fs::read(entry.path()).unwrap();
            files.insert(name, String::from_utf8_lossy(&bytes).into_owned());
        }
    }
}
