//! Derives classes from the subfolders of an image folder, and rejects layouts that cannot be
//! trained on.

use std::path::{Path, PathBuf};

use super::listing::{Listing, display_name, quoted_names, top_folder};
use super::rules::ImageRules;
use crate::error::DataError;
use crate::humanize::format_count;
use crate::objective::Objective;

pub(super) const MAX_CLASSES: usize = 1 << 16;

const TRAINING_NAMES: [&str; 2] = ["train", "training"];
const HELD_OUT_NAMES: [&str; 7] = [
    "test",
    "testing",
    "val",
    "valid",
    "validation",
    "dev",
    "eval",
];

/// The images that a job trains and validates on.
#[derive(Debug)]
pub(super) struct Selection {
    /// The listing, without images that have no class if the job needs one. For classification,
    /// its folders are the classes.
    pub(super) listing: Listing,
    /// The name and image count of each class. Empty for unsupervised learning.
    pub(super) classes: Vec<(String, u64)>,
    pub(super) warnings: Vec<String>,
}

impl Selection {
    /// Lists a folder, and checks that its layout suits the objective.
    pub(super) fn read(
        root: &Path,
        objective: Objective,
        rules: ImageRules,
    ) -> Result<Self, DataError> {
        let listing = Listing::read(root, rules)?;
        listing.expect_images()?;
        let mut selection = Self {
            warnings: listing.warnings(),
            listing,
            classes: Vec::new(),
        };
        match (objective, training_folder(&selection.listing)) {
            (Objective::Regression, _) => {
                let problem = "an image folder has no numeric targets; set data.objective to \
                               \"classification\", or use a table of pixels and targets";
                return Err(DataError::unsuitable(root, problem));
            }
            (Objective::Classification, Some(folder)) => {
                let problem = format!(
                    "the subfolders {} are splits of a data set, not classes; train on {}, and \
                     pass the other splits to `muster evaluate`",
                    quoted_names(&selection.listing.folders),
                    folder.display()
                );
                return Err(DataError::unsuitable(root, problem));
            }
            (Objective::Classification, None) => selection.find_classes()?,
            (Objective::Unsupervised, Some(folder)) => selection.warnings.push(format!(
                "the job trains on all of the splits {}; to leave out the test images, use {}",
                quoted_names(&selection.listing.folders),
                folder.display()
            )),
            (Objective::Unsupervised, None) => {}
        }
        Ok(selection)
    }

    /// Returns the class of an image, or `None` for unsupervised learning.
    pub(super) fn class_of(&self, name: &Path) -> Option<u32> {
        let folder = top_folder(name).filter(|_| !self.classes.is_empty())?;
        let folders = &self.listing.folders;
        let index = folders.binary_search_by(|other| other.as_path().cmp(folder));
        index.ok().map(|index| index as u32)
    }

    fn find_classes(&mut self) -> Result<(), DataError> {
        let listing = &mut self.listing;
        let is_loose = |name: &mut PathBuf| top_folder(name).is_none();
        let loose: Vec<PathBuf> = listing.images.extract_if(.., is_loose).collect();
        check_class_count(listing)?;
        if !loose.is_empty() {
            self.warnings.push(format!(
                "skipped {} outside the class subfolders: {}",
                format_count(loose.len() as u64, "image"),
                quoted_names(&loose)
            ));
        }
        let folders = listing.folders.iter();
        self.classes = folders.map(|name| (display_name(name), 0)).collect();
        for name in &self.listing.images {
            if let Some(class) = self.class_of(name) {
                self.classes[class as usize].1 += 1;
            }
        }
        let counts = self.listing.folders.iter().zip(&self.classes);
        let empty = counts.filter(|(_, (_, count))| *count == 0);
        let empty: Vec<&PathBuf> = empty.map(|(folder, _)| folder).collect();
        let Some((first, others)) = empty.split_first() else {
            return Ok(());
        };
        let others = match others {
            [] => String::new(),
            others => format!(" (the same applies to {})", quoted_names(others)),
        };
        let skipped = self.listing.skipped_image_warnings().next();
        let skipped = skipped.map_or(String::new(), |warning| format!(". Muster {warning}"));
        Err(DataError::unsuitable(
            &self.listing.root.join(first),
            format!(
                "this class folder has no PNG or JPEG images; add some, or remove the \
                 folder{others}{skipped}"
            ),
        ))
    }
}

fn check_class_count(listing: &Listing) -> Result<(), DataError> {
    const UNSUPERVISED: &str = "or use an unsupervised family such as \"autoencoder\"";
    let problem = match &listing.folders[..] {
        _ if listing.images.is_empty() => format!(
            "the images are not in subfolders, so they have no classes; move them into one \
             subfolder per class, {UNSUPERVISED}"
        ),
        [only] if listing.images.iter().any(|name| name.iter().count() > 2) => format!(
            "there is only one subfolder, and so only one class; if its own subfolders are the \
             classes, use {}",
            listing.root.join(only).display()
        ),
        [only] => format!(
            "there is only one class, {}; add a subfolder for each other class, {UNSUPERVISED}",
            quoted_names(&[only])
        ),
        folders if folders.len() > MAX_CLASSES => format!(
            "there are {} subfolders, but the limit is {MAX_CLASSES} classes; merge some, \
             {UNSUPERVISED}",
            folders.len()
        ),
        _ => return Ok(()),
    };
    Err(DataError::unsuitable(&listing.root, problem))
}

/// Returns the path of the training split, if the subfolders are splits such as `train` and `test`.
pub(super) fn training_folder(listing: &Listing) -> Option<PathBuf> {
    // A data set with many classes may have a class of trains.
    const MAX_OTHER_FOLDERS: usize = 2;
    let is_one_of = |folder: &Path, names: &[&str]| {
        let name = display_name(folder).to_ascii_lowercase();
        let mut words = name.split(|c: char| !c.is_ascii_alphabetic());
        words.any(|word| names.contains(&word))
    };
    let folders = || listing.folders.iter();
    let training = folders().find(|folder| is_one_of(folder, &TRAINING_NAMES))?;
    let num_held_out = folders()
        .filter(|folder| is_one_of(folder, &HELD_OUT_NAMES))
        .count();
    (num_held_out > 0 && listing.folders.len() <= 1 + num_held_out + MAX_OTHER_FOLDERS)
        .then(|| listing.root.join(training))
}
