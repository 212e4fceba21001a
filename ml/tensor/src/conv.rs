//! 2D convolution of `[images, channels, height, width]` arrays, and its gradients.
//!
//! The forward pass and both gradients use one matrix product per tile of output positions
//! (im2col). Each multiplies two of three matrices: the kernels, the image patches (see `tile`) and
//! the output gradient. The tile size affects floating-point rounding.

mod tile;

use self::tile::{ConvSizes, Tile};
use crate::array::Array;
use crate::layout::Dims;
use crate::product::{Matrix, multiply, multiply_accumulate};
use crate::threads;
use crate::var::Convolution;

impl Array {
    /// Convolves the images in `self` with `kernels` of shape `[outputs, channels, height, width]`.
    pub(crate) fn conv2d(self, kernels: Self, conv: Convolution) -> Self {
        let sizes = ConvSizes::new(self.shape(), kernels.shape(), conv);
        let shape = [
            self.shape()[0],
            sizes.outputs,
            sizes.result[0],
            sizes.result[1],
        ];
        let [images, kernels] = [self, kernels].map(Self::contiguous);
        let [images, kernels] =
            [&images, &kernels].map(|array| array.as_slice().unwrap_or_default());
        let mut results = vec![0.0; shape.iter().product()];
        for_each_tile(
            &sizes,
            &mut results,
            sizes.result_len(),
            |tile, first, results, [patches, product]| {
                let patches = scratch_slice(patches, sizes.patch_len() * tile.len);
                let product = scratch_slice(product, sizes.outputs * tile.len);
                tile.im2col(&images[first * sizes.image_len()..], patches);
                let size = [sizes.outputs, sizes.patch_len(), tile.len];
                multiply(
                    product,
                    size,
                    Matrix::rows(kernels, size[1]),
                    Matrix::rows(patches, tile.len),
                );
                tile.for_each_output(|in_tile, in_output| {
                    results[in_output].copy_from_slice(&product[in_tile]);
                });
            },
        );
        Self::new(results, shape)
    }

    /// Returns the gradient of [`Self::conv2d`] with respect to the kernels. `self` holds the
    /// images.
    pub(crate) fn conv2d_backward_weight(
        self,
        gradient: Self,
        kernels: Dims,
        conv: Convolution,
    ) -> Self {
        let sizes = ConvSizes::new(self.shape(), kernels, conv);
        let num_images = self.shape()[0];
        let [images, gradient] = [self, gradient].map(Self::contiguous);
        let [images, gradient] =
            [&images, &gradient].map(|array| array.as_slice().unwrap_or_default());
        // Compute the transposed product, so that `gemm` repacks the gradient instead of the larger
        // patch matrix.
        let mut sums = vec![0.0; kernels.iter().product()];
        let [mut patches, mut product] = Scratch::default();
        sizes.for_each_tile(num_images, |tile, first| {
            let patches = scratch_slice(&mut patches, sizes.patch_len() * tile.len);
            let product = scratch_slice(&mut product, sizes.outputs * tile.len);
            tile.im2col(&images[first * sizes.image_len()..], patches);
            tile.for_each_output(|in_tile, in_output| {
                product[in_tile]
                    .copy_from_slice(&gradient[first * sizes.result_len()..][in_output]);
            });
            let size = [sizes.patch_len(), tile.len, sizes.outputs];
            multiply_accumulate(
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
    pub(crate) fn conv2d_backward_input(
        self,
        gradient: Self,
        images: Dims,
        conv: Convolution,
    ) -> Self {
        let sizes = ConvSizes::new(images, self.shape(), conv);
        let [kernels, gradient] = [self, gradient].map(Self::contiguous);
        let [kernels, gradient] =
            [&kernels, &gradient].map(|array| array.as_slice().unwrap_or_default());
        let mut results = vec![0.0; images.iter().product()];
        for_each_tile(
            &sizes,
            &mut results,
            sizes.image_len(),
            |tile, first, results, [patches, product]| {
                let patches = scratch_slice(patches, sizes.patch_len() * tile.len);
                let product = scratch_slice(product, sizes.outputs * tile.len);
                tile.for_each_output(|in_tile, in_output| {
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
                tile.col2im(patches, results);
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

/// Calls `work` for each tile. The other arguments include the index of the tile's first image and
/// the part of `out` that starts at that image. `out` has `len` values per image. All tiles of an
/// image run on the same thread, and a tile is never split across threads.
fn for_each_tile(
    sizes: &ConvSizes,
    out: &mut [f32],
    len: usize,
    work: impl Fn(&Tile<'_>, usize, &mut [f32], &mut Scratch) + Sync,
) {
    let images_per_thread = (out.len() / len.max(1))
        .div_ceil(threads::num_threads())
        .next_multiple_of(sizes.images_per_tile());
    threads::for_each_chunk(
        out,
        images_per_thread * len,
        images_per_thread * sizes.result_len() * sizes.patch_len(),
        |chunk_index, out| {
            let mut scratch = Scratch::default();
            sizes.for_each_tile(out.len() / len, |tile, first| {
                work(
                    tile,
                    chunk_index * images_per_thread + first,
                    &mut out[first * len..],
                    &mut scratch,
                );
            });
        },
    );
}
