//! The EXIF orientation, which cameras record instead of rotating the pixels.

use super::image::Image;

/// The value of the EXIF orientation tag, from 1 (upright) to 8.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Orientation(u32);

impl Orientation {
    /// Reads the orientation from EXIF data. An image without a valid tag is upright.
    pub(super) fn from_exif(exif: Option<&[u8]>) -> Self {
        let value = exif.and_then(read_tag);
        Self(value.filter(|value| (1..=8).contains(value)).unwrap_or(1))
    }

    /// Converts the stored height and width to those of the upright image.
    pub(super) fn upright_size(self, [height, width]: [usize; 2]) -> [usize; 2] {
        match self.0 {
            5.. => [width, height],
            _ => [height, width],
        }
    }

    /// Turns a stored image upright.
    pub(super) fn apply(self, image: Image) -> Image {
        if self.0 == 1 {
            return image;
        }
        let [height, width] = self.upright_size([image.height, image.width]);
        let reverses_rows = matches!(self.0, 3 | 4 | 6 | 7);
        let reverses_columns = matches!(self.0, 2 | 3 | 7 | 8);
        let mut pixels = Vec::with_capacity(image.pixels.len());
        for y in 0..height {
            for x in 0..width {
                let [mut row, mut column] = self.upright_size([y, x]);
                if reverses_rows {
                    row = image.height - 1 - row;
                }
                if reverses_columns {
                    column = image.width - 1 - column;
                }
                let start = (row * image.width + column) * image.channels;
                pixels.extend_from_slice(&image.pixels[start..start + image.channels]);
            }
        }
        Image {
            channels: image.channels,
            height,
            width,
            pixels,
        }
    }
}

/// Finds the orientation in the first directory of a TIFF structure (TIFF 6.0, section 2).
fn read_tag(tiff: &[u8]) -> Option<u32> {
    const ORIENTATION_TAG: u32 = 0x0112;
    const ENTRY_BYTES: usize = 12;
    let is_little_endian = tiff.starts_with(b"II");
    let number = |offset: usize, len: usize| {
        let bytes = tiff.get(offset..)?.get(..len)?.iter();
        let append = |value: u32, byte: &u8| value << 8 | u32::from(*byte);
        Some(if is_little_endian {
            bytes.rev().fold(0, append)
        } else {
            bytes.fold(0, append)
        })
    };
    let directory = number(4, 4)? as usize;
    let indices = 0..number(directory, 2)? as usize;
    let mut entries = indices.map(|index| directory + 2 + index * ENTRY_BYTES);
    let entry = entries.find(|entry| number(*entry, 2) == Some(ORIENTATION_TAG))?;
    number(entry + 8, 2)
}
