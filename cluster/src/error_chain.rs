//! Formats an error and its causes as one line.

use std::error::Error;

/// Formats an error with its causes, outermost first. Omits a cause whose message is already
/// included.
#[must_use]
pub fn error_chain(error: &dyn Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        let message = error.to_string();
        if !text.contains(&message) {
            text += &format!(": {message}");
        }
        cause = error.source();
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, thiserror::Error)]
    #[error("{0}")]
    struct Layer(&'static str, #[source] Option<Box<Layer>>);

    #[test]
    fn causes_are_appended_without_duplicates() {
        let error = Layer(
            "cannot open a: not found",
            Some(Box::new(Layer(
                "not found",
                Some(Box::new(Layer("why", None))),
            ))),
        );
        assert_eq!(error_chain(&error), "cannot open a: not found: why");
    }
}
