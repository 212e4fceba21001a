//! The declarations of the keys in `[data]`. Other formats derive the keys that they share with
//! tables from the ones here, and declare the rest in their own modules.

use std::path::PathBuf;

use muster_cluster::job::keys::built_in::DATA_READING;
use muster_cluster::job::{Affects, Key, Kind, TypedKey};

use crate::objective::{MAX_TARGETS, Objective};
use crate::parser_version::ParserVersion;
use crate::series::MAX_WINDOW;

/// The key that selects the format. Its description lists the formats, so the section adds it.
pub const FORMAT: TypedKey<String> = TypedKey::new(
    Key::choice("data.format", "data format", &[], "\"csv\"")
        .default_to_example()
        .added_later(),
);

/// The key of the formats whose samples are tokens.
pub const VOCABULARY: TypedKey<u32> = TypedKey::new(
    Key::integer("data.vocabulary", 2, MAX_VOCABULARY, "50257")
        .about("The vocabulary size; token ids range from 0 to this value minus 1."),
);

/// The largest vocabulary size.
pub(crate) const MAX_VOCABULARY: u64 = 1 << 20;

muster_cluster::declare_keys! {
    /// The keys shared by all formats.
    pub COMMON_KEYS:
    SOURCE: PathBuf = Key::of("data.source", Kind::Path, "\"digits.csv.gz\"")
        .affects(Affects::Nothing)
        .about("The path of the data file, relative to the job file, or its URL.");
    OBJECTIVE: Objective = Key::choice(
        "data.objective",
        "objective",
        &["classification", "regression", "unsupervised"],
        "\"classification\"",
    )
    .default_to_example()
    .added_later()
    .about(
        "\"classification\", \"regression\" or \"unsupervised\"; if unset, it is detected from \
         the model family and the label column.",
    );
    NUM_TARGETS: u32 = Key::integer("data.num_targets", 1, MAX_TARGETS as u64, "1")
        .optional()
        .about("Regression only: the number of targets; default: the number found in the file.");
    HOLDOUT: f64 = Key::fraction("data.holdout", "0.2").default_to_example().about(
        "The fraction of samples used for validation. An unsupervised job may set it to 0, to \
         train and validate on all samples.",
    );
    READING: String = Key::of(DATA_READING, Kind::Text, "\"\"")
        .default_to_example()
        .added_later()
        .about("The parse settings that Muster detected for the file; do not set this by hand.");
}

