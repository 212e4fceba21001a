//! The positions of a convolution that make one product: some small images, or some rows of a large one. Their patches
//! are `[channels, taps, positions]`, a *tap* being one element of a kernel.

use std::ops::Range;

use crate::array::vectorized;
use crate::layout::Dims;
use crate::threads;
use crate::var::Convolution;

/// About so many positions make a product that is worth its preparation, and stays in the cache.
const POSITIONS: usize = 400;

/// The sizes of a convolution.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sizes {
    /// Channels of the images and of the results.
    inputs: usize,
    pub(super) outputs: usize,
    /// `[height, width]` of an image, of a kernel, and of a result.
    image: [usize; 2],
    kernel: [usize; 2],
    pub(super) result: [usize; 2],
    way: Convolution,
}

impl Sizes {
    pub(super) fn of(images: Dims, kernels: Dims, way: Convolution) -> Self {
        let [image, kernel] = [images, kernels].map(|dims| [dims[2], dims[3]]);
        assert_eq!(images[1], kernels[1], "as many channels in both");
        let result =
            [0, 1].map(|side| (image[side] + 2 * way.padding - kernel[side]) / way.stride + 1);
        Self {
            inputs: images[1],
            outputs: kernels[0],
            image,
            kernel,
            result,
            way,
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

    /// Calls `work` with each tile of so many images, and the number of its first one.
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

    /// The positions along a side at which a tap lies on the image, and not on the zeros around it.
    fn inside(&self, side: usize, tap: usize) -> Range<usize> {
        let [start, end] = [0, self.image[side]].map(|edge| {
            (edge + self.way.padding)
                .saturating_sub(tap)
                .div_ceil(self.way.stride)
        });
        start.min(self.result[side])..end.min(self.result[side])
    }
}

/// The same rows of the results of some images.
pub(super) struct Tile<'a> {
    sizes: &'a Sizes,
    num_images: usize,
    rows: Range<usize>,
    /// The number of its positions.
    pub(super) len: usize,
    taps: Vec<Tap>,
}

/// Where a tap lies at the positions of a tile, in the first channel.
#[derive(Default)]
struct Tap {
    /// Positions with the pixel under the first one; the next are a stride apart. Where rows follow each other in both,
    /// a run goes on over the positions that are outside.
    runs: Vec<(Range<usize>, usize)>,
    outside: Vec<usize>,
}

impl<'a> Tile<'a> {
    fn new(sizes: &'a Sizes, num_images: usize, rows: Range<usize>) -> Self {
        let (Convolution { stride, padding }, width) = (sizes.way, sizes.result[1]);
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
                let own = start + columns.start..start + columns.end;
                tap.outside
                    .extend((start..own.start).chain(own.end..start + width));
                let pixel = image * sizes.image_len()
                    + (row * stride + down - padding) * sizes.image[1]
                    + columns.start * stride
                    + across
                    - padding;
                match tap.runs.last_mut() {
                    Some((run, first)) if *first + (own.start - run.start) * stride == pixel => {
                        run.end = own.end;
                    }
                    _ => tap.runs.push((own, pixel)),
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

    /// Copies the pixels under the kernel.
    pub(super) fn take_patches(&self, images: &[f32], patches: &mut [f32]) {
        let (
            Sizes {
                image,
                way,
                outputs,
                ..
            },
            len,
        ) = (self.sizes, self.taps.len() * self.len);
        threads::each_part(patches, len, len * outputs, |channel, patches| {
            let pixels = &images[channel * image[0] * image[1]..];
            for (tap, own) in self.taps.iter().zip(patches.chunks_exact_mut(self.len)) {
                for (run, first) in &tap.runs {
                    let (own, pixels) = (&mut own[run.clone()], &pixels[*first..]);
                    match way.stride {
                        1 => own.copy_from_slice(&pixels[..run.len()]),
                        stride => own
                            .iter_mut()
                            .enumerate()
                            .for_each(|(at, own)| *own = pixels[at * stride]),
                    }
                }
                tap.outside.iter().for_each(|at| own[*at] = 0.0);
            }
        });
    }

    /// Adds patches to the pixels under them.
    pub(super) fn add_patches(&self, patches: &mut [f32], images: &mut [f32]) {
        let Sizes { image, way, .. } = self.sizes;
        vectorized(
            #[inline(always)]
            || {
                for (channel, patches) in patches
                    .chunks_exact_mut(self.taps.len() * self.len)
                    .enumerate()
                {
                    let pixels = &mut images[channel * image[0] * image[1]..];
                    for (tap, own) in self.taps.iter().zip(patches.chunks_exact_mut(self.len)) {
                        tap.outside.iter().for_each(|at| own[*at] = 0.0);
                        for (run, first) in &tap.runs {
                            let (own, pixels) = (&own[run.clone()], &mut pixels[*first..]);
                            match way.stride {
                                1 => pixels
                                    .iter_mut()
                                    .zip(own)
                                    .for_each(|(pixel, own)| *pixel += own),
                                stride => own
                                    .iter()
                                    .enumerate()
                                    .for_each(|(at, own)| pixels[at * stride] += own),
                            }
                        }
                    }
                }
            },
        );
    }

    /// Calls `work` with each part of the tile's product `[outputs, positions]`, and its place among the results.
    pub(super) fn each_result(&self, mut work: impl FnMut(Range<usize>, Range<usize>)) {
        let ([height, width], len) = (self.sizes.result, self.len / self.num_images);
        for image in 0..self.num_images {
            for output in 0..self.sizes.outputs {
                let own = output * self.len + image * len;
                let place =
                    image * self.sizes.result_len() + (output * height + self.rows.start) * width;
                work(own..own + len, place..place + len);
            }
        }
    }
}
