//! Reads the types that Parquet lacks from the Arrow schema in a file's metadata. The schema is a
//! FlatBuffer, whose slots are defined in Arrow's `Message.fbs` and `Schema.fbs`.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;

use super::period::Period;

const MESSAGE_HEADER: usize = 2;
const SCHEMA_FIELDS: usize = 1;
const FIELD_NAME: usize = 0;
const FIELD_TYPE_TAG: usize = 2;
const FIELD_TYPE: usize = 3;
const FIELD_DICTIONARY: usize = 4;
const FIELD_METADATA: usize = 6;
const ENTRY_KEY: usize = 0;
const ENTRY_VALUE: usize = 1;
const DURATION_UNIT: usize = 0;
const DURATION_TAG: u8 = 18;

/// An Arrow type that is stored as plain integers or strings.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ArrowType {
    Dictionary,
    /// A duration, in units of this many nanoseconds.
    Duration(i128),
    Period(Period),
}

/// Returns the name and type of each top-level field, or `None` if the schema is malformed.
pub(super) fn read_types(base64: &str) -> Option<Vec<(String, Option<ArrowType>)>> {
    let framed = STANDARD.decode(base64).ok()?;
    // An optional marker and a length precede the message.
    let bytes = framed
        .strip_prefix(&[0xff; 4])
        .unwrap_or(&framed)
        .get(4..)?;
    let message = Cursor { bytes, position: 0 }.follow()?;
    let fields = message.child(MESSAGE_HEADER)?.child(SCHEMA_FIELDS)?;
    let types = fields.items()?.map(|field| match field.string(FIELD_NAME) {
        Some(name) => (name.to_owned(), field_type(field)),
        None => (String::new(), None),
    });
    Some(types.collect())
}

fn field_type(field: Cursor<'_>) -> Option<ArrowType> {
    if field.slot(FIELD_TYPE_TAG)?.read() == Some([DURATION_TAG]) {
        let unit = field.child(FIELD_TYPE)?.slot(DURATION_UNIT);
        // The default unit, milliseconds, is omitted.
        let [unit] = unit.map_or(Some([1]), Cursor::read)?;
        let nanos = [1_000_000_000, 1_000_000, 1_000, 1].get(usize::from(unit))?;
        return Some(ArrowType::Duration(*nanos));
    }
    if field.slot(FIELD_DICTIONARY).is_some() {
        return Some(ArrowType::Dictionary);
    }
    let metadata = |key: &str| {
        let mut entries = field.child(FIELD_METADATA)?.items()?;
        entries
            .find(|entry| entry.string(ENTRY_KEY) == Some(key))?
            .string(ENTRY_VALUE)
    };
    if metadata("ARROW:extension:name")? != "pandas.period" {
        return None;
    }
    let details: Value = serde_json::from_str(metadata("ARROW:extension:metadata")?).ok()?;
    Period::named(details["freq"].as_str()?).map(ArrowType::Period)
}

/// A position in a FlatBuffer. Every read is checked.
#[derive(Clone, Copy)]
struct Cursor<'a> {
    bytes: &'a [u8],
    position: usize,
}

impl<'a> Cursor<'a> {
    fn advance(self, distance: usize) -> Self {
        Self {
            position: self.position + distance,
            ..self
        }
    }

    fn read<const N: usize>(self) -> Option<[u8; N]> {
        self.bytes.get(self.position..)?.first_chunk().copied()
    }

    fn word(self) -> Option<usize> {
        Some(u32::from_le_bytes(self.read()?) as usize)
    }

    fn follow(self) -> Option<Self> {
        Some(self.advance(self.word()?))
    }

    /// Returns a slot of the table at this position, unless it is omitted.
    fn slot(self, index: usize) -> Option<Self> {
        let distance = i32::from_le_bytes(self.read()?) as isize;
        let position = self.position.checked_add_signed(-distance)?;
        let vtable = Self { position, ..self };
        let entry = |at: usize| Some(usize::from(u16::from_le_bytes(vtable.advance(at).read()?)));
        let at = 4 + 2 * index;
        let offset = entry(at)?;
        (at < entry(0)? && offset > 0).then(|| self.advance(offset))
    }

    fn child(self, index: usize) -> Option<Self> {
        self.slot(index)?.follow()
    }

    fn string(self, index: usize) -> Option<&'a str> {
        let start = self.child(index)?;
        str::from_utf8(self.bytes.get(start.position + 4..)?.get(..start.word()?)?).ok()
    }

    /// Returns the tables of the vector at this position.
    fn items(self) -> Option<impl Iterator<Item = Self>> {
        Some((1..=self.word()?).map_while(move |item| self.advance(4 * item).follow()))
    }
}
