//! 2D convolution of `[images, channels, height, width]` arrays, and its gradients.
//!
//! The forward pass and both gradients use one matrix product per tile of output positions
//! (im2col). Each multiplies two of three matrices: the kernels, the image patches (see `tile`) and
//! the output gradient. The tile size affects floating-point rounding.

mod tile;

use self::tile::{Sizes, Tile};
use crate::array::Array;
use crate::layout::Dims;
use crate::product::{Matrix, multiply, multiply_onto};
use crate::threads;
use crate::var::Convolution;

impl Array {
    /// Convolves the images in `self` with `kernels` of shape `[outputs, channels, height, width]`.
    pub(crate) fn conv2d(self, kernels: Self, conv: Convolution) -> Self {
        let sizes = Sizes::of(self.shape(), kernels.shape(), conv);
        let shape = [
            self.shape()[0],
            sizes.outputs,
            sizes.result[0],
            sizes.result[1],
        ];
        let [images, kernels] = [self, kernels].map(Self::contiguous);
        let [images, kernels] = [&images, &kernels].map(|array| array.rows().unwrap_or_default());
        let mut results = vec![0.0; shape.iter().product()];
        each_tile(
            &sizes,
            &mut results,
            sizes.result_len(),
            |tile, first, results, [patches, product]| {
                let (patches, product) = (
                    scratch_slice(patches, sizes.patch_len() * tile.len),
                    scratch_slice(product, sizes.outputs * tile.len),
                );
                tile.take_patches(&images[first * sizes.image_len()..], patches);
                let size = [sizes.outputs, sizes.patch_len(), tile.len];
                multiply(
                    product,
                    size,
                    Matrix::rows(kernels, size[1]),
                    Matrix::rows(patches, tile.len),
                );
                tile.each_result(|in_tile, in_output| {
                    results[in_output].copy_from_slice(&product[in_tile]);
                });
            },
        );
        Self::new(results, shape)
    }

    /// Returns the gradient of [`Self::conv2d`] with respect to the kernels. `self` holds the
    /// images.
    pub(crate) fn conv2d_kernels(self, gradient: Self, kernels: Dims, conv: Convolution) -> Self {
        let (sizes, num_images) = (Sizes::of(self.shape(), kernels, conv), self.shape()[0]);
        let [images, gradient] = [self, gradient].map(Self::contiguous);
        let [images, gradient] = [&images, &gradient].map(|array| array.rows().unwrap_or_default());
        // Compute the transposed product, so that `gemm` repacks the gradient instead of the larger
        // patch matrix.
        let (mut sums, [mut patches, mut product]) =
            (vec![0.0; kernels.iter().product()], Scratch::default());
        sizes.each_tile(num_images, |tile, first| {
            let (patches, product) = (
                scratch_slice(&mut patches, sizes.patch_len() * tile.len),
                scratch_slice(&mut product, sizes.outputs * tile.len),
            );
            tile.take_patches(&images[first * sizes.image_len()..], patches);
            tile.each_result(|in_tile, in_output| {
                product[in_tile]
                    .copy_from_slice(&gradient[first * sizes.result_len()..][in_output]);
            });
            let size = [sizes.patch_len(), tile.len, sizes.outputs];
            multiply_onto(
                &mut sums,
                size,
                Matrix::rows(patches, tile.len),
                Matrix::columns(product, tile.len),
            );
        });
        Self::new(sums, [sizes.patch_len(), sizes.outputs])
            .swap_dims(0, 1)
            .reshape(kernels)
    }

    /// Returns the gradient of [`Self::conv2d`] with respect to the images, whose shape is
    /// `images`. `self` holds the kernels.
    pub(crate) fn conv2d_images(self, gradient: Self, images: Dims, conv: Convolution) -> Self {
        let sizes = Sizes::of(images, self.shape(), conv);
        let [kernels, gradient] = [self, gradient].map(Self::contiguous);
        let [kernels, gradient] =
            [&kernels, &gradient].map(|array| array.rows().unwrap_or_default());
        let mut results = vec![0.0; images.iter().product()];
        each_tile(
            &sizes,
            &mut results,
            sizes.image_len(),
            |tile, first, results, [patches, product]| {
                let (patches, product) = (
                    scratch_slice(patches, sizes.patch_len() * tile.len),
                    scratch_slice(product, sizes.outputs * tile.len),
                );
                tile.each_result(|in_tile, in_output| {
                    product[in_tile]
                        .copy_from_slice(&gradient[first * sizes.result_len()..][in_output]);
                });
                let size = [sizes.patch_len(), sizes.outputs, tile.len];
                multiply(
                    patches,
                    size,
                    Matrix::columns(kernels, size[0]),
                    Matrix::rows(product, tile.len),
                );
                tile.add_patches(patches, results);
            },
        );
        Self::new(results, images)
    }
}

/// Buffers for a tile's patches and outputs, reused from tile to tile.
type Scratch = [Vec<f32>; 2];

fn scratch_slice(scratch: &mut Vec<f32>, len: usize) -> &mut [f32] {
    scratch.resize(len.max(scratch.len()), 0.0);
    &mut scratch[..len]
}

/// Calls `work` with each tile, the index of its first image, and the part of `out` that starts at
/// that image. `out` has `len` values per image. A tile is never split across threads, and all
/// tiles of an image run on the same thread.
fn each_tile(
    sizes: &Sizes,
    out: &mut [f32],
    len: usize,
    work: impl Fn(&Tile<'_>, usize, &mut [f32], &mut Scratch) + Sync,
) {
    let share = (out.len() / len.max(1))
        .div_ceil(threads::num_threads())
        .next_multiple_of(sizes.images_at_once());
    threads::each_part(
        out,
        share * len,
        share * sizes.result_len() * sizes.patch_len(),
        |number, out| {
            let mut scratch = Scratch::default();
            sizes.each_tile(out.len() / len, |tile, first| {
                work(
                    tile,
                    number * share + first,
                    &mut out[first * len..],
                    &mut scratch,
                );
            });
        },
    );
}
