//! Data augmentation: random flips and crops of training images.

use muster_cluster::job::{Affects, Key, Kind, Table, TableError, TypedKey};

use super::preprocessing::MAX_SIDE;

/// The key for [`Augmentation::flip`].
pub const FLIP: TypedKey<bool> = TypedKey::new(
    Key::of("data.flip", Kind::Flag, "false")
        .default_to_example()
        .affects(Affects::Steps)
        .about("If true, flips each training image horizontally with probability 0.5."),
);

/// The key for [`Augmentation::crop`].
pub const CROP: TypedKey<usize> = TypedKey::new(
    Key::integer("data.crop", 0, MAX_SIDE as u64, "0")
        .default_to_example()
        .affects(Affects::Steps)
        .about("Pads each training image by this many pixels, and crops it at a random position."),
);

/// The random changes that a job applies to each training image.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Augmentation {
    /// Whether to flip half of the images horizontally.
    pub flip: bool,
    /// The padding before a random crop, in pixels. The padding repeats the edge pixels.
    pub crop: usize,
}

impl Augmentation {
    /// The number of random numbers that [`Self::apply`] needs per image.
    pub const DRAWS_PER_IMAGE: usize = 3;

    /// Reads `data.flip` and `data.crop` from a job's settings. Returns `None` if both are off.
    ///
    /// # Errors
    /// Returns an error if a value is invalid.
    pub fn from_table(table: &Table) -> Result<Option<Self>, TableError> {
        let flip = table.optional(FLIP)?.unwrap_or(false);
        let crop = table.optional(CROP)?.unwrap_or(0);
        Ok((flip || crop > 0).then_some(Self { flip, crop }))
    }

    /// Augments a batch of images with the given `[channels, height, width]` in place. `draws` holds
    /// [`Self::DRAWS_PER_IMAGE`] uniform numbers in `[0, 1)` for each image.
    pub fn apply(&self, [channels, height, width]: [usize; 3], images: &mut [f32], draws: &[f32]) {
        let mut original = vec![0.0; height * width];
        let (draws, _) = draws.as_chunks::<{ Self::DRAWS_PER_IMAGE }>();
        let images = images.chunks_exact_mut(channels * height * width);
        for (image, &[flip, top, left]) in images.zip(draws) {
            let rows = self.window(height, top);
            let mut columns = self.window(width, left);
            if self.flip && flip < 0.5 {
                columns.reverse();
            }
            for plane in image.chunks_exact_mut(height * width) {
                original.copy_from_slice(plane);
                for (row, y) in plane.chunks_exact_mut(width).zip(&rows) {
                    for (value, x) in row.iter_mut().zip(&columns) {
                        *value = original[y * width + x];
                    }
                }
            }
        }
    }

    /// Returns the source position of each of the `len` positions of a crop along one axis.
    fn window(&self, len: usize, draw: f32) -> Vec<usize> {
        let start = (f64::from(draw) * (2 * self.crop + 1) as f64) as usize;
        let unpadded = |position: usize| position.saturating_sub(self.crop).min(len - 1);
        (start..start + len).map(unpadded).collect()
    }
}
