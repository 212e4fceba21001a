//! Tests how a folder is related to the project that a job has recorded.

use std::fs;

use super::*;

struct Disk(tempfile::TempDir);

impl Disk {
    fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn create(&self, name: &str, script: &str) -> Project {
        fs::create_dir_all(self.path(name)).unwrap();
        fs::write(self.path(name).join("train.py"), script).unwrap();
        self.open(name)
    }

    fn open(&self, name: &str) -> Project {
        let project = Project::at(&self.path(name), Some(&self.path(name).join("train.py")));
        assert_eq!(Project::from_source(&project.to_source()).unwrap(), project);
        project
    }
}

/// Returns the relation to a job that was started before the current folder was created.
fn to_older(current: &Project, recorded: &Project) -> Relation {
    current.relation_to(recorded, UNIX_EPOCH)
}

#[test]
fn two_folders_are_two_projects_even_with_equal_code() {
    let disk = Disk::new();
    let first = disk.create("a", "code");
    assert_eq!(to_older(&disk.create("b", "code"), &first), Relation::Other);
    assert_eq!(
        to_older(&disk.create("a", "edited"), &first),
        Relation::Same
    );
    std::os::unix::fs::symlink(disk.path("a"), disk.path("link")).unwrap();
    assert_eq!(to_older(&disk.open("link"), &first), Relation::Same);
}

#[test]
fn renamed_folder_keeps_its_jobs_and_no_other_folder_gets_them() {
    let disk = Disk::new();
    let first = disk.create("a", "code");
    let twin = disk.create("twin", "code");
    fs::rename(disk.path("a"), disk.path("b")).unwrap();
    assert_eq!(
        to_older(&disk.create("b", "edited"), &first),
        Relation::Same
    );
    assert_eq!(
        to_older(&disk.create("c", "other"), &first),
        Relation::Other
    );
    if twin.id.is_some_and(|id| id.created.is_some()) {
        let later = SystemTime::now() + Duration::from_secs(1);
        assert_eq!(twin.relation_to(&first, later), Relation::Other);
    } else {
        #[expect(clippy::print_stderr, reason = "tells the test runner")]
        {
            eprintln!("SKIPPED: this file system does not record creation times");
        }
    }
}

#[test]
fn folder_that_moved_to_another_file_system_is_recognized_by_its_script() {
    let disk = Disk::new();
    let first = disk.create("a", "code");
    let copy = disk.create("b", "code");
    fs::remove_dir_all(disk.path("a")).unwrap();
    assert_eq!(to_older(&copy, &first), Relation::Same);
}

#[test]
fn checkout_on_another_machine_needs_the_same_path_and_script() {
    let disk = Disk::new();
    let remote = |project: Project| Project {
        machine: Some("laptop 00000000".to_owned()),
        id: FolderId::parse("1:1"),
        ..project
    };
    let recorded = remote(disk.create("a", "code"));
    assert_eq!(to_older(&disk.open("a"), &recorded), Relation::Same);
    assert_eq!(
        to_older(&disk.create("a", "edited"), &recorded),
        Relation::Unknown
    );
    fs::remove_dir_all(disk.path("a")).unwrap();
    assert_eq!(
        to_older(&disk.create("b", "code"), &recorded),
        Relation::Unknown
    );
    assert!(recorded.describe().ends_with("/a on laptop"));
}

#[test]
fn job_of_an_earlier_release_stays_with_its_folder_while_that_exists() {
    let disk = Disk::new();
    let recorded = Project::from_path(disk.create("a", "code").folder);
    let other = disk.create("b", "other");
    assert_eq!(to_older(&disk.open("a"), &recorded), Relation::Same);
    assert_eq!(to_older(&other, &recorded), Relation::Other);
    fs::remove_dir_all(disk.path("a")).unwrap();
    assert_eq!(to_older(&other, &recorded), Relation::Same);
}
