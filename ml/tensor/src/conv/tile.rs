//! Convolution tiles. A tile is the set of output positions computed by one matrix product: several
//! small images, or some rows of a large one. Its patches have shape `[channels, taps, positions]`,
//! where a *tap* is one element of the kernel.

use std::ops::Range;

use crate::layout::Dims;
use crate::simd::vectorized;
use crate::threads;
use crate::var::Convolution;

/// The target number of positions per tile: enough to amortize the setup of a matrix product, and
/// few enough to stay in the CPU cache.
const POSITIONS_PER_TILE: usize = 400;

/// The sizes of a convolution.
#[derive(Clone, Copy, Debug)]
pub(super) struct ConvSizes {
    /// The number of input channels and output channels, respectively.
    inputs: usize,
    pub(super) outputs: usize,
    /// The `[height, width]` of an image, a kernel and an output map, respectively.
    image: [usize; 2],
    kernel: [usize; 2],
    pub(super) result: [usize; 2],
    conv: Convolution,
}

impl ConvSizes {
    pub(super) fn new(images: Dims, kernels: Dims, conv: Convolution) -> Self {
        let [image, kernel] = [images, kernels].map(|dims| [dims[2], dims[3]]);
        assert_eq!(
            images[1], kernels[1],
            "images and kernels must have the same number of input channels"
        );
        let result =
            [0, 1].map(|axis| (image[axis] + 2 * conv.padding - kernel[axis]) / conv.stride + 1);
        Self {
            inputs: images[1],
            outputs: kernels[0],
            image,
            kernel,
            result,
            conv,
        }
    }

    pub(super) fn image_len(&self) -> usize {
        self.inputs * self.image[0] * self.image[1]
    }

    pub(super) fn patch_len(&self) -> usize {
        self.inputs * self.kernel[0] * self.kernel[1]
    }

    pub(super) fn result_len(&self) -> usize {
        self.outputs * self.result[0] * self.result[1]
    }

    pub(super) fn images_per_tile(&self) -> usize {
        (POSITIONS_PER_TILE / (self.result[0] * self.result[1])).max(1)
    }

    /// Splits `num_images` images into tiles and calls `work` with each tile and the index of its
    /// first image.
    pub(super) fn for_each_tile(&self, num_images: usize, mut work: impl FnMut(&Tile<'_>, usize)) {
        let [height, width] = self.result;
        let batch_len = self.images_per_tile();
        let num_rows = height.div_ceil((height * width).div_ceil(POSITIONS_PER_TILE));
        let mut tiles: Vec<Tile<'_>> = Vec::new();
        for first in (0..num_images).step_by(batch_len) {
            let count = batch_len.min(num_images - first);
            if tiles.first().is_none_or(|tile| tile.num_images != count) {
                tiles = (0..height)
                    .step_by(num_rows)
                    .map(|top| Tile::new(self, count, top..height.min(top + num_rows)))
                    .collect();
            }
            tiles.iter().for_each(|tile| work(tile, first));
        }
    }

    /// Returns the output positions along one axis at which a tap falls on the image rather than on
    /// the zero padding.
    fn valid_positions(&self, axis: usize, tap: usize) -> Range<usize> {
        let [start, end] = [0, self.image[axis]].map(|edge| {
            (edge + self.conv.padding)
                .saturating_sub(tap)
                .div_ceil(self.conv.stride)
        });
        start.min(self.result[axis])..end.min(self.result[axis])
    }
}

/// A range of output rows in one or more images.
pub(super) struct Tile<'a> {
    sizes: &'a ConvSizes,
    num_images: usize,
    rows: Range<usize>,
    /// The number of output positions in the tile.
    pub(super) len: usize,
    taps: Vec<Tap>,
}

/// The pixels that one tap reads at the positions of a tile, as offsets into the first channel.
#[derive(Default)]
struct Tap {
    /// Ranges of output positions, each paired with the offset of the first pixel that it reads.
    /// Successive pixels are one stride apart. One range can span several rows if they line up in
    /// both the image and the output. Such a range also covers some `padding_positions`.
    ranges: Vec<(Range<usize>, usize)>,
    padding_positions: Vec<usize>,
}

