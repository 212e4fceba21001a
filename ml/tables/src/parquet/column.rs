//! Formats the values of a Parquet column as CSV fields.

use std::fmt::Debug;

use parquet::basic::{ConvertedType, LogicalType, TimeUnit, Type};
use parquet::column::page::PageReader;
use parquet::column::reader::{ColumnReader, ColumnReaderImpl, get_column_reader};
use parquet::data_type::DataType;
use parquet::errors::ParquetError;
use parquet::schema::types::{ColumnDescPtr, ColumnDescriptor};

use super::period::Period;
use crate::budget::Budget;
use crate::error::Error;
use crate::text;

/// The interpretation of a column's stored integers or bytes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Meaning {
    Plain,
    Unsigned,
    Float16,
    Uuid,
    /// A decimal with this many digits after the point.
    Decimal(u8),
    /// A time of day, in units of this many nanoseconds.
    Time(i128),
    /// A time since 1970, in units of this many nanoseconds.
    Timestamp(i128),
    /// A duration, in units of this many nanoseconds.
    Duration(i128),
    Period(Period),
}

impl Meaning {
    /// Returns `None` for a nested or binary column.
    pub(super) fn of(column: &ColumnDescriptor) -> Option<Self> {
        let nanos = |unit: &TimeUnit| match unit {
            TimeUnit::MILLIS => 1_000_000,
            TimeUnit::MICROS => 1_000,
            TimeUnit::NANOS => 1,
        };
        let is_bytes = matches!(
            column.physical_type(),
            Type::BYTE_ARRAY | Type::FIXED_LEN_BYTE_ARRAY
        );
        // Older writers set only the converted type.
        Some(match (column.logical_type_ref(), column.converted_type()) {
            _ if column.max_rep_level() > 0 || column.path().parts().len() > 1 => return None,
            (Some(LogicalType::Timestamp(time)), _) => Self::Timestamp(nanos(&time.unit)),
            (Some(LogicalType::Time(time)), _) => Self::Time(nanos(&time.unit)),
            (Some(LogicalType::Float16), _) => Self::Float16,
            (Some(LogicalType::Uuid), _) => Self::Uuid,
            (_, ConvertedType::DATE) => Self::Timestamp(text::NANOS_PER_DAY),
            (_, ConvertedType::TIMESTAMP_MILLIS) => Self::Timestamp(1_000_000),
            (_, ConvertedType::TIMESTAMP_MICROS) => Self::Timestamp(1_000),
            (_, ConvertedType::TIME_MILLIS) => Self::Time(1_000_000),
            (_, ConvertedType::TIME_MICROS) => Self::Time(1_000),
            (_, ConvertedType::DECIMAL) => Self::Decimal(column.type_scale().try_into().ok()?),
            (_, ConvertedType::UINT_32 | ConvertedType::UINT_64) => Self::Unsigned,
            (_, ConvertedType::UTF8 | ConvertedType::ENUM | ConvertedType::JSON) => Self::Plain,
            _ if is_bytes => return None,
            _ => Self::Plain,
        })
    }

    /// Formats an integer that is stored in `num_bits`.
    fn integer(self, value: i128, num_bits: u32) -> String {
        match self {
            Self::Unsigned => value.rem_euclid(1 << num_bits).to_string(),
            Self::Time(nanos) => text::time_of_day(value * nanos),
            Self::Timestamp(nanos) => text::timestamp(value * nanos),
            Self::Duration(nanos) => text::duration(value * nanos),
            Self::Period(period) => period.format(value),
            Self::Decimal(scale @ 1..) => {
                let scale = usize::from(scale);
                let digits = format!("{:01$}", value.unsigned_abs(), scale + 1);
                let (whole, fraction) = digits.split_at(digits.len() - scale);
                format!("{}{whole}.{fraction}", if value < 0 { "-" } else { "" })
            }
            _ => value.to_string(),
        }
    }

