//! Reads a profile from `~/.aws/config` and `~/.aws/credentials`.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use crate::variables::Variables;

/// The settings of the profile that `AWS_PROFILE` selects.
pub(crate) struct Profile {
    pub(crate) name: String,
    settings: BTreeMap<String, String>,
}

impl Profile {
    /// Reads both files. A file that is missing or unreadable has no profiles.
    pub(crate) fn read(variables: &Variables) -> Self {
        let name = variables.get("AWS_PROFILE").unwrap_or("default");
        let text = |variable: &str, file: &str| {
            let in_home = || Some(Path::new(variables.get("HOME")?).join(".aws").join(file));
            let path = variables.get(variable).map(PathBuf::from).or_else(in_home);
            let text = path.map_or(Err(io::ErrorKind::NotFound.into()), std::fs::read_to_string);
            text.unwrap_or_default()
        };
        let config = text("AWS_CONFIG_FILE", "config");
        let mut settings = section(&config, &format!("profile {name}"));
        if name == "default" {
            settings.extend(section(&config, name));
        }
        let credentials = text("AWS_SHARED_CREDENTIALS_FILE", "credentials");
        settings.extend(section(&credentials, name));
        Self {
            name: name.to_owned(),
            settings,
        }
    }

    pub(crate) fn get(&self, key: &str) -> Option<&str> {
        self.settings.get(key).map(String::as_str)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.settings.is_empty()
    }
}

/// Returns the non-empty settings in one section of an INI file.
fn section(text: &str, wanted: &str) -> BTreeMap<String, String> {
    let mut settings = BTreeMap::new();
    let mut is_inside = false;
    for line in text.lines().map(str::trim) {
        if let Some((header, _)) = line.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
            is_inside = header.split_whitespace().eq(wanted.split_whitespace());
        } else if is_inside
            && !line.starts_with(['#', ';'])
            && let Some((key, value)) = line.split_once('=')
            && !value.trim().is_empty()
        {
            settings.insert(key.trim().to_lowercase(), value.trim().to_owned());
        }
    }
    settings
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_settings_of_the_wanted_section_are_read() {
        let text = "[default]\nregion = a\n[profile  lab] # note\n; region = b\nRegion=c\ns3 =\n  \
                    endpoint_url = http://x/?a=b\n[lab]\nregion = d\n";
        let settings: Vec<_> = section(text, "profile lab").into_iter().collect();
        let pair = |key: &str, value: &str| (key.to_owned(), value.to_owned());
        let expected = [pair("endpoint_url", "http://x/?a=b"), pair("region", "c")];
        assert_eq!(settings, expected);
    }
}
