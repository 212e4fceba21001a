//! Event files of TensorBoard: records as TFRecord has them, each an `Event` of
//! `tensorflow/core/util/event.proto`, of which scalars need a few fields.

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
    /// Of the first event alone.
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
    #[prost(float, tag = "2")]
    simple_value: f32,
}

/// Writes the file of a job into its folder, in the place of an older one.
pub(super) fn write(folder: &Path, steps: &Steps) -> io::Result<()> {
    fs::create_dir_all(folder)?;
    // TensorBoard takes files for what their names have in the middle.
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
        let values = values.map(|(place, name)| Value {
            tag: name.replacen("held_out_", "held-out/", 1),
            simple_value: row.value(place) as f32,
        });
        let event = Event {
            wall_time: row.time,
            step: i64::try_from(row.step).unwrap_or(i64::MAX),
            file_version: None,
            summary: Some(Summary {
                value: values
                    .filter(|value| !value.simple_value.is_nan())
                    .collect(),
            }),
        };
        write_record(&mut file, &event)?;
    }
    file.flush()
}

/// A record: its length, the checksum of that, the event, the checksum of that.
fn write_record(to: &mut impl Write, event: &Event) -> io::Result<()> {
    let data = event.encode_to_vec();
    let length = (data.len() as u64).to_le_bytes();
    to.write_all(&length)?;
    to.write_all(&checksum(&length).to_le_bytes())?;
    to.write_all(&data)?;
    to.write_all(&checksum(&data).to_le_bytes())
}

/// CRC-32C, turned and moved, so that the checksum of data which has checksums in it stays a good one.
fn checksum(bytes: &[u8]) -> u32 {
    crc32c::crc32c(bytes)
        .rotate_right(15)
        .wrapping_add(0xa282_ead8)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_is_what_tensorboard_writes_itself() {
        let event = Event {
            file_version: Some("brain.Event:2".to_owned()),
            ..Event::default()
        };
        let mut record = Vec::new();
        write_record(&mut record, &event).unwrap();
        // By `RecordWriter` of the package tensorboard.
        let head = [15, 0, 0, 0, 0, 0, 0, 0, 109, 83, 43, 9];
        let written = [&head[..], b"\x1a\x0dbrain.Event:2", &[252, 152, 81, 41]].concat();
        assert_eq!(record, written);
    }
}
