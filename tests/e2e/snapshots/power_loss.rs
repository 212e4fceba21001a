//! Power loss, simulated by copying the image of a mounted disk without its page cache.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;

use muster_tests::{Sandbox, TrainCommand, eventually};

use super::{BINARY, JOB, TIMEOUT, cluster, hide_project, start_worker, submit, write};

/// A mounted ext4 image.
struct Disk {
    image: PathBuf,
    folder: PathBuf,
}

impl Disk {
    /// Formats and mounts a new image, or says why the test is skipped.
    fn create(image: &Path, folder: &Path) -> Option<Self> {
        File::create(image).unwrap().set_len(32 << 20).unwrap();
        let is_formatted = succeeds(Command::new("mkfs.ext4").arg("-q").arg(image));
        let disk = Self::mount(image, folder).filter(|_| is_formatted);
        if disk.is_none() {
            eprintln!("SKIPPED: this test needs root, mkfs.ext4 and a loop device");
        }
        disk
    }

    fn mount(image: &Path, folder: &Path) -> Option<Self> {
        fs::create_dir_all(folder).unwrap();
        succeeds(Command::new("mount").arg("-oloop").arg(image).arg(folder)).then(|| Self {
            image: image.to_owned(),
            folder: folder.to_owned(),
        })
    }

    /// Writes the image that a power loss would leave.
    fn copy_without_cache(&self, destination: &Path) {
        // This commits the journal, which has the names of all files but not their contents.
        let unrelated = tempfile::NamedTempFile::new_in(&self.folder).unwrap();
        unrelated.as_file().sync_all().unwrap();
        fs::copy(&self.image, destination).unwrap();
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        succeeds(Command::new("umount").arg("--lazy").arg(&self.folder));
    }
}

fn succeeds(command: &mut Command) -> bool {
    command.output().is_ok_and(|output| output.status.success())
}

#[test]
fn inputs_outputs_and_downloads_of_a_completed_job_survive_a_power_loss() {
    let mut cluster = cluster();
    let root = cluster.sandbox.path().to_owned();
    let Some(disk) = Disk::create(&root.join("image"), &root.join("disk-w")) else {
        return;
    };
    // Returns the contents of the files with this name, as a power loss would leave them.
    let after_power_loss = |name: &str| {
        let copy = tempfile::tempdir().unwrap();
        disk.copy_without_cache(&copy.path().join("image"));
        let after = Disk::mount(&copy.path().join("image"), &copy.path().join("disk")).unwrap();
        let mut files = muster_storage::archive::list(&after.folder, |_| false).unwrap();
        files.retain(|(path, _)| path.ends_with(name));
        let read = |(path, _): (PathBuf, _)| fs::read_to_string(after.folder.join(path)).unwrap();
        files.into_iter().map(read).collect::<Vec<_>>()
    };
    let go = root.join("go");
    let script = format!(
        "touch {0}.waiting; until [ -e {0} ]; do sleep 0.02; done; printf weights > model",
        go.display()
    );
    let files = [("job.toml", JOB), ("run.sh", &script), ("in/rows", "1,2")];
    write(&cluster, &files);
    submit(&cluster, &[]);
    hide_project(&cluster);
    start_worker(&mut cluster, "w");
    eventually(TIMEOUT, "the program to start", || {
        go.with_extension("waiting").exists().then_some(())
    });
    // One copy is in the cache, and one in the working directory.
    assert_eq!(after_power_loss("rows"), ["1,2"; 2]);

    fs::write(go, "").unwrap();
    let _ = cluster.run_ok(&["wait", "p"]);
    assert_eq!(after_power_loss("model"), ["weights"]);

    let _ = cluster.run_ok(&["download", "p", "--output", "disk-w/saved"]);
    assert_eq!(after_power_loss("model"), ["weights"; 2]);
}

#[test]
fn run_resumes_from_its_reported_checkpoint_after_a_power_loss() {
    fn job(sandbox: &Sandbox) -> TrainCommand<'_> {
        let job = sandbox.train("mlp.toml").workers(1).set("train.steps=30");
        job.set("checkpoint.every_steps=10")
    }
    let sandbox = Sandbox::new(BINARY);
    let Some(disk) = Disk::create(&sandbox.path().join("image"), &sandbox.state_dir()) else {
        return;
    };
    let copy = sandbox.path().join("copy");
    drop(job(&sandbox).start_and_pause(0, 15, |train, _| {
        train.wait_for(|event| event["event"] == "checkpoint", TIMEOUT);
        sandbox.kill_all();
        disk.copy_without_cache(&copy);
    }));
    drop(disk);

    let _disk = Disk::mount(&copy, &sandbox.state_dir()).unwrap();
    let resumed = job(&sandbox).start().finish();
    resumed.assert_completed(&sandbox, "after the power loss");
    assert_eq!(resumed.steps(), Vec::from_iter(11..=30));
    let undisturbed = job(&Sandbox::new(BINARY)).start().finish().hashes();
    assert_eq!(resumed.hashes(), undisturbed);
}
