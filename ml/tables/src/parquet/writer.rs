//! Writes a Parquet file with one row group of uncompressed columns.

use std::fs::File;
use std::io;
use std::sync::Arc;

use parquet::basic::{ConvertedType, Repetition, Type as PhysicalType};
use parquet::data_type::{ByteArray, ByteArrayType, DoubleType, Int64Type};
use parquet::errors::ParquetError;
use parquet::file::properties::{EnabledStatistics, WriterProperties};
use parquet::file::writer::SerializedFileWriter;
use parquet::schema::types::Type;

/// The values of a column.
#[derive(Debug)]
pub enum Values<'a> {
    /// UTF-8 strings.
    Strings(Vec<&'a str>),
    /// 64-bit integers.
    Integers(Vec<i64>),
    /// 64-bit floats.
    Floats(Vec<f64>),
    /// 64-bit floats, of which NaN is written as null.
    NullableFloats(Vec<f64>),
}

/// Writes named columns of equal length.
///
/// # Errors
/// Returns an error if the file cannot be written, or the lengths differ.
pub fn write(file: File, columns: &[(&str, Values<'_>)]) -> io::Result<()> {
    write_columns(file, columns).map_err(|error| match error {
        ParquetError::External(inner) => io::Error::other(inner),
        other => io::Error::other(other),
    })
}

fn write_columns(file: File, columns: &[(&str, Values<'_>)]) -> Result<(), ParquetError> {
    let mut fields = Vec::new();
    for (name, values) in columns {
        let field =
            |kind| Type::primitive_type_builder(name, kind).with_repetition(Repetition::REQUIRED);
        let field = match values {
            Values::Strings(_) => {
                field(PhysicalType::BYTE_ARRAY).with_converted_type(ConvertedType::UTF8)
            }
            Values::Integers(_) => field(PhysicalType::INT64),
            Values::Floats(_) => field(PhysicalType::DOUBLE),
            Values::NullableFloats(_) => {
                field(PhysicalType::DOUBLE).with_repetition(Repetition::OPTIONAL)
            }
        };
        fields.push(Arc::new(field.build()?));
    }
    let schema = Type::group_type_builder("muster")
        .with_fields(fields)
        .build()?;
    let properties = WriterProperties::builder()
        .set_dictionary_enabled(false)
        .set_statistics_enabled(EnabledStatistics::None)
        .build();
    let mut writer = SerializedFileWriter::new(file, Arc::new(schema), Arc::new(properties))?;
    let mut group = writer.next_row_group()?;
    for (_, values) in columns {
        let mut column = group.next_column()?.expect("the schema has every column");
        match values {
            Values::Strings(values) => {
                let values: Vec<ByteArray> = values.iter().copied().map(ByteArray::from).collect();
                column
                    .typed::<ByteArrayType>()
                    .write_batch(&values, None, None)
            }
            Values::Integers(values) => column.typed::<Int64Type>().write_batch(values, None, None),
            Values::Floats(values) => column.typed::<DoubleType>().write_batch(values, None, None),
            Values::NullableFloats(values) => {
                let levels: Vec<i16> = values
                    .iter()
                    .map(|value| i16::from(!value.is_nan()))
                    .collect();
                let present: Vec<f64> = values
                    .iter()
                    .copied()
                    .filter(|value| !value.is_nan())
                    .collect();
                column
                    .typed::<DoubleType>()
                    .write_batch(&present, Some(&levels), None)
            }
        }?;
        column.close()?;
    }
    group.close()?;
    writer.close().map(drop)
}
