//! The columns of `predict`'s output: their names, and the formatting of their values.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write};

use muster_data::{CsvQuoter, Objective, SampleReader};
use muster_models::{Output, OutputKind};

use super::OutputFormat;
use crate::predictions::Prediction;
use crate::{Error, Model};

/// The columns that follow the row number and the file name.
pub(super) struct Columns {
    is_json: bool,
    /// The quoted names of the columns that identify a forecast.
    key_names: Vec<String>,
    fields: Vec<Field>,
    /// The quoted CSV column names.
    header: Vec<String>,
    /// The quoted class names.
    classes: Vec<String>,
    /// See [`SampleReader::feature_units`].
    units: Vec<(f64, f64)>,
    pub(super) warnings: Vec<String>,
}

/// One JSON key, which corresponds to one or more CSV columns.
struct Field {
    /// The name as a JSON string.
    key: String,
    content: Content,
    /// The JSON keys of the values, if they form an object.
    members: Vec<String>,
    /// The number of values.
    len: usize,
    /// The brackets around the values in JSON.
    brackets: [&'static str; 2],
}

#[derive(Clone, Copy, PartialEq)]
enum Content {
    Class,
    Probability,
    Probabilities,
    /// The target with this index.
    Target(usize),
    /// The output with this index in [`Model::outputs`].
    Output(usize),
}

/// The names of a field's values.
enum Parts {
    Single,
    Numbered(usize),
    Named(Vec<String>),
}

impl Columns {
    pub(super) fn new(
        model: &Model,
        reader: &dyn SampleReader,
        format: OutputFormat,
        requested: &[String],
        quoter: &mut CsvQuoter,
    ) -> Result<Self, Error> {
        let card = model.card();
        let mut fields = Vec::new();
        let mut units = Vec::new();
        if model.objective() == Objective::Classification {
            fields.push(("class".to_owned(), Content::Class, Parts::Single));
            fields.push(("probability".into(), Content::Probability, Parts::Single));
        }
        if format.has_probabilities {
            let parts = Parts::Named(card.classes.clone());
            fields.push(("probabilities".into(), Content::Probabilities, parts));
        }
        for index in select_outputs(model, requested)? {
            let Output { name, len, kind } = model.outputs()[index];
            let parts = match kind {
                OutputKind::Features => Parts::Numbered(len),
                OutputKind::Inputs => {
                    units = reader.feature_units();
                    Parts::Named(make_unique(reader.feature_names(), BTreeSet::new()))
                }
                OutputKind::Targets if len > 1 => {
                    Parts::Named(make_unique(card.targets.clone(), BTreeSet::new()))
                }
                _ => Parts::Single,
            };
            fields.push((name.to_owned(), Content::Output(index), parts));
        }
        // Muster's own columns keep their names, so that programs can rely on them.
        let mut taken = BTreeSet::from(["row".to_owned()]);
        taken.extend(card.inputs.is_none().then(|| "file".to_owned()));
        for (name, _, parts) in &fields {
            taken.extend(parts.column_names(name).into_iter().chain([name.clone()]));
        }
        let targets = make_unique(card.targets.clone(), taken.clone());
        taken.extend(targets.iter().cloned());
        let key_names = make_unique(reader.key_names(), taken);
        let key_names = Vec::from_iter(key_names.iter().map(|name| format.quote(quoter, name)));
        let renamed = card.targets.iter().zip(&targets).filter(|(a, b)| a != b);
        let warnings = renamed.map(|(old, new)| {
            format!("the target {old:?} is printed as {new:?}, because another column has its name")
        });
        let mut columns = Self {
            is_json: format.is_json,
            fields: Vec::new(),
            header: key_names.clone(),
            key_names,
            classes: (card.classes.iter())
                .map(|name| format.quote(quoter, name))
                .collect(),
            units,
            warnings: warnings.collect(),
        };
        let targets = targets.into_iter().enumerate();
        let targets = targets.map(|(index, name)| (name, Content::Target(index), Parts::Single));
        for (name, content, parts) in targets.chain(fields) {
            columns.add_field(&name, content, &parts, quoter);
        }
        Ok(columns)
    }

    fn add_field(&mut self, name: &str, content: Content, parts: &Parts, quoter: &mut CsvQuoter) {
        let json = |text: &str| serde_json::Value::from(text).to_string();
        let names = parts.column_names(match content {
            Content::Probabilities => "p",
            _ => name,
        });
        if !self.is_json {
            self.header
                .extend(names.iter().map(|name| quoter.cell(name)));
        }
        let (brackets, members) = match parts {
            Parts::Single => (["", ""], Vec::new()),
            Parts::Numbered(_) => (["[", "]"], Vec::new()),
            Parts::Named(names) => (["{", "}"], names.iter().map(|name| json(name)).collect()),
        };
        self.fields.push(Field {
            key: json(name),
            content,
            members,
            len: names.len(),
            brackets,
        });
    }

    pub(super) fn write_header(&self, out: &mut dyn Write, has_names: bool) -> io::Result<()> {
        if self.is_json {
            return Ok(());
        }
        let file = if has_names { ",file" } else { "" };
        writeln!(out, "row{file},{}", self.header.join(","))
    }

