//! Implements [`SampleReader`] for a folder of images or a single image.

use std::collections::HashMap;
use std::path::Path;

use super::classes::training_folder;
use super::listing::{Listing, display_name, top_folder};
use super::parallel;
use super::preprocessing::{ImagePreprocessing, PIXEL_SCALE, append_features};
use crate::error::{DataError, quoted, quoted_list};
use crate::reader::{Input, Row, SampleReader};

/// The columns of a sample: its direct subfolder of the root, and its relative path.
const COLUMNS: [&str; 2] = ["folder", "file"];

/// The number of rows and columns in the grid of regions that [`SampleReader::inputs`] returns.
const GRID_SIDE: usize = 4;

/// A reader that converts image files to model inputs.
#[derive(Debug)]
pub struct ImageReader<'a> {
    path: &'a Path,
    preprocessing: ImagePreprocessing,
    classes: &'a [String],
    class_indices: HashMap<&'a str, u32>,
    listing: Listing,
    num_read: usize,
    /// The images that were decoded ahead, starting with the next one.
    decoded: std::vec::IntoIter<Result<Vec<u8>, DataError>>,
    /// The values of [`COLUMNS`] for the last image read.
    fields: [String; 2],
}

impl<'a> ImageReader<'a> {
    /// Opens a folder or an image. `classes` is empty for a model without classes.
    ///
    /// # Errors
    /// Returns an error if the path cannot be read or has no images.
    pub fn open(
        path: &'a Path,
        preprocessing: ImagePreprocessing,
        classes: &'a [String],
    ) -> Result<Self, DataError> {
        let listing = Listing::of_images(path, preprocessing.rules)?;
        listing.expect_images()?;
        Ok(Self {
            path,
            preprocessing,
            classes,
            class_indices: classes.iter().map(String::as_str).zip(0..).collect(),
            listing,
            num_read: 0,
            decoded: Vec::new().into_iter(),
            fields: Default::default(),
        })
    }

    fn class_index(&self, folder: &str) -> Result<u32, DataError> {
        self.class_indices.get(folder).copied().ok_or_else(|| {
            let advice = match training_folder(&self.listing) {
                Some(_) => "specify the folder of one split",
                None => "rename the folder, or move it elsewhere",
            };
            let problem = format!(
                "the model has no class {}, only {}; {advice}",
                quoted(folder),
                quoted_list(self.classes)
            );
            DataError::unsuitable(&self.listing.root.join(folder), problem)
        })
    }
}

impl SampleReader for ImageReader<'_> {
    fn read(&mut self, features: &mut Vec<f32>) -> Result<Option<Row>, DataError> {
        let remaining = &self.listing.images[self.num_read..];
        if self.decoded.as_slice().is_empty() {
            let root = &self.listing.root;
            let preprocessing = &self.preprocessing;
            let len = parallel::batch_len(preprocessing.num_features()).min(remaining.len());
            let load = |name: &Path| preprocessing.load(&root.join(name));
            self.decoded = parallel::map(&remaining[..len], load).into_iter();
        }
        let Some((name, pixels)) = remaining.first().zip(self.decoded.next()) else {
            return Ok(None);
        };
        self.num_read += 1;
        let folder = top_folder(name).map(display_name).unwrap_or_default();
        self.fields = [folder, display_name(name)];
        append_features(&pixels?, features);
        Ok(Some(Row::Read))
    }

    fn read_label(&self, labels: &mut Vec<u32>) -> Result<bool, DataError> {
        let [folder, _] = &self.fields;
        if self.classes.is_empty() || folder.is_empty() {
            return Ok(self.classes.is_empty());
        }
        labels.push(self.class_index(folder)?);
        Ok(true)
    }

    fn expect_labels(&self) -> Result<(), DataError> {
        if self.classes.is_empty() {
            return Ok(());
        }
        let images = self.listing.images.iter();
        let mut folders: Vec<&Path> = images.filter_map(|name| top_folder(name)).collect();
        folders.dedup();
        if folders.is_empty() {
            let problem = "evaluation needs a folder with one subfolder per class; use `muster \
                           predict` for images without classes";
            return Err(DataError::unsuitable(self.path, problem));
        }
        let check = |folder| self.class_index(&display_name(folder)).map(drop);
        folders.into_iter().try_for_each(check)
    }

    fn warnings(&self) -> Vec<String> {
        self.listing.warnings()
    }

    fn sample_name(&self) -> Option<&str> {
        Some(&self.fields[1])
    }

    fn find_column(&self, name: &str) -> Result<usize, DataError> {
        let matches = |index: &usize| {
            COLUMNS[*index].eq_ignore_ascii_case(name) || name.parse() == Ok(index + 1)
        };
        (0..COLUMNS.len()).find(matches).ok_or_else(|| {
            let problem = format!(
                "images have no column {}; expected \"folder\" or \"file\"",
                quoted(name)
            );
            DataError::unsuitable(self.path, problem)
        })
    }

    fn field(&self, column: usize) -> &str {
        self.fields.get(column).map_or("", String::as_str)
    }

    fn inputs(&self) -> Vec<Input> {
        let [channels, height, width] = self.preprocessing.shape;
        let bands = |len: usize| {
            let bands = (0..GRID_SIDE).map(move |i| i * len / GRID_SIDE..(i + 1) * len / GRID_SIDE);
            bands.filter(|band| !band.is_empty())
        };
        let mut inputs = Vec::new();
        for rows in bands(height) {
            for columns in bands(width) {
                let mut features = Vec::new();
                for channel in 0..channels {
                    for y in rows.clone() {
                        features
                            .extend(columns.clone().map(|x| (channel * height + y) * width + x));
                    }
                }
                let right = columns.end - 1;
                let bottom = rows.end - 1;
                inputs.push(Input {
                    name: format!("x {}-{right}, y {}-{bottom}", columns.start, rows.start),
                    features,
                    is_categorical: false,
                });
            }
        }
        inputs
    }

    fn feature_names(&self) -> Vec<String> {
        let [channels, height, width] = self.preprocessing.shape;
        let colors: &[&str] = match channels {
            1 => &["gray"],
            _ => &["red", "green", "blue"],
        };
        let plane = |color| {
            (0..height * width)
                .map(move |index| format!("{color}_{}_{}", index / width, index % width))
        };
        colors.iter().flat_map(plane).collect()
    }

    fn feature_units(&self) -> Vec<(f64, f64)> {
        vec![(f64::from(PIXEL_SCALE), 0.0); self.preprocessing.num_features()]
    }
}
