//! Lists the images in a folder, in an order that depends only on their relative paths.

use std::collections::HashSet;
use std::fmt::Write as _;
use std::fs::{self, File, Metadata};
use std::io::Read as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use super::decode::FileType;
use super::parallel;
use super::rules::ImageRules;
use crate::error::DataError;
use crate::humanize::format_count;

/// The lowercase names that file managers and archivers create, apart from hidden ones.
const SYSTEM_NAMES: [&str; 7] = [
    "__macosx",
    "thumbs.db",
    "ehthumbs.db",
    "desktop.ini",
    "@eadir",
    "lost+found",
    "icon\r",
];

/// The contents of an image folder. All paths are sorted, and relative to the root.
#[derive(Debug, Default)]
pub(crate) struct Listing {
    pub(super) root: PathBuf,
    /// The direct subfolders, including empty ones.
    pub(super) folders: Vec<PathBuf>,
    /// The images at any depth.
    pub(super) images: Vec<PathBuf>,
    rules: ImageRules,
    /// The WebP and BMP images, if the rules leave them out.
    excluded: Vec<PathBuf>,
    /// The images of types that cannot be decoded.
    unsupported: Vec<PathBuf>,
    /// The files that are not images.
    skipped: Vec<PathBuf>,
    /// The links without a target, and those to folders that are already listed.
    bad_links: Vec<PathBuf>,
}

/// The device and inode of a folder.
type FolderId = (u64, u64);

fn folder_id(metadata: &Metadata) -> FolderId {
    (metadata.dev(), metadata.ino())
}

impl Listing {
    /// Lists the folder `root`, following symbolic links.
    pub(crate) fn read(root: &Path, rules: ImageRules) -> Result<Self, DataError> {
        let io_error = |error| DataError::io(root, error);
        let real_root = root.canonicalize().map_err(io_error)?;
        if !real_root.is_dir() {
            let problem = "this is not a folder; format \"images\" expects a folder with one \
                           subfolder per class";
            return Err(DataError::unsuitable(root, problem));
        }
        let ancestors = real_root
            .ancestors()
            .filter_map(|path| path.metadata().ok());
        let ancestors: HashSet<FolderId> = ancestors.map(|found| folder_id(&found)).collect();
        let mut listing = Self {
            root: root.to_owned(),
            rules,
            ..Self::default()
        };
        for entry in listing.entries(Path::new(""))? {
            // Each subfolder starts afresh, so that one class may be a link to another.
            listing.add_tree(entry, ancestors.clone())?;
        }
        Ok(listing)
    }

    /// Lists a folder, or a single image as the only entry of its folder.
    pub(super) fn of_images(path: &Path, rules: ImageRules) -> Result<Self, DataError> {
        let metadata = fs::metadata(path).map_err(|error| DataError::io(path, error))?;
        match (path.parent(), path.file_name()) {
            _ if metadata.is_dir() => Self::read(path, rules),
            (Some(root), Some(name))
                if metadata.is_file() && file_type(path)? != FileType::NotAnImage =>
            {
                Ok(Self {
                    root: root.to_owned(),
                    images: vec![name.into()],
                    ..Self::default()
                })
            }
            _ => Err(DataError::unsuitable(
                path,
                "the model was trained on images; specify an image file, or a folder of them",
            )),
        }
    }

    /// Adds an entry of the root and everything below it. Enters no folder twice, and no folder in
    /// `visited`, so links cannot cause a loop.
    fn add_tree(&mut self, top: PathBuf, mut visited: HashSet<FolderId>) -> Result<(), DataError> {
        let mut stack = vec![top];
        while let Some(name) = stack.pop() {
            let path = self.root.join(&name);
            match fs::metadata(&path) {
                Ok(found) if found.is_dir() && visited.insert(folder_id(&found)) => {
                    stack.extend(self.entries(&name)?.into_iter().rev());
                    if top_folder(&name).is_none() {
                        self.folders.push(name);
                    }
                }
                Ok(found) if found.is_file() => match file_type(&path)? {
                    FileType::WebP | FileType::Bmp if self.rules.is_v1() => {
                        self.excluded.push(name);
                    }
                    FileType::Unsupported(_) => self.unsupported.push(name),
                    FileType::NotAnImage => self.skipped.push(name),
                    _ => self.images.push(name),
                },
                Err(error) if !path.is_symlink() => return Err(DataError::io(&path, error)),
                Ok(found) if !found.is_dir() => self.skipped.push(name),
                _ => self.bad_links.push(name),
            }
        }
        Ok(())
    }

    /// Returns the sorted entries of a subfolder, without hidden and system files.
    fn entries(&self, folder: &Path) -> Result<Vec<PathBuf>, DataError> {
        let path = self.root.join(folder);
        let io_error = |error| DataError::io(&path, error);
        let mut entries = Vec::new();
        for entry in fs::read_dir(&path).map_err(io_error)? {
            let name = entry.map_err(io_error)?.file_name();
            let lowercase = name.to_string_lossy().to_ascii_lowercase();
            if !lowercase.starts_with('.') && !SYSTEM_NAMES.contains(&lowercase.as_str()) {
                entries.push(folder.join(name));
            }
        }
        entries.sort_unstable();
        Ok(entries)
    }

