//! Power loss, simulated by copying the image of a mounted disk without its page cache.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;

use muster_tests::eventually;

use super::{JOB, TIMEOUT, cluster, hide_project, start_worker, submit, write};

/// A mounted ext4 image.
struct Disk(PathBuf);

impl Disk {
    fn mount(image: &Path, folder: PathBuf) -> Option<Self> {
        fs::create_dir(&folder).unwrap();
        succeeds(Command::new("mount").arg("-oloop").arg(image).arg(&folder)).then(|| Self(folder))
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        succeeds(Command::new("umount").arg("--lazy").arg(&self.0));
    }
}

fn succeeds(command: &mut Command) -> bool {
    command.output().is_ok_and(|output| output.status.success())
}

#[test]
fn inputs_outputs_and_downloads_of_a_completed_job_survive_a_power_loss() {
    let mut cluster = cluster();
    let root = cluster.sandbox.path().to_owned();
    let image = root.join("image");
    File::create(&image).unwrap().set_len(32 << 20).unwrap();
    let is_formatted = succeeds(Command::new("mkfs.ext4").arg("-q").arg(&image));
    let Some(disk) = Disk::mount(&image, root.join("disk-w")).filter(|_| is_formatted) else {
        eprintln!("SKIPPED: this test needs root, mkfs.ext4 and a loop device");
        return;
    };
    // Returns the contents of the files with this name, as a power loss would leave them.
    let after_power_loss = |name: &str| {
        // This commits the journal, which has the names of all files but not their contents.
        let unrelated = tempfile::NamedTempFile::new_in(&disk.0).unwrap();
        unrelated.as_file().sync_all().unwrap();
        let copy = tempfile::tempdir().unwrap();
        fs::copy(&image, copy.path().join("image")).unwrap();
        let after = Disk::mount(&copy.path().join("image"), copy.path().join("disk")).unwrap();
        let mut files = muster_storage::archive::list(&after.0, |_| false).unwrap();
        files.retain(|(path, _)| path.ends_with(name));
        let read = |(path, _): (PathBuf, _)| fs::read_to_string(after.0.join(path)).unwrap();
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
