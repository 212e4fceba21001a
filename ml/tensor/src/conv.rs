//! Convolutions over images `[images, channels, height, width]`, and their gradients.
//!
//! Each of the three is a product for every tile of positions, of two of these: the kernels, the patches of the images
//! under them (`tile`), and the results. How large a tile is decides bits.

mod tile;

use self::tile::{Sizes, Tile};
use crate::array::Array;
use crate::layout::Dims;
use crate::product::{Matrix, multiply, multiply_onto};
use crate::threads;
use crate::var::Convolution;

impl Array {
    /// This array of images, convolved with `kernels` `[outputs, channels, height, width]`.
    pub(crate) fn conv2d(self, kernels: Self, way: Convolution) -> Self {
        let sizes = Sizes::of(self.shape(), kernels.shape(), way);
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
                    room(patches, sizes.patch_len() * tile.len),
                    room(product, sizes.outputs * tile.len),
                );
                tile.take_patches(&images[first * sizes.image_len()..], patches);
                let size = [sizes.outputs, sizes.patch_len(), tile.len];
                multiply(
                    product,
                    size,
                    Matrix::rows(kernels, size[1]),
                    Matrix::rows(patches, tile.len),
                );
                tile.each_result(|own, place| results[place].copy_from_slice(&product[own]));
            },
        );
        Self::new(results, shape)
    }

    /// The gradient of [`Self::conv2d`]'s kernels; `self` are its images.
    pub(crate) fn conv2d_kernels(self, gradient: Self, kernels: Dims, way: Convolution) -> Self {
        let (sizes, num_images) = (Sizes::of(self.shape(), kernels, way), self.shape()[0]);
        let [images, gradient] = [self, gradient].map(Self::contiguous);
        let [images, gradient] = [&images, &gradient].map(|array| array.rows().unwrap_or_default());
        // Transposed, so that the library lays out the gradient anew, and not the patches, which are more.
        let (mut sums, [mut patches, mut product]) =
            (vec![0.0; kernels.iter().product()], Scratch::default());
        sizes.each_tile(num_images, |tile, first| {
            let (patches, product) = (
                room(&mut patches, sizes.patch_len() * tile.len),
                room(&mut product, sizes.outputs * tile.len),
            );
            tile.take_patches(&images[first * sizes.image_len()..], patches);
            tile.each_result(|own, place| {
                product[own].copy_from_slice(&gradient[first * sizes.result_len()..][place]);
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

    /// The gradient of [`Self::conv2d`]'s images, whose shape is `images`; `self` are its kernels.
    pub(crate) fn conv2d_images(self, gradient: Self, images: Dims, way: Convolution) -> Self {
        let sizes = Sizes::of(images, self.shape(), way);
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
                    room(patches, sizes.patch_len() * tile.len),
                    room(product, sizes.outputs * tile.len),
                );
                tile.each_result(|own, place| {
                    product[own].copy_from_slice(&gradient[first * sizes.result_len()..][place]);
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

/// Memory for the patches of one tile after the other, and for its results.
type Scratch = [Vec<f32>; 2];

fn room(scratch: &mut Vec<f32>, len: usize) -> &mut [f32] {
    scratch.resize(len.max(scratch.len()), 0.0);
    &mut scratch[..len]
}

/// Calls `work` with each tile, the number of its first image, and `out` from that image on, which has `len` values for
/// each. Threads get whole tiles, and all that are of one image.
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
