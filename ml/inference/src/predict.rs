//! The class of each row of a table, as lines of CSV or JSON.

use std::io::{self, Write};
use std::path::Path;

use crate::chunks::{self, Chunk};
use crate::{Error, Model};

/// How predictions are written.
#[derive(Clone, Copy, Debug)]
pub struct Form {
    /// An object a line, and not CSV.
    pub is_json: bool,
    /// With the probability of every class.
    pub has_all: bool,
}

/// Writes a line for each row, up to the first one at fault. Returns warnings, a sentence each.
///
/// # Errors
/// With the line of that row; and when `out` refuses.
pub fn predict(
    model: &Model,
    path: &Path,
    form: Form,
    out: &mut dyn Write,
) -> Result<Vec<String>, Error> {
    let (mut table, classes) = (model.rows(path)?, &model.card().classes);
    let names: Vec<String> = classes.iter().map(|name| form.text(name)).collect();
    if !form.is_json {
        let all = classes.iter().filter(|_| form.has_all);
        let all: Vec<String> = all
            .map(|name| format!(",{}", form.text(&format!("p({name})"))))
            .collect();
        writeln!(out, "row,class,probability{}", all.concat())?;
    }
    let (mut unseen, mut all_left_out) = (None, 0);
    let chunks = chunks::of_table(model, &mut table, |table| {
        if unseen.is_none() {
            unseen = table.label().err();
        }
        // A batch has labels, and scores do not depend on them.
        Ok(Some(0))
    });
    let work = |chunk: &Chunk| {
        let (scores, mut lines) = (model.scores(&chunk.batch, &chunk.rows)?, Vec::new());
        let mut scores = chunk.rows.iter().zip(scores.rows()).peekable();
        for row in chunk.read.clone() {
            let own = scores.next_if(|(of, _)| **of == row);
            form.line(&mut lines, row, own.map(|(_, scores)| scores), &names)?;
        }
        Ok((
            lines,
            chunk.read.end - chunk.read.start - chunk.rows.len() as u64,
        ))
    };
    chunks::compute(model, chunks, work, |(lines, num_left_out)| {
        all_left_out += num_left_out;
        Ok(out.write_all(&lines)?)
    })?;
    let left_out = (all_left_out > 0).then(|| {
        format!("rows that lack a value get no class, as data.missing was \"drop\": {all_left_out}")
    });
    Ok(table
        .remarks()
        .chain(left_out)
        .chain(unseen.map(|fault| fault.to_string()))
        .collect())
}

impl Form {
    fn text(self, text: &str) -> String {
        if self.is_json {
            serde_json::Value::from(text).to_string()
        } else {
            muster_data::csv_cell(text)
        }
    }

    fn line(
        self,
        out: &mut Vec<u8>,
        row: u64,
        scores: Option<(usize, &[f32])>,
        names: &[String],
    ) -> io::Result<()> {
        let num_shown = if self.has_all { names.len() } else { 0 };
        let Some((class, logarithms)) = scores else {
            return match self.is_json {
                true => writeln!(
                    out,
                    r#"{{"row": {row}, "class": null, "probability": null}}"#
                ),
                false => writeln!(out, "{row},,{}", ",".repeat(num_shown)),
            };
        };
        let (name, probability) = (&names[class], logarithms[class].exp());
        let mut all = names
            .iter()
            .zip(logarithms.iter().map(|one| one.exp()))
            .take(num_shown);
        if !self.is_json {
            write!(out, "{row},{name},{probability:?}")?;
            all.try_for_each(|(_, one)| write!(out, ",{one:?}"))?;
            return writeln!(out);
        }
        write!(
            out,
            r#"{{"row": {row}, "class": {name}, "probability": {probability:?}"#
        )?;
        if self.has_all {
            let all: Vec<String> = all.map(|(name, one)| format!("{name}: {one:?}")).collect();
            write!(out, r#", "probabilities": {{{}}}"#, all.join(", "))?;
        }
        writeln!(out, "}}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_stay_one_field_and_rows_without_a_class_keep_their_line() {
        let lines = |is_json| {
            let (form, mut out) = (
                Form {
                    is_json,
                    has_all: true,
                },
                Vec::new(),
            );
            let names = ["a, \"b\"", "c"].map(|name| form.text(name));
            form.line(&mut out, 1, Some((0, &[0.0, -200.0])), &names)
                .unwrap();
            form.line(&mut out, 2, None, &names).unwrap();
            String::from_utf8(out).unwrap()
        };
        assert_eq!(lines(false), "1,\"a, \"\"b\"\"\",1.0,1.0,0.0\n2,,,,\n");
        let json: Vec<serde_json::Value> = lines(true)
            .lines()
            .map(|line| line.parse().unwrap())
            .collect();
        assert_eq!(json[0]["probabilities"]["a, \"b\""], 1.0);
        assert_eq!(
            (&json[1]["row"], json[1]["class"].is_null()),
            (&2.into(), true)
        );
    }
}
