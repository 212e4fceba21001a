//! Generates the text of a starter job file for a folder of images.

use muster_data::formats::csv::ParserVersion;
use muster_data::formats::images::{self, ImagePreprocessing};
use muster_data::{DataHints, Objective, inspection};
use muster_models::FAMILIES;

use super::draft::{DraftOptions, with_comment};
use crate::failure::Failure;

/// The smallest side of an image that the default `cnn` can pool twice.
const MIN_CNN_SIDE: usize = 4;

impl DraftOptions<'_> {
    pub(super) fn for_images(&self) -> Result<String, Failure> {
        if !self.labels.is_empty() {
            return Err(Failure::bad_input(
                "--label selects a table column, but the classes of images are their subfolders; \
                 remove --label",
            ));
        }
        if self.objective == Some(Objective::Regression) {
            return Err(Failure::bad_input(
                "regression and time series need a table, but this is a folder of images; remove \
                 --objective, --window and --horizon",
            ));
        }
        let family = FAMILIES
            .iter()
            .find(|family| Some(family.name()) == self.family);
        let objective = family.map_or(Objective::Classification, |family| family.objectives()[0]);
        let objective = self.objective.unwrap_or(objective);
        let hints = DataHints {
            objectives: vec![objective],
            parser_version: Some(ParserVersion::LATEST),
            ..DataHints::for_format(&images::FORMAT)
        };
        let report = inspection::find(self.data, &hints)?;
        let shape @ [_, height, width] =
            ImagePreprocessing::from_parse_settings(&report.parse_settings)
                .expect("inspection chooses a valid shape")
                .shape;
        let model = match self.family {
            Some(family) => format!("family = {family:?}\n"),
            None if objective == Objective::Unsupervised => with_comment(
                "An autoencoder, which learns a compact code and scores anomalies.",
                "family = \"autoencoder\"",
            ),
            None if height.min(width) < MIN_CNN_SIDE => with_comment(
                "A multilayer perceptron, because the images are too small for convolutions.",
                "family = \"mlp\"",
            ),
            None => with_comment(
                "A convolutional network for images.",
                "family = \"cnn\"\nchannels = [16, 32]\nhidden = 64",
            ),
        };
        let mut data = with_comment(
            "Images are resized and cropped to [channels, height, width].",
            &format!("format = \"images\"\nshape = {shape:?}"),
        );
        data += &with_comment(
            "The version of the rules for reading the images.",
            &format!("parser_version = {}", ParserVersion::LATEST as u8),
        );
        if objective == Objective::Classification {
            data += &with_comment(
                "Set to true to mirror half of the training images, unless that changes their \
                 class.",
                "flip = false",
            );
            data += &with_comment(
                &format!(
                    "Random crops shift each training image by up to this many pixels. Try {}.",
                    height.min(width).div_ceil(16)
                ),
                "crop = 0",
            );
        } else {
            data += &with_comment(
                "The model learns without labels, so subfolders are not classes.",
                &format!("objective = {:?}", objective.name()),
            );
        }
        Ok(self.render(&report, &model, &data))
    }
}
