//! Workbooks. One sheet becomes CSV, with a line per row. `xlsx` and `ods` read the ranges that
//! calamine does not report from the `archive`, `cell` formats values, and `sheet` writes them.

mod archive;
mod cell;
mod ods;
mod sheet;
mod xlsx;

use std::fs::File;
use std::io::{BufReader, Write};

use calamine::{Ods, Reader as _, SheetType, SheetVisible, Xls, Xlsx};

use self::sheet::Sheet;
use crate::budget::Budget;
use crate::declarations::{Declarations, Rules};
use crate::error::Error;

/// The file format of a workbook.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// Excel 2007 and later.
    Xlsx,
    /// Excel 97 to 2003.
    Xls,
    /// OpenDocument.
    Ods,
}

/// Returns the names of the visible sheets.
///
/// # Errors
/// Returns an error if the file is damaged or expands too much.
pub fn sheet_names(file: File, format: Format) -> Result<Vec<String>, Error> {
    Ok(Workbook::open(file, format)?.visible_sheets())
}

/// Writes a sheet of a workbook as CSV.
///
/// # Errors
/// Returns an error if the file is damaged, expands too much, or has no table.
pub fn to_csv(
    file: File,
    format: Format,
    rules: Rules<'_>,
    out: &mut dyn Write,
) -> Result<Declarations, Error> {
    let budget = Budget::for_file(&file);
    let mut workbook = Workbook::open(file, format)?;
    let visible = workbook.visible_sheets();
    let names = match rules {
        Rules::Declared {
            sheet: Some(name), ..
        } => vec![workbook.find_sheet(name)?],
        _ => visible.clone(),
    };
    for name in &names {
        let sheet = workbook.read(name, rules, &budget)?;
        if sheet.is_empty() || names.len() > 1 && sheet.is_cover_page() {
            continue;
        }
        let mut declarations = sheet.write(rules, &budget, out)?;
        declarations.sheet = visible
            .iter()
            .any(|other| other != name)
            .then(|| name.clone());
        if rules == Rules::Stored && names.len() > 1 {
            let warning = format!(
                "the workbook has {} sheets, and only {name:?} is read; to use another, move it to \
                 the front",
                names.len()
            );
            declarations.warnings.insert(0, warning);
        }
        return Ok(declarations);
    }
    Err(Error::Unsuitable(match &names[..] {
        [name] => format!("the sheet {name:?} is empty; specify one that contains data"),
        _ => "no visible sheet holds a table; specify a file that contains data".to_owned(),
    }))
}

enum Workbook {
    Xlsx(Xlsx<BufReader<File>>, xlsx::Tables),
    Xls(Xls<BufReader<File>>),
    Ods(Ods<BufReader<File>>, ods::MergedRanges),
}

impl Workbook {
    fn open(file: File, format: Format) -> Result<Self, Error> {
        let budget = Budget::for_file(&file);
        Ok(match format {
            Format::Xlsx => {
                let mut archive = archive::open(file)?;
                let tables = xlsx::read_tables(&mut archive);
                Self::Xlsx(
                    Xlsx::new(archive.into_inner()).map_err(Error::damaged)?,
                    tables,
                )
            }
            Format::Xls => Self::Xls(Xls::new(BufReader::new(file)).map_err(|_| {
                let problem = "this Office file has a password, is damaged or is not a workbook; \
                               save it as .xlsx without a password";
                Error::Unsuitable(problem.to_owned())
            })?),
            Format::Ods => {
                let mut archive = archive::open(file)?;
                let merged = ods::scan(&mut archive, &budget)?;
                Self::Ods(
                    Ods::new(archive.into_inner()).map_err(Error::damaged)?,
                    merged,
                )
            }
        })
    }

    fn sheets(&self) -> impl Iterator<Item = &calamine::Sheet> {
        let sheets = match self {
            Self::Xlsx(book, _) => book.sheets_metadata(),
            Self::Xls(book) => book.sheets_metadata(),
            Self::Ods(book, _) => book.sheets_metadata(),
        };
        sheets
            .iter()
            .filter(|sheet| sheet.typ == SheetType::WorkSheet)
    }

    fn visible_sheets(&self) -> Vec<String> {
        let visible = self
            .sheets()
            .filter(|sheet| sheet.visible == SheetVisible::Visible);
        visible.map(|sheet| sheet.name.clone()).collect()
    }

    /// Looks up a sheet, which may be hidden. Spreadsheet programs ignore the case of its name.
    fn find_sheet(&self, name: &str) -> Result<String, Error> {
        let found = self
            .sheets()
            .find(|sheet| sheet.name.to_lowercase() == name.to_lowercase());
        found.map(|sheet| sheet.name.clone()).ok_or_else(|| {
            let names = self.visible_sheets();
            Error::Unsuitable(format!(
                "there is no sheet {name:?}; expected one of {names:?}"
            ))
        })
    }

    fn read(&mut self, name: &str, rules: Rules<'_>, budget: &Budget) -> Result<Sheet, Error> {
        let mut sheet = Sheet::default();
        let values = match self {
            Self::Xlsx(book, tables) => return xlsx::read_sheet(book, tables, name, rules, budget),
            Self::Xls(book) => {
                sheet.merged = book
                    .merge_cells_by_sheet_name(name)
                    .map_err(Error::damaged)?;
                book.worksheet_range(name).map_err(Error::damaged)?
            }
            Self::Ods(book, merged) => {
                sheet.merged = merged.remove(name).unwrap_or_default();
                book.worksheet_range(name).map_err(Error::damaged)?
            }
        };
        let (top, left) = values.start().unwrap_or_default();
        for (row, column, value) in values.used_cells() {
            sheet.push(
                (top + row as u32, left + column as u32),
                value,
                rules,
                budget,
            )?;
        }
        Ok(sheet)
    }
}
