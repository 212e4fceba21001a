//! Lossless compression of JSON lines that differ mostly in their numbers and digests.
//!
//! Each line is split into a template and a row of fixed-width values, with two characters per
//! byte. The rows of a template are stored column by column, so deflate codes the predictable
//! leading digits apart from the random ones. Numbers are never parsed, so any bytes round-trip.
//!
//! ```text
//! gzip(number of lines | template index of each line | tables)       integers: u32, little-endian
//! table:  template length | template | columns
//! column: CONSTANT and one byte, or VARYING and one byte per row
//! ```

use std::collections::HashMap;
use std::io::{self, Read as _, Write as _};

use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;

/// The placeholders in a template. `ESCAPED` stands for an input byte that equals a placeholder.
const ESCAPED: u8 = 0;
const NUMBER: u8 = 1;
const DIGEST: u8 = 2;

const NUMBER_ALPHABET: &[u8] = b"0123456789.-e+";
const DIGEST_ALPHABET: &[u8] = b"0123456789abcdef";

/// The code that pads a number to its full width.
const PADDING: u8 = 15;

/// The widths of values in a row. The longest `f64` has 24 characters.
const NUMBER_BYTES: usize = 12;
const DIGEST_BYTES: usize = 8;

const CONSTANT: u8 = 0;
const VARYING: u8 = 1;

/// A shorter column is not worth its own Huffman table.
const MIN_FLUSHED_ROWS: usize = 64;

/// The lines that share a template.
struct Table {
    template: Vec<u8>,
    rows: Vec<u8>,
}

pub(super) fn encode(text: &[u8]) -> io::Result<Vec<u8>> {
    let mut tables: Vec<Table> = Vec::new();
    let mut indexes: HashMap<Vec<u8>, usize> = HashMap::new();
    let mut order = Vec::new();
    for line in text.split_inclusive(|byte| *byte == b'\n') {
        let (template, row) = split(line);
        let index = *indexes.entry(template).or_insert_with_key(|template| {
            let template = template.clone();
            let rows = Vec::new();
            tables.push(Table { template, rows });
            tables.len() - 1
        });
        tables[index].rows.extend(row);
        order.push((index as u32).to_le_bytes());
    }
    let mut output = GzEncoder::new(Vec::new(), Compression::default());
    let mut pending = (order.len() as u32).to_le_bytes().to_vec();
    pending.extend(order.as_flattened());
    for Table { template, rows } in &tables {
        pending.extend((template.len() as u32).to_le_bytes());
        pending.extend(template);
        let width = row_width(template);
        for start in 0..width {
            let column = rows[start..].iter().step_by(width);
            if column.clone().all(|byte| *byte == rows[start]) {
                pending.extend([CONSTANT, rows[start]]);
                continue;
            }
            pending.push(VARYING);
            pending.extend(column);
            if rows.len() / width >= MIN_FLUSHED_ROWS {
                output.write_all(&std::mem::take(&mut pending))?;
                output.flush()?;
            }
        }
    }
    output.write_all(&pending)?;
    output.finish()
}

/// Returns the original text, or `None` if the input is corrupt.
pub(super) fn decode(compressed: &[u8]) -> Option<Vec<u8>> {
    let mut bytes = Vec::new();
    GzDecoder::new(compressed).read_to_end(&mut bytes).ok()?;
    let mut input = bytes.as_slice();
    let num_lines = take_integer(&mut input)?;
    let order = (0..num_lines).map(|_| take_integer(&mut input));
    let order = order.collect::<Option<Vec<usize>>>()?;
    let mut counts = vec![0_usize; num_lines];
    for index in &order {
        *counts.get_mut(*index)? += 1;
    }
    let counts = counts.into_iter().take_while(|count| *count > 0);
    let tables = counts.map(|num_rows| take_table(&mut input, num_rows));
    let tables = tables.collect::<Option<Vec<Table>>>()?;
    let mut rows: Vec<&[u8]> = tables.iter().map(|table| table.rows.as_slice()).collect();
    let mut text = Vec::new();
    for index in order {
        join(&tables.get(index)?.template, &mut rows[index], &mut text)?;
    }
    Some(text)
}

fn take_integer(input: &mut &[u8]) -> Option<usize> {
    Some(u32::from_le_bytes(input.split_off(..4)?.try_into().ok()?) as usize)
}

fn take_table(input: &mut &[u8], num_rows: usize) -> Option<Table> {
    let length = take_integer(input)?;
    let template = input.split_off(..length)?.to_vec();
    let width = row_width(&template);
    let mut rows = vec![0; width * num_rows];
    for start in 0..width {
        let length = match *input.split_off_first()? {
            CONSTANT => 1,
            _ => num_rows,
        };
        let column = input.split_off(..length)?;
        for row in 0..num_rows {
            rows[row * width + start] = column[row.min(length - 1)];
        }
    }
    Some(Table { template, rows })
}

fn row_width(template: &[u8]) -> usize {
    let widths = template.iter().map(|byte| match *byte {
        ESCAPED => 1,
        NUMBER => NUMBER_BYTES,
        DIGEST => DIGEST_BYTES,
        _ => 0,
    });
    widths.sum()
}

/// Returns a line's template and row.
fn split(mut line: &[u8]) -> (Vec<u8>, Vec<u8>) {
    let mut template = Vec::with_capacity(line.len());
    let mut row = Vec::with_capacity(line.len());
    while let Some(&first) = line.first() {
        let previous = template.last().copied();
        let (symbol, length) = if previous == Some(b':')
            && let (packed, length @ 1..) = pack::<NUMBER_BYTES>(line, NUMBER_ALPHABET)
        {
            row.extend(packed);
            (NUMBER, length)
        } else if matches!(previous, Some(b'"' | DIGEST))
            && let (packed, length @ 16) = pack::<DIGEST_BYTES>(line, DIGEST_ALPHABET)
        {
            row.extend(packed);
            (DIGEST, length)
        } else if first <= DIGEST {
            row.push(first);
            (ESCAPED, 1)
        } else {
            (first, 1)
        };
        template.push(symbol);
        line = &line[length..];
    }
    (template, row)
}

/// Packs the leading characters that are in `alphabet`, as far as they fit, and counts them.
fn pack<const N: usize>(text: &[u8], alphabet: &[u8]) -> ([u8; N], usize) {
    let mut codes = [[PADDING; 2]; N];
    let mut length = 0;
    for (code, byte) in codes.as_flattened_mut().iter_mut().zip(text) {
        let Some(position) = alphabet.iter().position(|other| other == byte) else {
            break;
        };
        *code = position as u8;
        length += 1;
    }
    (codes.map(|[high, low]| (high << 4) | low), length)
}

/// Appends the line of the next row to `text`.
fn join(template: &[u8], rows: &mut &[u8], text: &mut Vec<u8>) -> Option<()> {
    for symbol in template {
        match *symbol {
            ESCAPED => text.push(*rows.split_off_first()?),
            NUMBER => unpack(rows.split_off(..NUMBER_BYTES)?, NUMBER_ALPHABET, text),
            DIGEST => unpack(rows.split_off(..DIGEST_BYTES)?, DIGEST_ALPHABET, text),
            literal => text.push(literal),
        }
    }
    Some(())
}

fn unpack(packed: &[u8], alphabet: &[u8], text: &mut Vec<u8>) {
    for byte in packed {
        for code in [byte >> 4, byte & 15] {
            match alphabet.get(usize::from(code)) {
                Some(character) => text.push(*character),
                None => return,
            }
        }
    }
}