impl<'a> Tile<'a> {
    fn new(sizes: &'a ConvSizes, num_images: usize, rows: Range<usize>) -> Self {
        let Convolution { stride, padding } = sizes.conv;
        let width = sizes.result[1];
        let tap = |tap_index: usize| {
            let kernel_y = tap_index / sizes.kernel[1];
            let kernel_x = tap_index % sizes.kernel[1];
            let mut tap = Tap::default();
            let valid_rows = sizes.valid_positions(0, kernel_y);
            let columns = sizes.valid_positions(1, kernel_x);
            let tile_rows =
                (0..num_images).flat_map(|image| rows.clone().map(move |row| (image, row)));
            for ((image, row), start) in tile_rows.zip((0..).step_by(width)) {
                if !valid_rows.contains(&row) || columns.is_empty() {
                    tap.padding_positions.extend(start..start + width);
                    continue;
                }
                let in_tile = start + columns.start..start + columns.end;
                tap.padding_positions
                    .extend((start..in_tile.start).chain(in_tile.end..start + width));
                let pixel = image * sizes.image_len()
                    + (row * stride + kernel_y - padding) * sizes.image[1]
                    + columns.start * stride
                    + kernel_x
                    - padding;
                match tap.ranges.last_mut() {
                    Some((range, first))
                        if *first + (in_tile.start - range.start) * stride == pixel =>
                    {
                        range.end = in_tile.end;
                    }
                    _ => tap.ranges.push((in_tile, pixel)),
                }
            }
            tap
        };
        let taps = (0..sizes.kernel[0] * sizes.kernel[1]).map(tap).collect();
        Self {
            sizes,
            num_images,
            len: num_images * rows.len() * width,
            rows,
            taps,
        }
    }

    /// Copies the pixels covered by the kernel into `patches` (im2col).
    pub(super) fn im2col(&self, images: &[f32], patches: &mut [f32]) {
        let ConvSizes {
            image,
            conv,
            outputs,
            ..
        } = self.sizes;
        let len = self.taps.len() * self.len;
        threads::for_each_chunk(patches, len, len * outputs, |channel, patches| {
            let pixels = &images[channel * image[0] * image[1]..];
            for (tap, in_tile) in self.taps.iter().zip(patches.chunks_exact_mut(self.len)) {
                for (range, first) in &tap.ranges {
                    let in_tile = &mut in_tile[range.clone()];
                    let pixels = &pixels[*first..];
                    match conv.stride {
                        1 => in_tile.copy_from_slice(&pixels[..range.len()]),
                        stride => in_tile
                            .iter_mut()
                            .enumerate()
                            .for_each(|(index, in_tile)| *in_tile = pixels[index * stride]),
                    }
                }
                tap.padding_positions
                    .iter()
                    .for_each(|index| in_tile[*index] = 0.0);
            }
        });
    }

    /// Accumulates `patches` into the pixels that they cover (col2im).
    pub(super) fn col2im(&self, patches: &mut [f32], images: &mut [f32]) {
        let ConvSizes { image, conv, .. } = self.sizes;
        vectorized(
            #[inline(always)]
            || {
                for (channel, patches) in patches
                    .chunks_exact_mut(self.taps.len() * self.len)
                    .enumerate()
                {
                    let pixels = &mut images[channel * image[0] * image[1]..];
                    for (tap, in_tile) in self.taps.iter().zip(patches.chunks_exact_mut(self.len)) {
                        tap.padding_positions
                            .iter()
                            .for_each(|index| in_tile[*index] = 0.0);
                        for (range, first) in &tap.ranges {
                            let in_tile = &in_tile[range.clone()];
                            let pixels = &mut pixels[*first..];
                            match conv.stride {
                                1 => pixels
                                    .iter_mut()
                                    .zip(in_tile)
                                    .for_each(|(pixel, in_tile)| *pixel += in_tile),
                                stride => in_tile
                                    .iter()
                                    .enumerate()
                                    .for_each(|(index, in_tile)| pixels[index * stride] += in_tile),
                            }
                        }
                    }
                }
            },
        );
    }

    /// Calls `work` with each contiguous range of the tile's `[outputs, positions]` product and the
    /// matching range of the output array.
    pub(super) fn for_each_output(&self, mut work: impl FnMut(Range<usize>, Range<usize>)) {
        let [height, width] = self.sizes.result;
        let len = self.len / self.num_images;
        for image in 0..self.num_images {
            for output in 0..self.sizes.outputs {
                let in_tile = output * self.len + image * len;
                let in_output =
                    image * self.sizes.result_len() + (output * height + self.rows.start) * width;
                work(in_tile..in_tile + len, in_output..in_output + len);
            }
        }
    }
}
