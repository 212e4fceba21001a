//! Tests of which files an environment depends on.

use tempfile::TempDir;

use super::*;

fn folder_with(files: &[(&str, &str)]) -> TempDir {
    let folder = TempDir::new().unwrap();
    for (name, text) in files {
        let file = folder.path().join(name);
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(file, text).unwrap();
    }
    folder
}

fn read(folder: &TempDir, path: &str) -> Result<Requirements, String> {
    Requirements::read(folder.path(), Path::new(path))
}

#[test]
fn digest_follows_every_input_but_not_the_code_or_its_folder() {
    let files = [
        ("deps/main.txt", "-r base.txt\n-c pins.txt\n-f ../wheels\n"),
        (
            "deps/base.txt",
            "-r main.txt\nnumpy\nscipy>=1\nmuster_train\n",
        ),
        ("deps/pins.txt", "numpy==2.0\npandas<3\n"),
        ("wheels/my_lib-1-py3-none-any.whl", "zip"),
        (".python-version", "3.12"),
        ("train.py", ""),
    ];
    let original = read(&folder_with(&files), "deps/main.txt").unwrap();
    let warning = original.unpinned_warning().unwrap();
    assert!(warning.contains("does not pin scipy;"), "{warning}");
    assert_eq!(original.local_archives, ["my-lib".to_owned()].into());
    for (name, text) in files {
        let folder = folder_with(&files);
        fs::write(folder.path().join(name), format!("{text}\n")).unwrap();
        let digest = read(&folder, "deps/main.txt").unwrap().digest();
        assert_eq!(digest == original.digest(), name == "train.py", "{name}");
    }
}

#[test]
fn local_package_ties_the_environment_to_its_folder() {
    let lock = "[[package]]\nname = 'a'\nsource = { editable = '.' }\n";
    for (files, path) in [
        (&[("r.txt", "-e ."), ("setup.py", "")][..], "r.txt"),
        (&[("pyproject.toml", "[build-system]")], "."),
        (
            &[("pyproject.toml", ""), ("uv.lock", lock)],
            "pyproject.toml",
        ),
    ] {
        let folders = [folder_with(files), folder_with(files)];
        let [first, second] = folders.each_ref().map(|folder| read(folder, path).unwrap());
        assert_eq!(first.local_packages, [folders[0].path().to_owned()].into());
        assert_ne!(first.digest(), second.digest(), "{path}");
        assert_eq!(first.unpinned_warning().is_some(), path == ".", "{path}");
    }
}

#[test]
fn unusable_definition_is_refused_with_its_file() {
    let folder = folder_with(&[
        ("r.txt", "-c gone.txt"),
        ("a/pyproject.toml", "[project"),
        ("b/pyproject.toml", "tool.uv.sources.a.path = '../a'"),
    ]);
    for (path, expected) in [
        ("none.txt", "none.txt: No such file"),
        ("r.txt", "gone.txt: No such file"),
        (".", "pyproject.toml: No such file"),
        ("/dev/zero", "not a regular file"),
        ("uv.lock", "name its pyproject.toml"),
        ("a", "a/pyproject.toml is invalid"),
        ("b", "run `uv lock`"),
    ] {
        let error = read(&folder, path).unwrap_err();
        assert!(error.contains(expected), "{path}: {error}");
    }
}
