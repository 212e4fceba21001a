//! Reads the pages of a column, and decompresses them within a [`Budget`].

use std::fs::File;
use std::io::Read;
use std::sync::Arc;

use flate2::read::MultiGzDecoder;
use parquet::basic::CompressionCodec;
use parquet::column::page::{Page, PageMetadata, PageReader};
use parquet::errors::ParquetError;
use parquet::file::metadata::ColumnChunkMetaData;
use parquet::file::serialized_reader::SerializedPageReader;
use ruzstd::decoding::StreamingDecoder;

use super::lz4;
use crate::budget::Budget;
use crate::error::Error;

/// The pages of one column in one row group.
pub(super) struct Pages {
    stored: SerializedPageReader<File>,
    codec: CompressionCodec,
    budget: Arc<Budget>,
}

impl Pages {
    pub(super) fn open(
        file: &Arc<File>,
        chunk: &ColumnChunkMetaData,
        num_rows: usize,
        budget: &Arc<Budget>,
    ) -> Result<Self, Error> {
        budget.check(u64::try_from(chunk.uncompressed_size()).map_err(Error::damaged)?)?;
        // Without a codec, the crate returns the pages as they are stored.
        let builder = chunk.clone().into_builder();
        let stored = builder
            .set_compression_codec(CompressionCodec::UNCOMPRESSED)
            .build()
            .and_then(|chunk| SerializedPageReader::new(Arc::clone(file), &chunk, num_rows, None));
        Ok(Self {
            stored: stored.map_err(Error::damaged)?,
            codec: chunk.compression_codec(),
            budget: Arc::clone(budget),
        })
    }

    fn decompress_page(&self, mut page: Page) -> Result<Page, Error> {
        match &mut page {
            Page::DataPage { buf, .. } => *buf = self.decompress(buf)?.into(),
            Page::DictionaryPage {
                buf, num_values, ..
            } => {
                *buf = self.decompress(buf)?.into();
                // The crate allocates this many values before it reads them.
                if *num_values as usize > buf.len() + 1 {
                    return Err(Error::damaged("a dictionary is truncated"));
                }
            }
            Page::DataPageV2 {
                is_compressed: false,
                ..
            } => {}
            Page::DataPageV2 {
                buf,
                def_levels_byte_len,
                rep_levels_byte_len,
                ..
            } => {
                let (levels, values) = buf
                    .split_at_checked(*def_levels_byte_len as usize + *rep_levels_byte_len as usize)
                    .ok_or_else(|| Error::damaged("a page is truncated"))?;
                *buf = [levels, &self.decompress(values)?[..]].concat().into();
            }
        }
        Ok(page)
    }

    fn decompress(&self, mut stored: &[u8]) -> Result<Vec<u8>, Error> {
        let mut bytes = Vec::new();
        let mut read_all = |source: &mut dyn Read| {
            let mut source = source.take(self.budget.remaining_bytes() + 1);
            self.budget
                .spend(source.read_to_end(&mut bytes).map_err(Error::damaged)? as u64)
        };
        match self.codec {
            _ if stored.is_empty() => {}
            CompressionCodec::UNCOMPRESSED => read_all(&mut stored)?,
            CompressionCodec::GZIP => read_all(&mut MultiGzDecoder::new(stored))?,
            CompressionCodec::ZSTD => {
                while !stored.is_empty() {
                    read_all(&mut StreamingDecoder::new(&mut stored).map_err(Error::damaged)?)?;
                }
            }
            CompressionCodec::SNAPPY => {
                let num_bytes = snap::raw::decompress_len(stored).map_err(Error::damaged)?;
                self.budget.spend(num_bytes as u64)?;
                return snap::raw::Decoder::new()
                    .decompress_vec(stored)
                    .map_err(Error::damaged);
            }
            CompressionCodec::LZ4_RAW => return lz4::raw(stored, &self.budget),
            CompressionCodec::LZ4 => return lz4::hadoop(stored, &self.budget),
            other => {
                return Err(Error::Unsuitable(format!(
                    "{other:?} compression is not supported; save the table with Snappy, Zstandard \
                     or gzip, e.g. with pandas: frame.to_parquet(\"data.parquet\")"
                )));
            }
        }
        Ok(bytes)
    }
}

impl PageReader for Pages {
    fn get_next_page(&mut self) -> Result<Option<Page>, ParquetError> {
        let page = self.stored.get_next_page()?;
        let page = page.map(|page| self.decompress_page(page)).transpose();
        page.map_err(|error| ParquetError::External(Box::new(error)))
    }

    fn peek_next_page(&mut self) -> Result<Option<PageMetadata>, ParquetError> {
        self.stored.peek_next_page()
    }

    fn skip_next_page(&mut self) -> Result<(), ParquetError> {
        self.stored.skip_next_page()
    }
}

impl Iterator for Pages {
    type Item = Result<Page, ParquetError>;

    fn next(&mut self) -> Option<Self::Item> {
        self.get_next_page().transpose()
    }
}
