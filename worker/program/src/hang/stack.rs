//! A Python stack, and the line of the user's own code in it.

use std::path::Path;

use serde::Deserialize;

/// The file, line and function of each frame, innermost first.
#[derive(Clone, Debug, Default, Deserialize)]
pub(super) struct Stack(Vec<(String, u32, String)>);

impl Stack {
    /// Parses the main thread's stack, which is the last one in a dump of `faulthandler`.
    pub(super) fn from_dump(dump: &str) -> Self {
        let thread = dump.rsplit("(most recent call first):").next();
        let frames = thread.unwrap_or_default().lines().filter_map(|line| {
            let line = line.trim().strip_prefix("File \"")?;
            let (file, rest) = line.rsplit_once("\", line ")?;
            let (number, function) = rest.split_once(" in ")?;
            Some((file.to_owned(), number.parse().ok()?, function.to_owned()))
        });
        Self(frames.collect())
    }

    pub(super) fn is_in_data_loader(&self) -> bool {
        let mut frames = self.0.iter();
        frames.any(|(file, ..)| file.ends_with("/torch/utils/data/dataloader.py"))
    }

    /// Returns the innermost line outside of libraries, relative to the program's folder. If the
    /// script itself is installed, returns the innermost line of any package but PyTorch.
    pub(super) fn location(&self, folder: &Path) -> Option<String> {
        let is_package = |file: &str| file.contains("-packages/");
        let is_library = |file: &str| {
            let parts = ["/lib/python", "/lib64/python", "/torchinductor_"];
            is_package(file)
                || file.starts_with('<')
                || parts.iter().any(|part| file.contains(part))
        };
        let own = self.0.iter().find(|(file, ..)| !is_library(file));
        let (file, line, function) = own.or_else(|| {
            let mut frames = self.0.iter();
            frames.find(|(file, ..)| is_package(file) && !file.contains("-packages/torch/"))
        })?;
        let file = Path::new(file);
        let file = file.strip_prefix(folder).unwrap_or(file).display();
        Some(match function.as_str() {
            "<module>" => format!("{file}:{line}"),
            _ => format!("{file}:{line} in {function}"),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIBRARIES: &str = r#"Current thread 0x01 (most recent call first):
  File "/job/other.py", line 1 in run

Thread 0x02 (most recent call first):
  File "/usr/lib/python3.11/queue.py", line 180 in get
  File "/job/env/lib/python3.11/site-packages/torch/utils/data/dataloader.py", line 9 in __next__
  File "/env/site-packages/recipes/fit.py", line 5 in fit
"#;

    fn location(dump: &str) -> Option<String> {
        Stack::from_dump(dump).location(Path::new("/job"))
    }

    #[test]
    fn location_is_the_main_threads_innermost_line_of_user_code() {
        let dump = format!("{LIBRARIES}  File \"/job/train.py\", line 7 in <module>\n");
        assert_eq!(location(&dump).unwrap(), "train.py:7");
        assert!(Stack::from_dump(&dump).is_in_data_loader());
        assert_eq!(location(""), None);
    }

    #[test]
    fn installed_script_is_located_in_its_package() {
        let expected = "/env/site-packages/recipes/fit.py:5 in fit";
        assert_eq!(location(LIBRARIES).unwrap(), expected);
    }
}
