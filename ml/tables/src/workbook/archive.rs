//! The zip archive of XML files that holds an xlsx or ods workbook.

use std::fs::File;
use std::io::{self, BufReader, Read as _};
use std::str::FromStr;

use quick_xml::events::BytesStart;

use crate::budget::Budget;
use crate::error::Error;

pub(super) type Archive = zip::ZipArchive<BufReader<File>>;

/// Checks the sizes and checksums of all members. Calamine stops reading before a checksum.
pub(super) fn open(file: File) -> Result<Archive, Error> {
    let budget = Budget::for_file(&file);
    let mut archive = Archive::new(BufReader::new(file)).map_err(Error::damaged)?;
    if archive.index_for_name("xl/workbook.bin").is_some() {
        let problem = "this is a binary Excel workbook; save it as .xlsx";
        return Err(Error::Unsuitable(problem.to_owned()));
    }
    for index in 0..archive.len() {
        let member = archive.by_index(index).map_err(Error::damaged)?;
        let num_bytes = member.size();
        budget.spend(num_bytes)?;
        let num_read = io::copy(&mut member.take(num_bytes + 1), &mut io::sink());
        if num_read.map_err(Error::damaged)? != num_bytes {
            return Err(Error::damaged("a part of the workbook has the wrong size"));
        }
    }
    Ok(archive)
}

/// Parses an attribute of an XML element.
pub(super) fn attribute<T: FromStr>(element: &BytesStart<'_>, name: &str) -> Option<T> {
    let attribute = element.try_get_attribute(name).ok()??;
    quick_xml::escape::unescape(&attribute.value)
        .ok()?
        .parse()
        .ok()
}
