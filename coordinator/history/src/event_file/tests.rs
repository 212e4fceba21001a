//! Tests of the compressed form of event streams.

use std::hash::{DefaultHasher, Hasher as _};

use super::*;

const BLOCK: u64 = EventFile::BLOCK_BYTES;

fn random(seed: u64) -> u64 {
    let mut hasher = DefaultHasher::new();
    hasher.write_u64(seed);
    hasher.finish()
}

/// Returns a folder, and the path and text of a stream of between two and three blocks.
fn stream() -> (tempfile::TempDir, PathBuf, Vec<u8>) {
    let mut text = Vec::new();
    let name = "é".repeat(200);
    for step in 0..6000 {
        let digest = random(step);
        writeln!(
            text,
            r#"{{"job":"{name}","step":{step},"digest":"{digest:016x}"}}"#
        )
        .unwrap();
    }
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("a.1.jsonl");
    fs::write(&path, &text).unwrap();
    (folder, path, text)
}

fn compress(path: &Path, number: u64) {
    let file = EventFile::open(path).unwrap();
    file.compress_block(number).unwrap();
    let end = file.end().unwrap();
    file.commit_blocks((number + 1) * BLOCK..end).unwrap();
}

fn read(path: &Path, range: Range<u64>) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    EventFile::open(path)?
        .reader(range)
        .read_to_end(&mut bytes)?;
    Ok(bytes)
}

#[test]
fn arbitrary_text_round_trips() {
    let pieces = b":|\"|\n|\n|\0|\x01|\x02|\xff|-1.50e+7|0123456789012|ffffffffffffffff|null";
    let pieces: Vec<&[u8]> = pieces.split(|byte| *byte == b'|').collect();
    for seed in 0..300 {
        let piece = |index: u64| pieces[random(seed * 1000 + index) as usize % pieces.len()];
        let text: Vec<u8> = (0..seed).flat_map(piece).copied().collect();
        let compressed = columns::encode(&text).unwrap();
        assert_eq!(columns::decode(&compressed), Some(text), "seed {seed}");
    }
}

#[test]
fn offsets_and_line_numbers_survive_compression() {
    let (_folder, path, mut text) = stream();
    for number in 0..2 {
        compress(&path, number);
        let writer = EventFile::create(&path).unwrap();
        writer.write_at(b"more\n", text.len() as u64).unwrap();
        text.extend(b"more\n");
        assert!(writer.write_at(b"x", BLOCK - 1).is_err());
    }
    for start in [0, BLOCK - 1, BLOCK, 2 * BLOCK - 1, 2 * BLOCK] {
        let expected = &text[start as usize..];
        assert!(read(&path, start..u64::MAX).unwrap() == expected);
        assert_eq!(read(&path, start..start + 2).unwrap(), expected[..2]);
    }
    let file = EventFile::open(&path).unwrap();
    let split_line = count_newlines(&text[..BLOCK as usize]);
    assert_eq!(file.skip_blocks_before(split_line).unwrap(), (0, 0));
    assert_eq!(
        file.skip_blocks_before(split_line + 1).unwrap(),
        (BLOCK, split_line)
    );
    // A line has 8 random bytes.
    assert!(file.block_path(0).metadata().unwrap().len() < 10 * split_line);
    EventFile::delete(&path).unwrap();
    assert!(!EventFile::exists(&path));
}

#[test]
fn compression_that_a_crash_interrupted_is_ignored_and_repeated() {
    let (_folder, path, mut text) = stream();
    compress(&path, 0);
    // The original was not deleted, and has grown since the restart.
    text.extend(b"more\n");
    fs::write(&path, &text).unwrap();
    for name in ["00000001", "00000001.tmp", "tail.tmp"] {
        fs::write(folder_of(&path).join(name), "torn").unwrap();
    }
    for number in 0..2 {
        assert!(read(&path, 0..u64::MAX).unwrap() == text);
        compress(&path, number);
    }
    assert!(read(&path, 0..u64::MAX).unwrap() == text);
    assert_eq!(fs::read_dir(folder_of(&path)).unwrap().count(), 3);
}

#[test]
fn damaged_block_is_reported_by_name() {
    let (_folder, path, _) = stream();
    compress(&path, 0);
    let block = folder_of(&path).join("00000000");
    let original = fs::read(&block).unwrap();
    for position in [0, 8, original.len() / 2, original.len() - 1] {
        let mut flipped = original.clone();
        flipped[position] ^= 1;
        for bytes in [&flipped[..], &original[..position]] {
            fs::write(&block, bytes).unwrap();
            let error = read(&path, 0..1).unwrap_err().to_string();
            assert!(error.contains("00000000 is missing or damaged"), "{error}");
        }
    }
}

#[test]
fn seek_finds_any_line_and_starts_close_to_the_last_ones() {
    let (_folder, path, text) = stream();
    let end = (count_newlines(&text), text.len() as u64);
    for num_compressed in 0..2 {
        let file = EventFile::open(&path).unwrap();
        for line in [1, 2000, 3000, 5990, 5999, 6000, 7000] {
            let (offset, index) = file.seek(line, end).unwrap();
            assert_eq!(index, count_newlines(&text[..offset as usize]));
            assert!(index < line || offset == 0 || offset == end.1, "{line}");
            assert!(line < 5990 || end.1 - offset < 20_000, "{line}");
        }
        compress(&path, num_compressed);
    }
}
