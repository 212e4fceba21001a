//! A writer for TensorBoard event files. Each TFRecord holds an `Event` from
//! `tensorflow/core/util/event.proto`. Only the fields needed for scalars are defined.

use std::fs::{self, File};
use std::io::{self, BufWriter, Write};
use std::path::Path;

use prost::Message;

use crate::steps::Steps;

#[derive(Clone, PartialEq, Message)]
struct Event {
    #[prost(double, tag = "1")]
    wall_time: f64,
    #[prost(int64, tag = "2")]
    step: i64,
    /// Set only in the first event.
    #[prost(string, optional, tag = "3")]
    file_version: Option<String>,
    #[prost(message, optional, tag = "5")]
    summary: Option<Summary>,
}

#[derive(Clone, PartialEq, Message)]
struct Summary {
    #[prost(message, repeated, tag = "1")]
    value: Vec<Value>,
}

#[derive(Clone, PartialEq, Message)]
struct Value {
    #[prost(string, tag = "1")]
    tag: String,
    /// A member of a `oneof`, so TensorBoard needs it to be encoded even if it is zero.
    #[prost(float, optional, tag = "2")]
    simple_value: Option<f32>,
}

/// Writes a job's event file to `folder`, replacing any previous one.
pub(super) fn write(folder: &Path, steps: &Steps) -> io::Result<()> {
    fs::create_dir_all(folder)?;
    // TensorBoard recognizes event files by the "tfevents" in their names.
    let file = File::create(folder.join("events.out.tfevents.0.muster"))?;
    let mut file = BufWriter::new(file);
    let first = Event {
        wall_time: steps.rows.first().map_or(0.0, |row| row.time),
        file_version: Some("brain.Event:2".to_owned()),
        ..Event::default()
    };
    write_record(&mut file, &first)?;
    for row in &steps.rows {
        let values = steps.names.iter().enumerate();
        let values = values.map(|(index, name)| Value {
            tag: name.replacen("held_out_", "held-out/", 1),
            simple_value: Some(row.value(index) as f32).filter(|value| !value.is_nan()),
        });
        let event = Event {
            wall_time: row.time,
            step: i64::try_from(row.step).unwrap_or(i64::MAX),
            file_version: None,
            summary: Some(Summary {
                value: values
                    .filter(|value| value.simple_value.is_some())
                    .collect(),
            }),
        };
        write_record(&mut file, &event)?;
    }
    file.flush()
}

/// Writes one record: the length, its checksum, the event, and its checksum.
fn write_record(writer: &mut impl Write, event: &Event) -> io::Result<()> {
    let data = event.encode_to_vec();
    let length = (data.len() as u64).to_le_bytes();
    writer.write_all(&length)?;
    writer.write_all(&checksum(&length).to_le_bytes())?;
    writer.write_all(&data)?;
    writer.write_all(&checksum(&data).to_le_bytes())
}

/// Computes TFRecord's masked CRC-32C, which stays robust for data that itself contains checksums.
fn checksum(bytes: &[u8]) -> u32 {
    crc32c::crc32c(bytes)
        .rotate_right(15)
        .wrapping_add(0xa282_ead8)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn record_matches_tensorboard_output() {
        let event = Event {
            file_version: Some("brain.Event:2".to_owned()),
            ..Event::default()
        };
        let mut record = Vec::new();
        write_record(&mut record, &event).unwrap();
        // Generated with `RecordWriter` from the tensorboard package.
        let header = [15, 0, 0, 0, 0, 0, 0, 0, 109, 83, 43, 9];
        let expected = [&header[..], b"\x1a\x0dbrain.Event:2", &[252, 152, 81, 41]].concat();
        assert_eq!(record, expected);
    }

    #[test]
    fn zero_is_written_as_a_scalar() {
        let folder = tempfile::tempdir().unwrap();
        let mut steps = Steps::new("a");
        steps.insert(1, 1.0, "z", 0.0);
        write(folder.path(), &steps).unwrap();
        let file = fs::read(folder.path().join("events.out.tfevents.0.muster")).unwrap();
        // The tag and field 2 with four zero bytes, before the record's checksum.
        assert!(file[..file.len() - 4].ends_with(b"\x0a\x01z\x15\0\0\0\0"));
    }
}
