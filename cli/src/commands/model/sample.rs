//! `muster sample`: text generation with a language model.

use std::ffi::OsString;
use std::io::Write as _;
use std::num::NonZero;

use clap::Args;
use muster_inference::Error;
use muster_inference::sample::{Generator, SamplingOptions};

use super::{ModelArguments, ignore_broken_pipe};
use crate::arguments::parse_nonzero;
use crate::failure::{Failure, Outcome};
use crate::render::output::ModelOutput;

/// Generate text from a prompt
#[derive(Debug, Args)]
#[command(after_help = "\
Examples: muster sample letters --prompt 'And God said' --temperature 0.8 --top-k 40
          muster sample gpt2 --ids 464,3290 --tokens 20")]
pub(crate) struct Sample {
    #[command(flatten)]
    model: ModelArguments,
    /// The prompt; each byte is one token [default: a newline]
    #[arg(long, value_name = "TEXT", allow_hyphen_values = true)]
    prompt: Option<OsString>,
    /// The prompt as token ids; the output is then also printed as ids
    #[arg(
        long,
        value_name = "ID,...",
        value_delimiter = ',',
        conflicts_with = "prompt"
    )]
    ids: Vec<u32>,
    /// Number of tokens to generate
    #[arg(long, short = 'n', value_name = "N", default_value_t = 200)]
    tokens: u64,
    /// Sampling temperature: values below 1 favor likely tokens, and 0 is greedy decoding
    #[arg(long, value_name = "T", default_value_t = 1.0, value_parser = parse_temperature, allow_negative_numbers = true)]
    temperature: f64,
    /// Sample only from the K most likely tokens
    #[arg(long, value_name = "K", value_parser = parse_nonzero::<NonZero<usize>>)]
    top_k: Option<NonZero<usize>>,
    /// Sample only from the most likely tokens whose probabilities add up to P (nucleus sampling)
    #[arg(long, value_name = "P", default_value_t = 1.0, value_parser = parse_probability)]
    top_p: f64,
    /// Random seed; the same seed generates the same text
    #[arg(long, value_name = "N", default_value_t = 0)]
    seed: u64,
    /// Print each new token with its probability, one JSON object per line
    #[arg(long)]
    json: bool,
}

fn parse_temperature(text: &str) -> Result<f64, &'static str> {
    text.parse()
        .ok()
        .filter(|value| (0.0..f64::INFINITY).contains(value))
        .ok_or("expected a number of at least 0")
}

fn parse_probability(text: &str) -> Result<f64, &'static str> {
    text.parse()
        .ok()
        .filter(|value| *value > 0.0 && *value <= 1.0)
        .ok_or("expected a number above 0 and at most 1")
}

impl Sample {
    pub(crate) fn run(self) -> Outcome {
        let model = self.model.open()?;
        let text = self
            .prompt
            .as_ref()
            .map_or(&[][..], |text| text.as_encoded_bytes());
        let mut prompt = self.ids.clone();
        if prompt.is_empty() {
            if let Some(size @ 257..) = model.card().vocabulary.filter(|_| !model.has_byte_tokens())
            {
                return Err(Failure::bad_input(format!(
                    "the model's vocabulary consists of {size} tokenizer ids, not bytes; \
                     pass the prompt as ids, e.g. --ids 464,3290"
                )));
            }
            prompt.extend(
                if text.is_empty() { b"\n" } else { text }
                    .iter()
                    .copied()
                    .map(u32::from),
            );
        }
        let options = SamplingOptions {
            temperature: self.temperature,
            top_k: self.top_k.map_or(usize::MAX, NonZero::get),
            top_p: self.top_p,
            seed: self.seed,
        };
        ignore_broken_pipe(self.write(text, Generator::new(&model, &prompt, options)?))
    }

    fn write(&self, text: &[u8], mut generator: Generator<'_>) -> Result<(), Error> {
        let mut out = ModelOutput::new();
        if !self.json {
            out.write_all(text)?;
            write!(
                out,
                "{}",
                self.ids
                    .iter()
                    .map(u32::to_string)
                    .collect::<Vec<_>>()
                    .join(",")
            )?;
        }
        for _ in 0..self.tokens {
            let (token, probability) = generator.next_token()?;
            match u8::try_from(token) {
                _ if self.json => writeln!(
                    out,
                    r#"{{"token": {token}, "probability": {probability:?}}}"#
                )?,
                Ok(byte) if self.ids.is_empty() => out.write_all(&[byte])?,
                _ => write!(out, ",{token}")?,
            }
            out.flush()?;
        }
        if !self.json {
            writeln!(out)?;
        }
        Ok(())
    }
}