    /// Writes the line of one row. `name` and `keys` are quoted. A dropped row has no prediction.
    pub(super) fn write_line(
        &self,
        out: &mut Vec<u8>,
        row: u64,
        name: Option<&str>,
        keys: &[String],
        prediction: Option<Prediction<'_>>,
    ) -> io::Result<()> {
        let (start, file, end) = if self.is_json {
            (r#"{"row": "#, r#", "file": "#, "}")
        } else {
            ("", ",", "")
        };
        write!(out, "{start}{row}")?;
        name.map_or(Ok(()), |name| write!(out, "{file}{name}"))?;
        for (name, value) in self.key_names.iter().zip(keys) {
            if self.is_json {
                write!(out, ", {name}: {value}")?;
            } else {
                write!(out, ",{value}")?;
            }
        }
        for field in &self.fields {
            match (prediction, self.is_json) {
                (None, false) => out.extend(std::iter::repeat_n(b',', field.len)),
                (None, true) if field.content == Content::Probabilities => {}
                (None, true) => write!(out, ", {}: null", field.key)?,
                (Some(prediction), false) => {
                    for index in 0..field.len {
                        out.push(b',');
                        self.write_value(out, field.content, index, prediction)?;
                    }
                }
                (Some(prediction), true) => {
                    write!(out, ", {}: {}", field.key, field.brackets[0])?;
                    for index in 0..field.len {
                        out.extend(if index > 0 { ", " } else { "" }.as_bytes());
                        if let Some(member) = field.members.get(index) {
                            write!(out, "{member}: ")?;
                        }
                        self.write_value(out, field.content, index, prediction)?;
                    }
                    out.extend(field.brackets[1].as_bytes());
                }
            }
        }
        writeln!(out, "{end}")
    }

    fn write_value(
        &self,
        out: &mut Vec<u8>,
        content: Content,
        index: usize,
        prediction: Prediction<'_>,
    ) -> io::Result<()> {
        let value = match content {
            Content::Class => return out.write_all(self.classes[prediction.class()].as_bytes()),
            Content::Probability => prediction.log_probabilities[prediction.class()].exp(),
            Content::Probabilities => prediction.log_probabilities[index].exp(),
            Content::Target(target) => {
                let reference = prediction.references[target];
                let relative = prediction.values()[target];
                if reference.origin != 0.0 {
                    let scale = prediction.model.target_deviations()[target];
                    return write_number(
                        out,
                        reference.value(relative),
                        (scale.into(), reference.origin),
                    );
                }
                relative
            }
            Content::Output(output) => {
                let output = prediction.outputs().nth(output);
                let (output, values) = output.expect("invariant: the model has this output");
                match output.kind {
                    OutputKind::Index => return write!(out, "{}", values[index] as i64),
                    OutputKind::Inputs => {
                        let units @ (factor, offset) = self.units[index];
                        return write_number(
                            out,
                            f64::from(values[index]) * factor + offset,
                            units,
                        );
                    }
                    _ => values[index],
                }
            }
        };
        write!(out, "{value:?}")
    }
}

impl Parts {
    fn column_names(&self, name: &str) -> Vec<String> {
        match self {
            Self::Single => vec![name.to_owned()],
            Self::Numbered(len) => (1..=*len).map(|index| format!("{name}_{index}")).collect(),
            Self::Named(parts) => parts.iter().map(|part| format!("{name}({part})")).collect(),
        }
    }
}

/// Returns the indices of the requested outputs. The default omits vectors, except for the first
/// vector of an unsupervised model.
fn select_outputs(model: &Model, requested: &[String]) -> Result<Vec<usize>, Error> {
    let outputs = model.outputs();
    if requested.is_empty() {
        let is_vector = |index: &usize| {
            matches!(
                outputs[*index].kind,
                OutputKind::Features | OutputKind::Inputs
            )
        };
        let main = (0..outputs.len()).find(is_vector);
        let main = main.filter(|_| model.objective() == Objective::Unsupervised);
        let is_shown = |index: &usize| !is_vector(index) || main == Some(*index);
        return Ok((0..outputs.len()).filter(is_shown).collect());
    }
    let names: Vec<&str> = outputs.iter().map(|output| output.name).collect();
    let mut indices = Vec::new();
    for name in requested {
        let index = names.iter().position(|other| other == name).ok_or_else(|| {
            let family = &model.card().family;
            Error::Unsuitable(if names.is_empty() {
format!(
                    "--outputs {name:?}: this {family:?} model has no outputs besides its \
                     prediction; remove the option"
                )
} else {
format!(
                    "--outputs {name:?}: this {family:?} model has no such output; available: {}",
                    names.join(", ")
                )
})
        })?;
        if !indices.contains(&index) {
            indices.push(index);
        }
    }
    Ok(indices)
}

/// Appends `_2`, `_3` and so on to each name that is taken, or that repeats an earlier one.
fn make_unique(mut names: Vec<String>, mut taken: BTreeSet<String>) -> Vec<String> {
    let repeated: Vec<&mut String> = (names.iter_mut())
        .filter(|name| !taken.insert((*name).clone()))
        .collect();
    let mut next_numbers = BTreeMap::new();
    for name in repeated {
        let numbers = next_numbers.entry(name.clone()).or_insert(2_u64..);
        let mut candidates = numbers.map(|number| format!("{name}_{number}"));
        let free = candidates.find(|candidate| taken.insert(candidate.clone()));
        *name = free.unwrap_or_default();
    }
    names
}

/// Writes a value that varies by about `factor` around `offset`.
fn write_number(out: &mut Vec<u8>, value: f64, (factor, offset): (f64, f64)) -> io::Result<()> {
    // A column with a large offset, such as a timestamp, needs more digits than f32 has.
    if offset.abs() > 1e3 * factor.abs() || !(value as f32).is_finite() {
        write!(out, "{:?}", value.clamp(f64::MIN, f64::MAX))
    } else {
        write!(out, "{:?}", value as f32)
    }
}
