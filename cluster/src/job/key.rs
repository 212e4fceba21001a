//! One key of a job file: its type and range, its default, what it decides and what it means. Each part of
//! Muster lists the keys that it understands; how they are read, refused, explained, stored and compared
//! follows from the lists ([`super::schema`]).

use std::ops::Bound::{self, Excluded, Included};

/// What a person may write behind a key.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Kind {
    /// A whole number from `least` to `most`.
    Whole {
        /// The smallest one.
        least: u64,
        /// The largest one.
        most: u64,
    },
    /// A finite number between these bounds; a whole number is one, too.
    Number {
        /// Where the range begins.
        low: Bound<f64>,
        /// Where it ends.
        high: Bound<f64>,
    },
    /// An array of 1 to `max_len` whole numbers, each from 1 to `most`.
    Wholes {
        /// Its longest length.
        max_len: usize,
        /// The largest entry.
        most: u32,
    },
    /// A string.
    Text,
    /// A string that is the path of a file or folder; relative ones are taken from the job file's folder.
    Path,
    /// One of these strings.
    Choice {
        /// What is chosen, for "unknown ...".
        what: &'static str,
        /// The strings; of a key that chooses the other keys of its section, the section's alternatives.
        names: &'static [&'static str],
    },
    /// `true` or `false`.
    Flag,
    /// An array of strings.
    Texts,
    /// A string, or a number in its place.
    TextOrNumber,
    /// What ranks run on, as [`DeviceSpec`](crate::device::DeviceSpec) reads it.
    Device,
}

/// What a job does where its file leaves a key out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Default {
    /// The job is refused. The text is an example, in TOML.
    Required(&'static str),
    /// The key has this value, in TOML.
    Is(&'static str),
    /// The job does without, or the value follows from others. The text is an example, in TOML.
    Absent(&'static str),
}

/// What the value of a key decides.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decides {
    /// What the state of a job is: another value makes another job.
    State,
    /// How the next steps move the state: a person may change it between two runs.
    Steps,
    /// No bit of any step, but where the job stops or what it tells: people are told of a change.
    Course,
    /// None of these, such as where files are.
    Nothing,
}

/// A key. Made by one of the functions that are named after its kind, which have the key required; the others
/// say more of it.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Key {
    /// Its name in its section.
    pub name: &'static str,
    /// What may stand behind it.
    pub kind: Kind,
    /// What holds without it.
    pub default: Default,
    /// One sentence for the reader of `muster job-reference`.
    pub about: &'static str,
    /// What it decides.
    pub decides: Decides,
    /// Jobs were stored before there was this key: where it has its default it decides nothing, so that they
    /// remain what they are.
    pub is_later: bool,
    /// With this value the job has another state than with any other, whatever [`Key::decides`] says.
    pub apart: Option<&'static str>,
}

impl Key {
    const fn new(name: &'static str, kind: Kind, example: &'static str) -> Self {
        Self {
            name,
            kind,
            default: Default::Required(example),
            about: "",
            decides: Decides::State,
            is_later: false,
            apart: None,
        }
    }

    /// A whole number from `least` to `most`.
    #[must_use]
    pub const fn whole(name: &'static str, least: u64, most: u64, example: &'static str) -> Self {
        Self::new(name, Kind::Whole { least, most }, example)
    }

    /// A number in a range.
    #[must_use]
    pub const fn number(
        name: &'static str,
        low: Bound<f64>,
        high: Bound<f64>,
        example: &'static str,
    ) -> Self {
        Self::new(name, Kind::Number { low, high }, example)
    }

    /// A number of at least 0 and below 1: a dropout, a momentum, a decay of moments.
    #[must_use]
    pub const fn fraction(name: &'static str, example: &'static str) -> Self {
        Self::number(name, Included(0.0), Excluded(1.0), example)
    }

    /// A number that divides or is compared in f32, and so is neither zero nor infinite there.
    #[must_use]
    pub const fn positive(name: &'static str, example: &'static str) -> Self {
        Self::number(name, Included(1e-30), Included(1e30), example)
    }

    /// An array of 1 to `max_len` whole numbers, each from 1 to `most`.
    #[must_use]
    pub const fn wholes(
        name: &'static str,
        max_len: usize,
        most: u32,
        example: &'static str,
    ) -> Self {
        Self::new(name, Kind::Wholes { max_len, most }, example)
    }

    /// One of some strings. `what` is chosen, as "unknown ..." says it.
    #[must_use]
    pub const fn choice(
        name: &'static str,
        what: &'static str,
        names: &'static [&'static str],
        example: &'static str,
    ) -> Self {
        Self::new(name, Kind::Choice { what, names }, example)
    }

    /// A key of another kind.
    #[must_use]
    pub const fn of(name: &'static str, kind: Kind, example: &'static str) -> Self {
        Self::new(name, kind, example)
    }

    /// Says in one sentence what the key means.
    #[must_use]
    pub const fn about(mut self, about: &'static str) -> Self {
        self.about = about;
        self
    }

    /// Without the key its example holds.
    #[must_use]
    pub const fn or_example(mut self) -> Self {
        self.default = Default::Is(self.default.text());
        self
    }

    /// Without the key the job does without it.
    #[must_use]
    pub const fn or_nothing(mut self) -> Self {
        self.default = Default::Absent(self.default.text());
        self
    }

    /// Says what the key decides, where that is not the state.
    #[must_use]
    pub const fn decides(mut self, decides: Decides) -> Self {
        self.decides = decides;
        self
    }

    /// Jobs were stored before there was this key.
    #[must_use]
    pub const fn later(mut self) -> Self {
        self.is_later = true;
        self
    }

    /// With this value, as a table has it, the job has another state than with any other.
    #[must_use]
    pub const fn apart_at(mut self, value: &'static str) -> Self {
        self.apart = Some(value);
        self
    }

    /// Whether a template of a job file has it as a line of its own.
    pub(super) fn is_written(&self) -> bool {
        matches!(self.default, Default::Required(_))
    }

    /// A line as a person would write it.
    #[must_use]
    pub fn example_line(&self) -> String {
        format!("{} = {}", self.name, self.default.text())
    }
}

impl Default {
    /// The default or the example, in TOML.
    #[must_use]
    pub const fn text(self) -> &'static str {
        match self {
            Default::Required(text) | Default::Is(text) | Default::Absent(text) => text,
        }
    }

    /// The same as a table has it: a string without its quotes.
    pub(super) fn value(self) -> &'static str {
        self.text().trim_matches('"')
    }
}

impl Kind {
    /// For "expected ...".
    #[must_use]
    pub fn words(self) -> &'static str {
        match self {
            Kind::Whole { .. } => "a whole number",
            Kind::Number { .. } => "a finite number",
            Kind::Wholes { .. } => "an array of whole numbers",
            Kind::Text | Kind::Path | Kind::Choice { .. } | Kind::Device => "a string",
            Kind::Flag => "true or false",
            Kind::Texts => "an array of strings",
            Kind::TextOrNumber => "a string or a number",
        }
    }

    /// Whether a bare word of the command line is a string here, whatever else TOML would make of it.
    #[must_use]
    pub(super) fn is_text(self) -> bool {
        matches!(
            self,
            Kind::Text | Kind::Path | Kind::Choice { .. } | Kind::Device
        )
    }
}
