//! The definition of a job file key: its type, range, default, effect and description. Each part of
//! Muster lists the keys that it uses. Parsing, validation, documentation, storage and comparison
//! all derive from those lists ([`super::schema`]).

use std::ops::Bound::{self, Excluded, Included};

/// The type and range of a key's value.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Kind {
    /// An integer from `min` to `max`.
    Integer { min: u64, max: u64 },
    /// A finite number between these bounds. Integers are accepted too.
    Number {
        /// The lower bound.
        low: Bound<f64>,
        /// The upper bound.
        high: Bound<f64>,
    },
    /// An array of 1 to `max_len` integers, each from 1 to `max`.
    Integers {
        max_len: usize,
        /// The maximum value of an entry.
        max: u32,
    },
    /// A string.
    Text,
    /// The path of a file or folder. A relative path is resolved against the job file's folder.
    Path,
    /// One of a fixed set of strings.
    Choice {
        /// The noun used in the error message "unknown ...".
        noun: &'static str,
        /// The accepted strings. A key that selects among a section's alternatives accepts their
        /// names instead.
        names: &'static [&'static str],
    },
    /// `true` or `false`.
    Flag,
    /// An array of strings.
    TextList,
    /// A string or a number.
    TextOrNumber,
    /// A device name, as parsed by [`DeviceSpec`](crate::device::DeviceSpec).
    Device,
}

/// The behaviour when a job file omits a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Default {
    /// The job is rejected. The string is an example, in TOML.
    Required(&'static str),
    /// The key takes this value, in TOML.
    Value(&'static str),
    /// The key stays unset, or its value is derived from other keys. The string is an example, in
    /// TOML.
    Absent(&'static str),
}

/// The part of a job that is affected when a key changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Affects {
    /// Defines the job's state. The job cannot resume with a different value.
    State,
    /// Affects how future steps update the state. The user may change it between runs.
    Steps,
    /// Affects only when the job stops or what it reports, not the result of any step. A change is
    /// reported to the user.
    StopOrReports,
    /// Has none of these effects. File locations are an example.
    Nothing,
}

/// A job file key. The constructors are named after the value's kind and create a required key. The
/// builder methods adjust it.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Key {
    /// The section and the name, such as `train.seed`.
    pub path: &'static str,
    /// The key's name within its section.
    pub name: &'static str,
    /// The accepted values.
    pub kind: Kind,
    /// The behaviour when the key is omitted.
    pub default: Default,
    /// A one-sentence description, printed by `muster job-reference`.
    pub about: &'static str,
    /// The effect of the key's value.
    pub affects: Affects,
    /// Whether the key was added after jobs had already been stored. If so, its default value
    /// counts as [`Affects::Nothing`], so that the settings fingerprint of those jobs does not
    /// change.
    pub is_added_later: bool,
    /// A value that prevents resuming: a job cannot resume if the key changes to or from it,
    /// regardless of [`Key::affects`].
    pub incompatible: Option<&'static str>,
}

impl Key {
    const fn new(path: &'static str, kind: Kind, example: &'static str) -> Self {
        let mut start = path.len();
        while start > 0 && path.as_bytes()[start - 1] != b'.' {
            start -= 1;
        }
        Self {
            path,
            name: path.split_at(start).1,
            kind,
            default: Default::Required(example),
            about: "",
            affects: Affects::State,
            is_added_later: false,
            incompatible: None,
        }
    }

    /// Creates a key for an integer from `min` to `max`.
    #[must_use]
    pub const fn integer(path: &'static str, min: u64, max: u64, example: &'static str) -> Self {
        Self::new(path, Kind::Integer { min, max }, example)
    }

    /// Creates a key for a number in a range.
    #[must_use]
    pub const fn number(
        path: &'static str,
        low: Bound<f64>,
        high: Bound<f64>,
        example: &'static str,
    ) -> Self {
        Self::new(path, Kind::Number { low, high }, example)
    }

    /// Creates a key for a number in `[0, 1)`, such as a dropout rate, a momentum or a moment
    /// decay.
    #[must_use]
    pub const fn fraction(path: &'static str, example: &'static str) -> Self {
        Self::number(path, Included(0.0), Excluded(1.0), example)
    }

