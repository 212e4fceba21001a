//! Convolution tiles. A tile is the set of output positions computed by one matrix product: several
//! small images, or some rows of a large one. Its patches have shape `[channels, taps, positions]`,
//! where a *tap* is one element of the kernel.

use std::ops::Range;

use crate::array::vectorized;
use crate::layout::Dims;
use crate::threads;
use crate::var::Convolution;

/// The target number of positions per tile: enough to amortize the setup of a matrix product, and
/// few enough to stay in the CPU cache.
const POSITIONS: usize = 400;

/// The sizes of a convolution.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sizes {
    /// The number of input channels and output channels, respectively.
    inputs: usize,
    pub(super) outputs: usize,
    /// The `[height, width]` of an image, a kernel and an output map, respectively.
    image: [usize; 2],
    kernel: [usize; 2],
    pub(super) result: [usize; 2],
    conv: Convolution,
}

impl Sizes {
    pub(super) fn of(images: Dims, kernels: Dims, conv: Convolution) -> Self {
        let [image, kernel] = [images, kernels].map(|dims| [dims[2], dims[3]]);
        assert_eq!(
            images[1], kernels[1],
            "images and kernels must have the same number of input channels"
        );
        let result =
            [0, 1].map(|side| (image[side] + 2 * conv.padding - kernel[side]) / conv.stride + 1);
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

    pub(super) fn images_at_once(&self) -> usize {
        (POSITIONS / (self.result[0] * self.result[1])).max(1)
    }

    /// Splits `num_images` images into tiles and calls `work` with each tile and the index of its
    /// first image.
    pub(super) fn each_tile(&self, num_images: usize, mut work: impl FnMut(&Tile<'_>, usize)) {
        let ([height, width], at_once) = (self.result, self.images_at_once());
        let num_rows = height.div_ceil((height * width).div_ceil(POSITIONS));
        let mut tiles: Vec<Tile<'_>> = Vec::new();
        for first in (0..num_images).step_by(at_once) {
            let number = at_once.min(num_images - first);
            if tiles.first().is_none_or(|tile| tile.num_images != number) {
                tiles = (0..height)
                    .step_by(num_rows)
                    .map(|top| Tile::new(self, number, top..height.min(top + num_rows)))
                    .collect();
            }
            tiles.iter().for_each(|tile| work(tile, first));
        }
    }

    /// Returns the output positions along one axis at which a tap falls on the image rather than on
    /// the zero padding.
    fn inside(&self, side: usize, tap: usize) -> Range<usize> {
        let [start, end] = [0, self.image[side]].map(|edge| {
            (edge + self.conv.padding)
                .saturating_sub(tap)
                .div_ceil(self.conv.stride)
        });
        start.min(self.result[side])..end.min(self.result[side])
    }
}

/// A range of output rows in one or more images.
pub(super) struct Tile<'a> {
    sizes: &'a Sizes,
    num_images: usize,
    rows: Range<usize>,
    /// The number of output positions in the tile.
    pub(super) len: usize,
    taps: Vec<Tap>,
}

/// The pixels that one tap reads at the positions of a tile, as offsets into the first channel.
#[derive(Default)]
struct Tap {
    /// Runs of positions, each with the pixel offset of its first position. Successive pixels are
    /// one stride apart. If consecutive rows line up in both the image and the output, one run
    /// spans them, including the padding positions listed in `outside`.
    runs: Vec<(Range<usize>, usize)>,
    outside: Vec<usize>,
}

impl<'a> Tile<'a> {
    fn new(sizes: &'a Sizes, num_images: usize, rows: Range<usize>) -> Self {
        let (Convolution { stride, padding }, width) = (sizes.conv, sizes.result[1]);
        let tap = |number: usize| {
            let (down, across, mut tap) = (
                number / sizes.kernel[1],
                number % sizes.kernel[1],
                Tap::default(),
            );
            let (inside, columns) = (sizes.inside(0, down), sizes.inside(1, across));
            let all = (0..num_images).flat_map(|image| rows.clone().map(move |row| (image, row)));
            for ((image, row), start) in all.zip((0..).step_by(width)) {
                if !inside.contains(&row) || columns.is_empty() {
                    tap.outside.extend(start..start + width);
                    continue;
                }
                let in_tile = start + columns.start..start + columns.end;
                tap.outside
                    .extend((start..in_tile.start).chain(in_tile.end..start + width));
                let pixel = image * sizes.image_len()
                    + (row * stride + down - padding) * sizes.image[1]
                    + columns.start * stride
                    + across
                    - padding;
                match tap.runs.last_mut() {
                    Some((run, first))
                        if *first + (in_tile.start - run.start) * stride == pixel =>
                    {
                        run.end = in_tile.end;
                    }
                    _ => tap.runs.push((in_tile, pixel)),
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
    pub(super) fn take_patches(&self, images: &[f32], patches: &mut [f32]) {
        let (
            Sizes {
                image,
                conv,
                outputs,
                ..
            },
            len,
        ) = (self.sizes, self.taps.len() * self.len);
        threads::each_part(patches, len, len * outputs, |channel, patches| {
            let pixels = &images[channel * image[0] * image[1]..];
            for (tap, in_tile) in self.taps.iter().zip(patches.chunks_exact_mut(self.len)) {
                for (run, first) in &tap.runs {
                    let (in_tile, pixels) = (&mut in_tile[run.clone()], &pixels[*first..]);
                    match conv.stride {
                        1 => in_tile.copy_from_slice(&pixels[..run.len()]),
                        stride => in_tile
                            .iter_mut()
                            .enumerate()
                            .for_each(|(at, in_tile)| *in_tile = pixels[at * stride]),
                    }
                }
                tap.outside.iter().for_each(|at| in_tile[*at] = 0.0);
            }
        });
    }

    /// Accumulates `patches` into the pixels that they cover (col2im).
    pub(super) fn add_patches(&self, patches: &mut [f32], images: &mut [f32]) {
        let Sizes { image, conv, .. } = self.sizes;
        vectorized(
            #[inline(always)]
            || {
                for (channel, patches) in patches
                    .chunks_exact_mut(self.taps.len() * self.len)
                    .enumerate()
                {
                    let pixels = &mut images[channel * image[0] * image[1]..];
                    for (tap, in_tile) in self.taps.iter().zip(patches.chunks_exact_mut(self.len)) {
                        tap.outside.iter().for_each(|at| in_tile[*at] = 0.0);
                        for (run, first) in &tap.runs {
                            let (in_tile, pixels) = (&in_tile[run.clone()], &mut pixels[*first..]);
                            match conv.stride {
                                1 => pixels
                                    .iter_mut()
                                    .zip(in_tile)
                                    .for_each(|(pixel, in_tile)| *pixel += in_tile),
                                stride => in_tile
                                    .iter()
                                    .enumerate()
                                    .for_each(|(at, in_tile)| pixels[at * stride] += in_tile),
                            }
                        }
                    }
                }
            },
        );
    }

    /// Calls `work` with each contiguous range of the tile's `[outputs, positions]` product and the
    /// matching range of the output array.
    pub(super) fn each_result(&self, mut work: impl FnMut(Range<usize>, Range<usize>)) {
        let ([height, width], len) = (self.sizes.result, self.len / self.num_images);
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
