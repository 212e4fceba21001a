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
    /// The state of the member at one position of a replica group.
    Position(u32),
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
                let index: u32 = number.parse().ok()?;
                let mut kinds = [FileKind::Segment(index), FileKind::Partitioned(index)]
                    .into_iter()
                    .filter(|_| index < NUM_SEGMENTS)
                    .chain([FileKind::Position(index)]);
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
            FileKind::Position(position) => write!(f, "position.{position:03}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn position_has_one_name_and_is_not_limited_like_a_segment() {
        let parse = FileKind::from_logical_name;
        assert_eq!(parse("position.000"), Some(FileKind::Position(0)));
        assert_eq!(parse("position.1024"), Some(FileKind::Position(1024)));
        for name in ["position.1", "position.0001", "position.+01", "segment.32"] {
            assert_eq!(parse(name), None);
        }
    }
}