    /// Returns the BLAKE3 digest of the images' relative paths and contents, in hex.
    pub(crate) fn digest(&self) -> Result<String, DataError> {
        let mut hasher = blake3::Hasher::new_derive_key("muster 1: image folder");
        for names in self.images.chunks(parallel::MAX_BATCH) {
            let digests = parallel::map(names, |name| {
                let path = self.root.join(name);
                let mut hasher = blake3::Hasher::new();
                let read = File::open(&path).and_then(|file| hasher.update_reader(file));
                read.map(|hasher| hasher.finalize())
                    .map_err(|error| DataError::io(&path, error))
            });
            for (name, digest) in names.iter().zip(digests) {
                // A path cannot contain a zero byte.
                hasher.update(name.as_os_str().as_bytes()).update(&[0]);
                hasher.update(digest?.as_bytes());
            }
        }
        Ok(hasher.finalize().to_hex().to_string())
    }

    /// Returns the full path of each image.
    pub(crate) fn paths(&self) -> impl Iterator<Item = PathBuf> {
        self.images.iter().map(|name| self.root.join(name))
    }

    /// Returns an error if there are no images.
    pub(super) fn expect_images(&self) -> Result<(), DataError> {
        if !self.images.is_empty() {
            return Ok(());
        }
        if let Some(problem) = self.skipped_image_warnings().next() {
            return Err(DataError::unsuitable(&self.root, problem));
        }
        let is_parquet = |name: &PathBuf| name.extension().is_some_and(|end| end == "parquet");
        let problem = if self.skipped.iter().any(is_parquet) {
            "a folder of Parquet files is read as one table, with data.format = \"csv\", if it holds \
             no other data; move other files out of it".to_owned()
        } else if self.skipped.is_empty() {
            "the folder has no images; add PNG or JPEG files to it".to_owned()
        } else {
            format!(
                "the folder has no PNG or JPEG images, only {}; convert other images to PNG, or \
                 specify a data file in the folder",
                quoted_names(&self.skipped)
            )
        };
        Err(DataError::unsuitable(&self.root, problem))
    }

    /// Returns warnings about the entries that are not read.
    pub(super) fn warnings(&self) -> Vec<String> {
        let kinds = [
            (&self.skipped, "non-image file"),
            (&self.bad_links, "broken or circular link"),
        ];
        let kinds = kinds.into_iter().filter(|(names, _)| !names.is_empty());
        let warning = |(names, noun): (&Vec<PathBuf>, &str)| {
            let count = format_count(names.len() as u64, noun);
            format!("skipped {count}: {}", quoted_names(names))
        };
        self.skipped_image_warnings()
            .chain(kinds.map(warning))
            .collect()
    }

    /// Returns warnings about the images that are not read because of their type.
    pub(super) fn skipped_image_warnings(&self) -> impl Iterator<Item = String> {
        let kinds = [
            (
                &self.excluded,
                "WebP or BMP image",
                ", or train with data.parser_version = 3",
            ),
            (&self.unsupported, "GIF, TIFF, HEIF or AVIF image", ""),
        ];
        let kinds = kinds.into_iter().filter(|(names, ..)| !names.is_empty());
        kinds.map(|(names, noun, alternative)| {
            let count = format_count(names.len() as u64, noun);
            let names = quoted_names(names);
            format!("skipped {count}: {names}; convert such files to PNG{alternative}")
        })
    }
}

/// Returns the type that a file's name or first bytes suggest. A file that only has the name of an
/// image is listed, so that a failed download is reported instead of skipped.
fn file_type(path: &Path) -> Result<FileType, DataError> {
    let extension = path.extension().unwrap_or_default().to_ascii_lowercase();
    let by_name = match extension.as_bytes() {
        b"png" => return Ok(FileType::Png),
        b"jpg" | b"jpeg" => return Ok(FileType::Jpeg),
        b"webp" => FileType::WebP,
        b"bmp" => FileType::Bmp,
        _ => FileType::NotAnImage,
    };
    let mut head = Vec::new();
    let read =
        File::open(path).and_then(|file| file.take(FileType::HEAD_BYTES).read_to_end(&mut head));
    read.map_err(|error| DataError::io(path, error))?;
    Ok(match FileType::detect(&head) {
        FileType::NotAnImage => by_name,
        detected => detected,
    })
}

/// Returns the direct subfolder of the root that contains `name`.
pub(super) fn top_folder(name: &Path) -> Option<&Path> {
    let mut parts = name.iter();
    let first = parts.next()?;
    parts.next().map(|_| Path::new(first))
}

/// Converts a path to text. Bytes that are not UTF-8 become `\xNN`, so that names stay distinct.
pub(super) fn display_name(name: &Path) -> String {
    let mut text = String::new();
    for chunk in name.as_os_str().as_bytes().utf8_chunks() {
        text.push_str(chunk.valid());
        for byte in chunk.invalid() {
            let _ = write!(text, "\\x{byte:02x}");
        }
    }
    text
}

/// Formats the first few paths for a message. They are not shortened, so that users can find them.
pub(super) fn quoted_names(names: &[impl AsRef<Path>]) -> String {
    const MAX_LISTED: usize = 5;
    let quote = |name: &Path| format!("{:?}", display_name(name));
    let listed = names.iter().take(MAX_LISTED);
    let listed: Vec<String> = listed.map(|name| quote(name.as_ref())).collect();
    match names.len() - listed.len() {
        0 => listed.join(", "),
        num_omitted => format!("{} and {num_omitted} more", listed.join(", ")),
    }
}