muster_cluster::declare_keys! {
    /// The keys of the format `csv`.
    pub CSV_KEYS:
    SHAPE: Vec<u32> = Key::integers("data.shape", 3, 1 << 24, "[1, 8, 8]").about(
        "The shape of one sample, [channels, height, width] or [features]; default: the \
         file's feature count, arranged as a square for images.",
    );
    NUM_CLASSES: u32 = Key::integer("data.num_classes", 2, 1 << 16, "10")
        .optional()
        .about("The number of classes; default: the number found in the file.");
    LABEL: String = hint(Key::of("data.label", Kind::TextOrNumber, "\"species\"")).about(
        "The column to predict, which unsupervised learning leaves out: a name, a 1-based number, \
         \"first\" or \"last\"; default: guessed from the file.",
    );
    TARGETS: Vec<String> = hint(Key::of(
        "data.targets",
        Kind::TextList,
        "[\"weight\", \"pulse\"]",
    ))
    .about("Regression only: several columns to predict, by name or number, instead of label.");
    WINDOW: u32 = hint(Key::integer("data.window", 0, MAX_WINDOW as u64, "24")).about(
        "Reads the table as a time series, with this many consecutive rows in a sample; 0 reads \
         independent rows; default: detected for recurrent families, otherwise 0.",
    );
    HORIZON: u32 = hint(Key::integer("data.horizon", 1, MAX_WINDOW as u64, "1"))
        .about("The number of rows ahead that a time series is forecast; default: 1.");
    SERIES: Vec<String> = hint(Key::of("data.series", Kind::TextList, "[\"shop\"]")).about(
        "The columns that identify each of several time series in the table, or [] for one \
         series; default: detected.",
    );
    SEASON: u32 = hint(Key::integer("data.season", 0, MAX_WINDOW as u64, "12")).about(
        "The number of rows in a season, for the seasonal baseline of a forecast, or 0 for none; \
         default: detected from the dates.",
    );
    COLUMNS: Vec<String> = hint(Key::of(
        "data.columns",
        Kind::TextList,
        "[\"length\", \"width\"]",
    ))
    .about("The feature columns, by name or number; default: all except the label.");
    MISSING: String = hint(Key::of("data.missing", Kind::TextOrNumber, "\"mean\"")).about(
        "The replacement for missing values: \"mean\", a number, or \"drop\" to skip the \
         row; default: a missing value is an error.",
    );
    UNLABELLED: String = hint(Key::choice(
        "data.unlabelled",
        "rule for unlabelled rows",
        &["reject", "drop"],
        "\"drop\"",
    ))
    .about(
        "Whether to \"drop\" or \"reject\" a row without a label; default: \"reject\", unless \
         missing is \"drop\".",
    );
    GAPS: String = hint(Key::choice(
        "data.gaps",
        "rule for gaps",
        &["reject", "previous"],
        "\"previous\"",
    ))
    .about(
        "Whether a missing target in a time series takes the \"previous\" value; default: \
         \"reject\".",
    );
    LINEAR_PATH: bool = hint(Key::of("data.linear_path", Kind::Flag, "true")).about(
        "If true, a forecast starts from a ridge regression on the target's past values, which \
         the model learns to correct; default: it starts from the last value.",
    );
    TYPES: Vec<String> = hint(Key::of(
        "data.types",
        Kind::TextList,
        "[\"postcode=category\"]",
    ))
    .about(
        "Columns to read as a \"category\" or a \"number\"; default: as the file declares, or \
         else as the values suggest. A category with over 1,000 values gets an embedding.",
    );
    ENCODING: String = hint(Key::of("data.encoding", Kind::Text, "\"windows-1252\"")).about(
        "The encoding of a text file without a byte-order mark, as a WHATWG label such as \
         \"windows-1252\" or \"shift_jis\"; default: UTF-8.",
    );
    SHEET: String = hint(Key::of("data.sheet", Kind::Text, "\"Sales\""))
        .about("The sheet of a workbook; default: the first one with the label.");
    HEADER_LINE: u64 = hint(Key::integer("data.header_line", 0, 1000, "3"))
        .about("The line with the column names, or 0 if there is none; default: detected.");
    KEEP: Vec<String> = hint(Key::of("data.keep", Kind::TextList, "[\"totals\"]")).about(
        "The parts of a table to read as they are stored: \"totals\", \"notes\", \"errors\" or \
         \"merged\" cells; default: none.",
    );
    STANDARDIZE: bool = hint(Key::of("data.standardize", Kind::Flag, "false")).about(
        "If true, scales every feature to mean 0 and standard deviation 1 over the training \
         samples.",
    );
    PARSER_VERSION: u8 = hint(Key::integer(
        "data.parser_version",
        1,
        ParserVersion::LATEST as u64,
        "6",
    ))
    .about(
        "The version of the rules for reading the table; default: 6, or the version that a resumed \
         job started with.",
    );
    SCALE: f64 = Key::positive("data.scale", "1.0")
        .default_to_example()
        .about("Features are divided by this value.");
}

/// Marks a key as a hint, which guides the inspection of the data file. A hint is left out of the
/// job's settings fingerprint, because the parse settings in `data.reading` already reflect its
/// effect.
pub(crate) const fn hint(key: Key) -> Key {
    key.optional().affects(Affects::Nothing)
}