    /// Creates a key for a number that is used as an f32 divisor or threshold, and so must be
    /// neither zero nor infinite in f32.
    #[must_use]
    pub const fn positive(path: &'static str, example: &'static str) -> Self {
        Self::number(path, Included(1e-30), Included(1e30), example)
    }

    /// Creates a key for an array of 1 to `max_len` integers, each from 1 to `max`.
    #[must_use]
    pub const fn integers(
        path: &'static str,
        max_len: usize,
        max: u32,
        example: &'static str,
    ) -> Self {
        Self::new(path, Kind::Integers { max_len, max }, example)
    }

    /// Creates a key for one of `names`. `noun` is used in the message "unknown ...".
    #[must_use]
    pub const fn choice(
        path: &'static str,
        noun: &'static str,
        names: &'static [&'static str],
        example: &'static str,
    ) -> Self {
        Self::new(path, Kind::Choice { noun, names }, example)
    }

    /// Creates a key of any kind.
    #[must_use]
    pub const fn of(path: &'static str, kind: Kind, example: &'static str) -> Self {
        Self::new(path, kind, example)
    }

    /// Sets the one-sentence description.
    #[must_use]
    pub const fn about(mut self, about: &'static str) -> Self {
        self.about = about;
        self
    }

    /// Replaces the type and range, for a variant of a key that several alternatives share.
    #[must_use]
    pub const fn kind(mut self, kind: Kind) -> Self {
        self.kind = kind;
        self
    }

    /// Replaces the example, which is also the default value if the key has one.
    #[must_use]
    pub const fn example(mut self, example: &'static str) -> Self {
        let (Default::Required(text) | Default::Value(text) | Default::Absent(text)) =
            &mut self.default;
        *text = example;
        self
    }

    /// Makes the key optional, with its example as the default value.
    #[must_use]
    pub const fn default_to_example(mut self) -> Self {
        self.default = Default::Value(self.default.text());
        self
    }

    /// Makes the key optional, with no default value.
    #[must_use]
    pub const fn optional(mut self) -> Self {
        self.default = Default::Absent(self.default.text());
        self
    }

    /// Sets the effect of the key's value. The default is [`Affects::State`].
    #[must_use]
    pub const fn affects(mut self, affects: Affects) -> Self {
        self.affects = affects;
        self
    }

    /// Marks the key as added after jobs were already stored. See [`Key::is_added_later`].
    #[must_use]
    pub const fn added_later(mut self) -> Self {
        self.is_added_later = true;
        self
    }

    /// Forbids resuming a job if the key changes to or from `value`. Write a string value without
    /// quotes.
    #[must_use]
    pub const fn incompatible_at(mut self, value: &'static str) -> Self {
        self.incompatible = Some(value);
        self
    }

    /// Returns whether the job file template sets the key instead of commenting it out.
    pub(super) fn is_required(&self) -> bool {
        matches!(self.default, Default::Required(_))
    }

    /// Returns an example line for a job file.
    #[must_use]
    pub fn example_line(&self) -> String {
        format!("{} = {}", self.name, self.default.text())
    }
}

impl Default {
    /// Returns the default or the example, in TOML.
    #[must_use]
    pub const fn text(self) -> &'static str {
        match self {
            Default::Required(text) | Default::Value(text) | Default::Absent(text) => text,
        }
    }

    /// Returns the default or the example, with strings unquoted.
    pub(super) fn value(self) -> &'static str {
        self.text().trim_matches('"')
    }
}

impl Kind {
    /// Returns a description of the type for the message "expected ...".
    #[must_use]
    pub fn type_description(self) -> &'static str {
        match self {
            Kind::Integer { .. } => "an integer",
            Kind::Number { .. } => "a finite number",
            Kind::Integers { .. } => "an array of integers",
            Kind::Text | Kind::Path | Kind::Choice { .. } | Kind::Device => "a string",
            Kind::Flag => "true or false",
            Kind::TextList => "an array of strings",
            Kind::TextOrNumber => "a string or a number",
        }
    }

    /// Returns whether an unquoted command-line value is always a string, even if TOML would parse
    /// it as another type.
    #[must_use]
    pub(super) fn is_text(self) -> bool {
        matches!(
            self,
            Kind::Text | Kind::Path | Kind::Choice { .. } | Kind::Device
        )
    }
}