    fn bytes(self, bytes: &[u8]) -> Result<String, Error> {
        match (self, bytes) {
            (Self::Float16, &[low, high]) => {
                Ok(float(half::f16::from_le_bytes([low, high]).to_f32()))
            }
            (Self::Uuid, _) => {
                let number = u128::from_be_bytes(bytes.try_into().map_err(Error::damaged)?);
                let digits = format!("{number:032x}");
                Ok([0..8, 8..12, 12..16, 16..20, 20..32]
                    .map(|part| &digits[part])
                    .join("-"))
            }
            (Self::Decimal(_), [first, rest @ ..]) => {
                let append =
                    |value: i128, byte: &u8| Some(value.checked_mul(256)? + i128::from(*byte));
                let value = rest
                    .iter()
                    .try_fold(i128::from(first.cast_signed()), append);
                let problem = "a decimal has more than 38 digits; convert its column to floats";
                let value = value.ok_or_else(|| Error::Unsuitable(problem.to_owned()))?;
                Ok(self.integer(value, i128::BITS))
            }
            _ => str::from_utf8(bytes)
                .map(text::string)
                .map_err(Error::damaged),
        }
    }
}

/// Formats a float with the fewest digits that identify it. NaN is a missing value.
fn float(value: impl Copy + Debug + Into<f64>) -> String {
    if value.into().is_nan() {
        String::new()
    } else {
        format!("{value:?}")
    }
}

/// One column of one row group.
pub(super) struct Column {
    reader: ColumnReader,
    meaning: Meaning,
}

impl Column {
    pub(super) fn new(column: ColumnDescPtr, meaning: Meaning, pages: Box<dyn PageReader>) -> Self {
        let reader = get_column_reader(column, pages);
        Self { reader, meaning }
    }

    /// Appends a comma and the next value to each row.
    pub(super) fn append_to(
        &mut self,
        rows: &mut [String],
        budget: &Budget,
    ) -> Result<(), ParquetError> {
        let meaning = self.meaning;
        let batch = Batch { rows, budget };
        match &mut self.reader {
            ColumnReader::BoolColumnReader(reader) => {
                batch.append(reader, |value| Ok(text::boolean(value)))
            }
            ColumnReader::Int32ColumnReader(reader) => {
                batch.append(reader, |value| Ok(meaning.integer(value.into(), i32::BITS)))
            }
            ColumnReader::Int64ColumnReader(reader) => {
                batch.append(reader, |value| Ok(meaning.integer(value.into(), i64::BITS)))
            }
            ColumnReader::Int96ColumnReader(reader) => batch.append(reader, |value| {
                Ok(text::timestamp(i128::from(value.to_micros()) * 1000))
            }),
            ColumnReader::FloatColumnReader(reader) => {
                batch.append(reader, |value| Ok(float(value)))
            }
            ColumnReader::DoubleColumnReader(reader) => {
                batch.append(reader, |value| Ok(float(value)))
            }
            ColumnReader::ByteArrayColumnReader(reader) => {
                batch.append(reader, |value| meaning.bytes(value.data()))
            }
            ColumnReader::FixedLenByteArrayColumnReader(reader) => {
                batch.append(reader, |value| meaning.bytes(value.data()))
            }
        }
    }
}

/// The rows that are being assembled.
struct Batch<'a> {
    rows: &'a mut [String],
    budget: &'a Budget,
}

impl Batch<'_> {
    fn append<T: DataType>(
        self,
        reader: &mut ColumnReaderImpl<T>,
        format: impl Fn(T::T) -> Result<String, Error>,
    ) -> Result<(), ParquetError> {
        let external = |error: Error| ParquetError::External(Box::new(error));
        let mut levels = Vec::<i16>::new();
        let mut values = Vec::<T::T>::new();
        reader.read_records(self.rows.len(), Some(&mut levels), None, &mut values)?;
        let mut values = values.into_iter();
        for (index, row) in self.rows.iter_mut().enumerate() {
            row.push(',');
            // Level 0 is a null. A required column has no levels.
            if levels.get(index) != Some(&0) {
                let value = values
                    .next()
                    .ok_or_else(|| Error::damaged("a column is truncated"));
                let field = value.and_then(&format).map_err(external)?;
                self.budget.spend(field.len() as u64).map_err(external)?;
                row.push_str(&field);
            }
        }
        Ok(())
    }
}
