//! Selects the columns of a Parquet file, and finds their types in its metadata.

use std::collections::HashMap;

use parquet::basic::ConvertedType;
use parquet::file::metadata::FileMetaData;
use serde_json::Value;

use super::arrow::{self, ArrowType};
use super::column::Meaning;
use crate::declarations::{DeclaredColumn, DeclaredType, Rules};
use crate::text;

/// The start of the name under which pandas stores an unnamed index.
const UNNAMED_INDEX: &str = "__index_level_";

/// A column that has one simple value per row.
pub(super) struct Selected {
    pub(super) name: String,
    /// The position in the file's schema.
    pub(super) position: usize,
    pub(super) meaning: Meaning,
    pub(super) declared: DeclaredColumn,
}

impl Selected {
    pub(super) fn header_field(&self) -> String {
        if self.name.starts_with(UNNAMED_INDEX) {
            String::new()
        } else {
            text::quoted(&self.name)
        }
    }

    fn declare(&mut self, stored: ConvertedType, arrow: Option<ArrowType>, pandas: &Value) {
        let numpy_type = pandas["numpy_type"].as_str().unwrap_or_default();
        self.meaning = match (self.meaning, arrow) {
            (Meaning::Plain, Some(ArrowType::Duration(nanos))) => Meaning::Duration(nanos),
            (Meaning::Plain, Some(ArrowType::Period(period))) => Meaning::Period(period),
            // fastparquet stores a duration as a time of day.
            (Meaning::Time(nanos), _) if numpy_type.starts_with("timedelta") => {
                Meaning::Duration(nanos)
            }
            (meaning, _) => meaning,
        };
        let is_category = arrow == Some(ArrowType::Dictionary)
            || stored == ConvertedType::ENUM
            || pandas["pandas_type"] == "categorical";
        self.declared.kind = match self.meaning {
            Meaning::Duration(_) => Some(DeclaredType::Duration),
            _ if is_category => Some(DeclaredType::Category),
            _ => (stored == ConvertedType::UTF8).then_some(DeclaredType::Text),
        };
        // Other tools keep this column, but not the metadata of pandas.
        self.declared.is_index |= self.name.starts_with(UNNAMED_INDEX);
    }
}

/// Returns the columns that can be read, and a warning about the others. The index of a pandas
/// frame is stored last, but comes first, as in a CSV file.
pub(super) fn select_columns(
    metadata: &FileMetaData,
    rules: Rules<'_>,
) -> (Vec<Selected>, Vec<String>) {
    let entry = |key: &str| {
        let mut entries = metadata.key_value_metadata()?.iter();
        entries.find(|entry| entry.key == key)?.value.as_deref()
    };
    let pandas: Value = entry("pandas")
        .and_then(|json| serde_json::from_str(json).ok())
        .unwrap_or_default();
    let list = |key: &str| pandas[key].as_array().into_iter().flatten();
    let pandas_columns: HashMap<&str, &Value> = list("columns")
        .filter_map(|column| Some((column["field_name"].as_str()?, column)))
        .collect();
    let arrow_fields = entry("ARROW:schema")
        .and_then(arrow::read_types)
        .unwrap_or_default();
    let arrow_types: HashMap<&str, ArrowType> = (arrow_fields.iter())
        .filter_map(|(name, kind)| Some((name.as_str(), (*kind)?)))
        .collect();
    let mut columns = Vec::new();
    let mut skipped = Vec::new();
    for (position, column) in metadata.schema_descr().columns().iter().enumerate() {
        let Some(meaning) = Meaning::of(column) else {
            skipped.push(format!("{:?}", column.path().parts()[0]));
            continue;
        };
        let name = column.name();
        let is_index = list("index_columns").any(|index| index.as_str() == Some(name));
        let mut selected = Selected {
            name: name.to_owned(),
            position,
            meaning,
            declared: DeclaredColumn {
                kind: None,
                is_index,
            },
        };
        if let Rules::Declared {
            distinguishes_repeated_names,
            ..
        } = rules
        {
            let root = metadata.schema_descr().get_column_root_idx(position);
            let arrow_type = match arrow_fields.get(root) {
                Some((other, kind)) if distinguishes_repeated_names && other == name => *kind,
                _ => arrow_types.get(name).copied(),
            };
            let in_pandas = pandas_columns.get(name).copied().unwrap_or(&Value::Null);
            selected.declare(column.converted_type(), arrow_type, in_pandas);
        }
        columns.push(selected);
    }
    columns.sort_by_key(|column| !column.declared.is_index);
    skipped.dedup();
    let warning = (!skipped.is_empty()).then(|| {
        format!(
            "skipped the columns with lists, structs or binary data: {}; to use one, split it \
             into columns of numbers or strings",
            skipped.join(", ")
        )
    });
    (columns, Vec::from_iter(warning))
}
