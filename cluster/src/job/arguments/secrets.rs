//! Masks the arguments that look like secrets, by the rule for variables ([`is_secret`]).

use crate::job::variables::is_secret;

const MASK: &str = "***";
const QUOTES: [char; 2] = ['"', '\''];

/// The length up to which a number is taken for a setting, as in `--num-keys 4`.
const MAX_PLAIN_NUMBER_LEN: usize = 5;

/// Masks the secrets in a command, including those in the script of `sh -c`.
#[must_use]
pub fn mask_command(command: &[String]) -> Vec<String> {
    let mut masked = Vec::new();
    let mut previous = "";
    for word in command {
        let assignment = word.split_once('=');
        let assignment = assignment.filter(|(name, _)| !name.contains(char::is_whitespace));
        let is_script = word.contains(char::is_whitespace) && previous == "-c";
        masked.push(match assignment {
            _ if is_script => mask_text(word),
            _ if is_option(previous) && is_secret_value(previous, word) => MASK.to_owned(),
            Some((name, value)) if is_secret_value(name, value) => format!("{name}={MASK}"),
            _ => mask_text(word),
        });
        previous = word;
    }
    masked
}

/// Masks the secrets in a text that quotes commands, in the syntax of a shell or of a TOML list.
#[must_use]
pub fn mask_text(text: &str) -> String {
    let ends_word = |c: char| c.is_whitespace() || QUOTES.contains(&c);
    let mut masked = String::new();
    let mut previous = "";
    let mut rest = text;
    while let Some(start) = rest.find(|c| !ends_word(c) && !",[]\\".contains(c)) {
        let (gap, after) = rest.split_at(start);
        let mut end = after.find(ends_word).unwrap_or(after.len());
        let word = &after[..end];
        let quote = gap.chars().next_back().filter(|c| QUOTES.contains(c));
        let is_assigned = previous.ends_with('=') && !gap.contains(char::is_whitespace);
        masked.push_str(gap);
        if (is_option(previous) || is_assigned) && is_secret_value(previous, word) {
            end = quote.and_then(|quote| after.find(quote)).unwrap_or(end);
            masked.push_str(MASK);
        } else {
            masked.push_str(&mask_word(word));
        }
        previous = word;
        rest = &after[end..];
    }
    masked + rest
}

fn mask_word(word: &str) -> String {
    match word.split_once('=') {
        Some((name, _)) if is_secret("", name) => MASK.to_owned(),
        Some((name, value)) if is_secret_value(name, value) => format!("{name}={MASK}"),
        None if is_secret("", word) => MASK.to_owned(),
        _ => word.to_owned(),
    }
}

/// Whether the next word may be this word's value.
fn is_option(word: &str) -> bool {
    word.starts_with('-') && !word.contains('=')
}

fn is_secret_value(name: &str, value: &str) -> bool {
    let is_plain_number = value.len() <= MAX_PLAIN_NUMBER_LEN && value.parse::<f64>().is_ok();
    let name = name.trim_end_matches('=');
    !is_plain_number && !value.starts_with("--") && is_secret(name, value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_are_masked_in_each_style_of_argument() {
        let cases = [
            (
                "a.py|--hf-token|two words|--lr|0.1",
                "a.py|--hf-token|***|--lr|0.1",
            ),
            (
                "--api_key=two words|wandb.key=x1",
                "--api_key=***|wandb.key=***",
            ),
            ("--db|postgres://u:p@h/d?a=b|https://t@h", "--db|***|***"),
            (
                "sh|-c|HF_TOKEN='a b' python a.py --password \"c d\" --x=1",
                "sh|-c|HF_TOKEN='***' python a.py --password \"***\" --x=1",
            ),
            (
                "--use-token|--num-keys|4|--token-file|t.txt",
                "--use-token|--num-keys|4|--token-file|t.txt",
            ),
        ];
        for (command, expected) in cases {
            let words = Vec::from_iter(command.split('|').map(str::to_owned));
            assert_eq!(mask_command(&words).join("|"), expected);
        }
    }

    #[test]
    fn secrets_are_masked_in_a_quoted_list() {
        let text =
            r#"program.command was ["a.py", "--token", "x, é"] and is ["a.py", "--token=y"] now"#;
        let expected =
            r#"program.command was ["a.py", "--token", "***"] and is ["a.py", "--token=***"] now"#;
        assert_eq!(mask_text(text), expected);
    }
}
