//! Names the invisible and look-alike characters that reach a TOML file from a web page, a word
//! processor or another keyboard layout.

use toml_edit::TomlError;

/// A character that is invisible, or is easily mistaken for an ASCII one.
struct Lookalike {
    name: &'static str,
    /// The name of the character that was meant. An invisible character has none.
    replacement: Option<&'static str>,
}

impl Lookalike {
    fn of(character: char) -> Option<Self> {
        const SPACE: Option<&str> = Some("an ordinary space");
        let (name, replacement) = match character {
            '\u{a0}' | '\u{2007}' | '\u{202f}' => ("a no-break space", SPACE),
            '\u{85}' | '\u{2028}' | '\u{2029}' => ("a Unicode line separator", Some("a newline")),
            '\u{200b}' => ("a zero-width space", None),
            '\u{ad}' => ("a soft hyphen", None),
            '\u{feff}' => ("a byte-order mark", None),
            '\u{200c}'..='\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2060}'..='\u{2069}' => {
                ("an invisible formatting character", None)
            }
            '\u{201c}'..='\u{201f}' | '\u{ab}' | '\u{bb}' | '\u{2033}' => {
                ("a typographic quote", Some("a straight quote (\")"))
            }
            '\u{2018}'..='\u{201b}' | '\u{b4}' | '\u{2032}' => {
                ("a typographic quote", Some("a straight quote (')"))
            }
            '\u{2010}'..='\u{2015}' | '\u{2212}' => ("a typographic dash", Some("a hyphen (-)")),
            '\u{ff01}'..='\u{ff5e}' => ("a full-width character", Some("its ASCII form")),
            _ if character.is_ascii() => return None,
            _ if character.is_whitespace() => ("a Unicode space", SPACE),
            _ => return None,
        };
        Some(Self { name, replacement })
    }
}

/// Describes a syntax error in `text`. A look-alike character on its line is named as the cause.
pub(crate) fn syntax_problem(text: &str, error: &TomlError) -> String {
    let cause = error.span().and_then(|span| find_cause(text, span.start));
    format!(
        "invalid TOML: {}",
        cause.as_deref().unwrap_or(error.message())
    )
}

/// Returns a note on the first invisible character that `message` shows as an escape.
pub(crate) fn escape_note(message: &str) -> Option<String> {
    message.split("\\u{").skip(1).find_map(|rest| {
        let (digits, _) = rest.split_once('}')?;
        let character = char::from_u32(u32::from_str_radix(digits, 16).ok()?)?;
        let name = Lookalike::of(character)?.name;
        Some(format!(" (\\u{{{digits}}} is {name})"))
    })
}

fn find_cause(text: &str, offset: usize) -> Option<String> {
    let line_start = text.get(..offset)?.rfind('\n').map_or(0, |end| end + 1);
    let (before, rest) = text.split_at(line_start);
    let is_in_string = |quotes: &str| !before.matches(quotes).count().is_multiple_of(2);
    if is_in_string("\"\"\"") || is_in_string("'''") {
        return None;
    }
    let line = rest.lines().next()?;
    let line = match before {
        "" => line.strip_prefix('\u{feff}').unwrap_or(line),
        _ => line,
    };
    let (column, character) = find_suspect(line)?;
    let lookalike = Lookalike::of(character).unwrap_or(Lookalike {
        name: "a character that is not ASCII",
        replacement: Some("the ASCII character"),
    });
    let advice = match lookalike.replacement {
        Some(replacement) => format!("replace it with {replacement}"),
        None => "delete it".to_owned(),
    };
    Some(format!(
        "column {column} has {} (U+{:04X}); {advice}",
        lookalike.name,
        u32::from(character)
    ))
}

/// Returns the 1-based column of a look-alike outside the line's strings and comment, or else of
/// a typographic quote that fails to close a string.
fn find_suspect(line: &str) -> Option<(usize, char)> {
    let mut characters = (1..).zip(line.chars());
    // A key or a header may have only ASCII letters. In a value, other letters lack quotes.
    let mut is_in_key = line.contains('=') || line.starts_with('[');
    while let Some((column, character)) = characters.next() {
        match character {
            '#' => break,
            '=' => is_in_key = false,
            '"' | '\'' => {
                if skip_string(&mut characters, character) {
                    continue;
                }
                let rest = (1..).zip(line.chars()).skip(column);
                return rest.filter(|(_, other)| is_closing_quote(*other)).last();
            }
            _ if Lookalike::of(character).is_some() || is_in_key && !character.is_ascii() => {
                return Some((column, character));
            }
            _ => {}
        }
    }
    None
}

/// Skips to the end of a string that `quote` opened. Returns whether it is closed.
fn skip_string(characters: &mut impl Iterator<Item = (usize, char)>, quote: char) -> bool {
    while let Some((_, character)) = characters.next() {
        if character == quote {
            return true;
        }
        if character == '\\' && quote == '"' {
            characters.next();
        }
    }
    false
}

fn is_closing_quote(character: char) -> bool {
    matches!(
        character,
        '\u{2018}'..='\u{201f}' | '\u{bb}' | '\u{2033}' | '\u{ff02}'
    )
}

#[cfg(test)]
mod tests {
    use toml_edit::Document;

    use super::*;

    fn problem(line: &str) -> String {
        let text = format!("# caf\u{e9}\u{a0}\nname = \"a\u{a0}b\"\n{line}\nlast = 1\n");
        syntax_problem(&text, &Document::parse(text.as_str()).unwrap_err())
    }

    #[test]
    fn lookalikes_are_named_with_their_column() {
        assert_eq!(
            problem("seed\u{a0}= 1"),
            "invalid TOML: column 5 has a no-break space (U+00A0); replace it with an ordinary space"
        );
        for (line, expected) in [
            ("seed =\u{a0}1", "column 7 has a no-break space"),
            ("\u{a0}", "column 1 has a no-break space"),
            (
                "a = \"\u{2013}\"\u{202f}# b",
                "column 8 has a no-break space",
            ),
            ("a = [\n\u{a0}1,\n]", "column 1 has a no-break space"),
            ("[data]\u{200b}", "a zero-width space (U+200B); delete it"),
            ("\u{feff}[data]", "column 1 has a byte-order mark"),
            ("\u{3000}seed = 1", "a Unicode space (U+3000)"),
            ("a = \u{201c}b\u{201d}", "column 5 has a typographic quote"),
            ("a = \"b\u{201d}", "column 7 has a typographic quote"),
            ("rate = 1e\u{2212}3", "column 10 has a typographic dash"),
            ("seed \u{ff1d} 1", "column 6 has a full-width character"),
            ("s\u{435}ed = 1", "not ASCII (U+0435)"),
        ] {
            assert!(problem(line).contains(expected), "{}", problem(line));
        }
    }

    #[test]
    fn strings_and_comments_are_not_blamed() {
        for line in [
            "name = \"\\\"\u{a0}\" # \u{201c}",
            "a = caf\u{e9}",
            "a = \"\"\"\n\u{a0}\\q\n\"\"\"",
        ] {
            assert!(!problem(line).contains("U+"), "{}", problem(line));
        }
    }

    #[test]
    fn escapes_in_echoed_values_are_explained() {
        let note = escape_note(&format!("unknown family {:?}", "mlp\u{a0}"));
        assert_eq!(note.as_deref(), Some(" (\\u{a0} is a no-break space)"));
        assert_eq!(escape_note("\\u{1b} \\u{"), None);
    }
}
