//! The kinds of files in a checkpoint, and their logical names, such as `params` or `optimizer.03`.

use std::fmt;

use muster_cluster::segments::NUM_SEGMENTS;

/// The kind of a checkpoint file. [`Display`](fmt::Display) prints the file's logical name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileKind {
    /// The parameter buffer.
    Params,
    /// The optimizer state.
    Optimizer,
    /// One segment of the optimizer state, by index.
    Segment(u32),
    /// For a partitioned model: the metadata of [`FileKind::Params`] without the parameter buffer.
    Head,
    /// For a partitioned model: the parameters and optimizer state of one segment.
    Partitioned(u32),
}

impl FileKind {
    /// Lists a checkpoint's files. If `has_sharded_optimizer` is set, the optimizer state is
    /// sharded across ranks and each segment has a separate file.
    #[must_use]
    pub fn all(has_sharded_optimizer: bool) -> Vec<Self> {
        let mut files = vec![FileKind::Params];
        if has_sharded_optimizer {
            files.extend((0..NUM_SEGMENTS).map(FileKind::Segment));
        } else {
            files.push(FileKind::Optimizer);
        }
        files
    }

    /// Lists the files of a partitioned model's checkpoint.
    #[must_use]
    pub fn all_partitioned() -> Vec<Self> {
        let segments = (0..NUM_SEGMENTS).map(FileKind::Partitioned);
        std::iter::once(FileKind::Head).chain(segments).collect()
    }

    /// Parses a logical file name.
    #[must_use]
    pub fn from_logical_name(name: &str) -> Option<Self> {
        match name {
            "params" => Some(FileKind::Params),
            "optimizer" => Some(FileKind::Optimizer),
            "head" => Some(FileKind::Head),
            _ => {
                let (_, number) = name.split_once('.')?;
                let segment = number
                    .parse()
                    .ok()
                    .filter(|segment| *segment < NUM_SEGMENTS)?;
                let mut kinds =
                    [FileKind::Segment(segment), FileKind::Partitioned(segment)].into_iter();
                kinds.find(|kind| kind.to_string() == name)
            }
        }
    }
}

impl fmt::Display for FileKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            FileKind::Params => f.write_str("params"),
            FileKind::Optimizer => f.write_str("optimizer"),
            FileKind::Segment(segment) => write!(f, "optimizer.{segment:02}"),
            FileKind::Head => f.write_str("head"),
            FileKind::Partitioned(segment) => write!(f, "segment.{segment:02}"),
        }
    }
}
