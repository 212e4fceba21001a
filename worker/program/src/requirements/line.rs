//! One line of a requirements file, as far as it refers to local files or leaves a version open.

/// The meaning of a line.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Line<'a> {
    /// `-r` with a local file.
    Include(&'a str),
    /// `-c` with a local file.
    Constraints(&'a str),
    /// `--find-links` with a local folder.
    FindLinks(&'a str),
    /// The path of a package or an archive.
    Local(&'a str),
    /// The name of a package with one possible version.
    Pinned(String),
    /// The name of a package with several possible versions.
    Unpinned(String),
}

impl<'a> Line<'a> {
    /// Parses a line. Returns `None` for comments, URLs and other options.
    pub(super) fn parse(line: &'a str) -> Option<Self> {
        let before = |text: &'a str, end: &str| text.split(end).next().unwrap_or(text).trim();
        let line = before(before(line, " #"), "\t#");
        let option = |short: &str, long: &str| {
            let value = line
                .strip_prefix(long)
                .or_else(|| line.strip_prefix(short))?;
            Some(
                value
                    .trim_start_matches(['=', ' ', '\t'])
                    .trim_matches(['"', '\'']),
            )
        };
        if let Some(file) = option("-r", "--requirement") {
            return local_path(file).map(Self::Include);
        }
        if let Some(file) = option("-c", "--constraint") {
            return local_path(file).map(Self::Constraints);
        }
        if let Some(folder) = option("-f", "--find-links") {
            return local_path(folder).map(Self::FindLinks);
        }
        let editable = option("-e", "--editable");
        if editable.is_none() && line.starts_with(['-', '#']) {
            return None;
        }
        let requirement = before(before(editable.unwrap_or(line), ";"), " --");
        let location = match requirement.split_once('@') {
            Some((name, location)) if !name.contains('/') => Some(location.trim()),
            _ if editable.is_some()
                || requirement.starts_with('.')
                || requirement.contains('/')
                || archive_package(requirement).is_some() =>
            {
                Some(requirement)
            }
            _ => None,
        };
        if let Some(location) = location {
            return local_path(before(before(location, "["), "#")).map(Self::Local);
        }
        let name = normalize_name(requirement.split(|c| !is_in_name(c)).next()?)?;
        Some(
            if requirement.contains("==") && !requirement.contains('*') {
                Self::Pinned(name)
            } else {
                Self::Unpinned(name)
            },
        )
    }
}

/// Returns the path of a location, unless it is remote or depends on a variable.
fn local_path(location: &str) -> Option<&str> {
    let path = location.strip_prefix("file://");
    let path = path.or_else(|| location.strip_prefix("file:"));
    Some(path.unwrap_or(location)).filter(|path| !path.contains("://") && !path.contains("${"))
}

/// Returns the package name in the file name of a wheel or a source distribution.
pub(super) fn archive_package(file_name: &str) -> Option<&str> {
    if let Some(stem) = file_name.strip_suffix(".whl") {
        return stem.split('-').next();
    }
    let stem = file_name.strip_suffix(".tar.gz");
    let stem = stem.or_else(|| file_name.strip_suffix(".zip"))?;
    Some(stem.rsplit_once('-').map_or(stem, |(name, _)| name))
}

fn is_in_name(c: char) -> bool {
    c.is_ascii_alphanumeric() || "-_.".contains(c)
}

/// Returns the canonical spelling of a package name, or `None` if it is invalid.
pub(super) fn normalize_name(name: &str) -> Option<String> {
    let is_valid = !name.is_empty() && name.trim_matches(['-', '_', '.']) == name;
    (is_valid && name.chars().all(is_in_name))
        .then(|| name.to_ascii_lowercase().replace(['_', '.'], "-"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_classified() {
        let pinned = |name: &str| Some(Line::Pinned(name.to_owned()));
        let unpinned = |name: &str| Some(Line::Unpinned(name.to_owned()));
        for (text, expected) in [
            ("", None),
            ("# torch", None),
            ("--require-hashes", None),
            ("--extra-index-url https://example.org/simple", None),
            ("-r https://example.org/base.txt", None),
            ("-e git+ssh://git@example.org/a.git#egg=a", None),
            ("a @ https://example.org/a-1-py3-none-any.whl", None),
            ("-rbase.txt  # shared", Some(Line::Include("base.txt"))),
            ("--constraint=c.txt", Some(Line::Constraints("c.txt"))),
            ("-f wheels", Some(Line::FindLinks("wheels"))),
            ("-e .[train]", Some(Line::Local("."))),
            ("-e lib", Some(Line::Local("lib"))),
            (
                "a @ file:///opt/a ; os_name == 'posix'",
                Some(Line::Local("/opt/a")),
            ),
            ("a-1.tar.gz", Some(Line::Local("a-1.tar.gz"))),
            ("Torch==2.9.0+cpu --hash=sha256:00", pinned("torch")),
            ("my_lib[x] == 1", pinned("my-lib")),
            ("numpy==2.*", unpinned("numpy")),
            ("numpy>=2; python_version == '3.12'", unpinned("numpy")),
        ] {
            assert_eq!(Line::parse(text), expected, "{text}");
        }
    }
}
