//! Logging to stderr, and the `MUSTER_LOG` filter.

use std::io::IsTerminal as _;

use tracing_subscriber::field::RecordFields;
use tracing_subscriber::filter::LevelFilter;
use tracing_subscriber::fmt::FmtContext;
use tracing_subscriber::fmt::format::{DefaultFields, FormatEvent, FormatFields, Writer};
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::registry::LookupSpan;
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{EnvFilter, Layer as _};

use crate::failure::Failure;
use crate::render::output::escape_lines;

/// The reader of a process's log records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Audience {
    DaemonLog,
    /// The log of a command that may serve for a long time.
    CommandLog,
    /// A person who watches a job. Records look like the command's other warnings.
    Person,
}

/// Sets up logging at INFO level for daemons and WARN for other commands. `MUSTER_LOG` overrides
/// this with a filter such as `debug` or `muster_worker=trace`.
pub(crate) fn log_to_stderr(audience: Audience) -> Result<(), Failure> {
    let default = match audience {
        Audience::DaemonLog => "info",
        Audience::CommandLog | Audience::Person => "warn",
    };
    let directives = std::env::var_os("MUSTER_LOG").filter(|text| !text.is_empty());
    let directives = directives.map(|text| text.to_string_lossy().into_owned());
    let directives = directives.as_deref().unwrap_or(default);
    let mut filter = log_filter(directives)?;
    // The GPU kernel compiler logs every kernel after each pass, which adds up to tens of megabytes
    // per rank.
    if filter.max_level_hint() >= Some(LevelFilter::INFO)
        && !directives.contains(KERNEL_COMPILER_TARGET)
        && let Ok(directive) = format!("{KERNEL_COMPILER_TARGET}=warn").parse()
    {
        filter = filter.add_directive(directive);
    }
    // The Raft log store reports a partly written last entry as corruption, although that is normal
    // after a crash. The coordinator reports real corruption itself.
    if !directives.contains(RAFT_STORE_TARGET)
        && let Ok(directive) = format!("{RAFT_STORE_TARGET}=off").parse()
    {
        filter = filter.add_directive(directive);
    }
    let is_in_rank = std::env::var_os("MUSTER_RANK_JOB").is_some();
    let is_plain = audience == Audience::Person && !muster_local::rank_log::is_verbose();
    let to_stderr = tracing_subscriber::fmt::layer()
        .fmt_fields(EscapedFields)
        .with_writer(move || {
            // A rank shares its log with its program, which may be displaying a progress bar.
            if is_in_rank {
                muster_program::failure::end_log_line();
            }
            std::io::stderr()
        })
        .with_ansi(std::io::stderr().is_terminal())
        // Drop lines that cannot be written. Reporting the error would also go to stderr, and
        // panic.
        .log_internal_errors(false);
    let to_stderr = if is_plain {
        to_stderr.event_format(PlainRecord).boxed()
    } else {
        to_stderr.boxed()
    };
    tracing_subscriber::registry()
        .with(muster_telemetry::logs())
        .with(to_stderr.with_filter(filter))
        .init();
    Ok(())
}

/// An event formatter that omits the time and the module.
struct PlainRecord;

impl<S> FormatEvent<S, EscapedFields> for PlainRecord
where
    S: tracing::Subscriber + for<'a> LookupSpan<'a>,
{
    fn format_event(
        &self,
        _: &FmtContext<'_, S, EscapedFields>,
        mut writer: Writer<'_>,
        event: &tracing::Event<'_>,
    ) -> std::fmt::Result {
        let is_error = *event.metadata().level() == tracing::Level::ERROR;
        writer.write_str(if is_error { "error: " } else { "warning: " })?;
        EscapedFields.format_fields(writer.by_ref(), event)?;
        writer.write_str("\n")
    }
}

/// A field formatter that escapes control characters. The default formatter escapes only the
/// message, but fields such as `reason` can also contain a program's output.
struct EscapedFields;

impl<'w> FormatFields<'w> for EscapedFields {
    fn format_fields<R: RecordFields>(
        &self,
        mut writer: Writer<'w>,
        fields: R,
    ) -> std::fmt::Result {
        let mut text = String::new();
        DefaultFields::new().format_fields(Writer::new(&mut text), fields)?;
        writer.write_str(&escape_lines(&text))
    }
}

/// The log target of the GPU kernel compiler.
const KERNEL_COMPILER_TARGET: &str = "pliron";

/// The log target of the coordinator's Raft log store.
const RAFT_STORE_TARGET: &str = "raft_engine";

/// Parses the filter in `MUSTER_LOG`. A bare word must be a level. Otherwise a misspelled level
/// would be read as a module name and silence all other modules.
fn log_filter(text: &str) -> Result<EnvFilter, Failure> {
    const LEVELS: [&str; 6] = ["off", "error", "warn", "info", "debug", "trace"];
    let invalid = |problem: String| {
        Failure::bad_input(format!(
            "MUSTER_LOG: {problem}; expected a level ({}), or per-module levels such as \
             `info,muster_worker=trace`",
            LEVELS.join(", ")
        ))
    };
    let is_level = |word: &str| LEVELS.contains(&word.to_ascii_lowercase().as_str());
    let mut words = text.split(',').map(str::trim);
    if let Some(word) = words.find(|word| !word.contains(['=', '[']) && !is_level(word)) {
        return Err(invalid(format!("{word:?} is not a log level")));
    }
    EnvFilter::try_new(text).map_err(|error| invalid(format!("{text:?}: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_log_filter_is_rejected_with_a_hint() {
        for text in [
            "debug",
            "INFO",
            "warn,muster_worker=trace",
            "muster[step]=debug",
            "off",
        ] {
            assert!(log_filter(text).is_ok(), "{text}");
        }
        for text in ["verbose", "info,verbos", "muster=loud", "info,", "a=b=c"] {
            let failure = log_filter(text).expect_err(text);
            assert!(
                failure.text.contains("expected a level"),
                "{}",
                failure.text
            );
        }
    }

    #[test]
    fn plain_record_has_no_time_and_no_module() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let subscriber = tracing_subscriber::fmt()
            .fmt_fields(EscapedFields)
            .event_format(PlainRecord)
            .with_writer(file.reopen().unwrap());
        tracing::subscriber::with_default(subscriber.finish(), || tracing::warn!("lost"));
        let log = std::fs::read_to_string(file.path()).unwrap();
        assert_eq!(log, "warning: lost\n");
    }

    #[test]
    fn control_characters_in_fields_are_escaped() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let subscriber = tracing_subscriber::fmt()
            .fmt_fields(EscapedFields)
            .with_ansi(false)
            .with_writer(file.reopen().unwrap());
        tracing::subscriber::with_default(subscriber.finish(), || {
            tracing::warn!(reason = %"\x1b[2J", "lost");
        });
        let log = std::fs::read_to_string(file.path()).unwrap();
        assert!(log.ends_with("lost reason=\\u{1b}[2J\n"), "{log:?}");
    }
}
