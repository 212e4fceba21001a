//! Parses PTX text into declarations and statements, without interpreting any instruction.

use std::collections::HashMap;

use super::types::Type;

#[derive(Default)]
pub(super) struct Module<'a> {
    /// The number in `.target sm_75`.
    pub(super) architecture: u32,
    pub(super) variables: Vec<Variable<'a>>,
    pub(super) entries: Vec<Entry<'a>>,
}

/// A kernel.
#[derive(Default)]
pub(super) struct Entry<'a> {
    pub(super) name: &'a str,
    /// The parameters, in order, and then the variables of the body.
    pub(super) variables: Vec<Variable<'a>>,
    /// The block size that `.reqntid` requires.
    pub(super) block_size: Option<[u32; 3]>,
    /// The declared register names. `%r<9>` is stored as `%r`.
    pub(super) registers: Vec<&'a str>,
    /// The index of the statement that follows each label.
    pub(super) labels: HashMap<&'a str, usize>,
    pub(super) statements: Vec<Statement<'a>>,
}

pub(super) struct Variable<'a> {
    pub(super) name: &'a str,
    /// The state space, such as `.shared`.
    pub(super) space: &'a str,
    pub(super) alignment: usize,
    /// The initial contents. Empty for dynamic shared memory.
    pub(super) bytes: Vec<u8>,
}

pub(super) struct Statement<'a> {
    /// The guard predicate, and the value for which the statement executes.
    pub(super) guard: Option<(&'a str, bool)>,
    /// The instruction with its modifiers, such as `add.rn.f32`.
    pub(super) opcode: &'a str,
    pub(super) operands: Vec<Operand<'a>>,
}

#[derive(Debug)]
pub(super) enum Operand<'a> {
    Name(&'a str),
    Number(u64),
    /// `[base+offset]`
    Address(&'a str, u64),
    /// `{a, b}`
    Vector(Vec<Operand<'a>>),
}

pub(super) fn parse(text: &str) -> Result<Module<'_>, String> {
    let mut parser = Parser(tokens(text));
    let mut module = Module::default();
    while !parser.0.is_empty() {
        match parser.next()? {
            ".visible" | ".extern" | ".weak" => {}
            ".version" => drop(parser.next()?),
            ".address_size" => parser.expect("64")?,
            ".target" => {
                let target = parser.next()?;
                let number = target.strip_prefix("sm_").and_then(|n| n.parse().ok());
                module.architecture = number.ok_or(format!("unsupported target {target}"))?;
            }
            ".entry" => module.entries.push(parser.entry()?),
            // LLVM inlines the math library, but keeps its definitions. A `call` is refused.
            ".func" => parser.skip_function()?,
            space @ (".global" | ".const" | ".shared") => {
                module.variables.push(parser.variable(space)?);
                parser.expect(";")?;
            }
            other => return Err(format!("unsupported directive {other}")),
        }
    }
    Ok(module)
}

/// Splits the text into words and single punctuation characters, last token first.
fn tokens(text: &str) -> Vec<&str> {
    let is_word = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | '$' | '%' | '.' | '"');
    let mut tokens = Vec::new();
    for line in text.lines() {
        let mut rest = line.split("//").next().unwrap_or_default().trim();
        while let Some(first) = rest.chars().next() {
            let word_len = rest.find(|c| !is_word(c)).unwrap_or(rest.len());
            let (token, tail) = rest.split_at(word_len.max(first.len_utf8()));
            tokens.push(token);
            rest = tail.trim_start();
        }
    }
    tokens.reverse();
    tokens
}

/// The remaining tokens, last token first.
struct Parser<'a>(Vec<&'a str>);

impl<'a> Parser<'a> {
    fn next(&mut self) -> Result<&'a str, String> {
        self.0.pop().ok_or_else(|| "unexpected end".to_owned())
    }

    fn accept(&mut self, token: &str) -> bool {
        self.0.pop_if(|next| *next == token).is_some()
    }

    fn expect(&mut self, expected: &str) -> Result<(), String> {
        match self.next()? {
            token if token == expected => Ok(()),
            token => Err(format!("expected {expected}, found {token}")),
        }
    }

    /// Parses items that are separated by commas, and the token `end` after them.
    fn list<T>(
        &mut self,
        end: &str,
        mut item: impl FnMut(&mut Self) -> Result<T, String>,
    ) -> Result<Vec<T>, String> {
        let mut items = Vec::new();
        while !self.accept(end) {
            if !items.is_empty() {
                self.expect(",")?;
            }
            items.push(item(self)?);
        }
        Ok(items)
    }

    /// Parses an integer, or the hexadecimal bits of a floating-point number.
    fn number(&mut self) -> Result<u64, String> {
        if self.accept("-") {
            return self.number().map(u64::wrapping_neg);
        }
        let token = self.next()?.trim_end_matches('U');
        let number = match token.split_at_checked(2) {
            Some(("0x" | "0f" | "0F" | "0d" | "0D", digits)) => u64::from_str_radix(digits, 16),
            _ => token.parse(),
        };
        number.map_err(|_| format!("unsupported number {token}"))
    }

    fn variable(&mut self, space: &'a str) -> Result<Variable<'a>, String> {
        let mut alignment = if self.accept(".align") {
            self.number()? as usize
        } else {
            1
        };
        let type_name = self.next()?;
        let element = Type::parse(type_name.trim_start_matches('.'));
        let element_len = element
            .ok_or(format!("unsupported type {type_name}"))?
            .num_bytes();
        alignment = alignment.max(element_len);
        // These attributes describe the memory that a parameter points to.
        if self.accept(".ptr") {
            self.accept(".global");
            self.expect(".align")?;
            self.number()?;
        }
        let name = self.next()?;
        let count = if self.accept("[") {
            self.list("]", Self::number)?.pop().unwrap_or(0)
        } else {
            1
        };
        let mut bytes = Vec::new();
        if self.accept("=") {
            self.expect("{")?;
            for value in self.list("}", Self::number)? {
                bytes.extend(&value.to_le_bytes()[..element_len]);
            }
        }
        bytes.resize(count as usize * element_len, 0);
        Ok(Variable {
            name,
            space,
            alignment,
            bytes,
        })
    }

    fn skip_function(&mut self) -> Result<(), String> {
        while self.next()? != "{" {}
        let mut depth = 1;
        while depth > 0 {
            match self.next()? {
                "{" => depth += 1,
                "}" => depth -= 1,
                _ => {}
            }
        }
        Ok(())
    }

    fn entry(&mut self) -> Result<Entry<'a>, String> {
        let mut entry = Entry {
            name: self.next()?,
            ..Entry::default()
        };
        self.expect("(")?;
        entry.variables = self.list(")", |parser| {
            parser.expect(".param")?;
            parser.variable(".param")
        })?;
        if self.accept(".reqntid") {
            let sizes = self.list("{", Self::number)?;
            let size = |axis: usize| sizes.get(axis).map_or(1, |size| *size as u32);
            entry.block_size = Some([0, 1, 2].map(size));
        } else {
            self.expect("{")?;
        }
        self.body(&mut entry)?;
        Ok(entry)
    }

    /// Parses a scope up to its closing brace. Names in nested scopes share one namespace.
    fn body(&mut self, entry: &mut Entry<'a>) -> Result<(), String> {
        loop {
            match self.next()? {
                "}" => return Ok(()),
                "{" => self.body(entry)?,
                ".pragma" => drop(self.list(";", Self::next)?),
                ".reg" => {
                    self.next()?;
                    entry.registers.extend(self.list(";", |parser| {
                        let name = parser.next()?;
                        if parser.accept("<") {
                            parser.list(">", Self::number)?;
                        }
                        Ok(name)
                    })?);
                }
                space @ (".local" | ".shared") => {
                    entry.variables.push(self.variable(space)?);
                    self.expect(";")?;
                }
                label if self.accept(":") => {
                    entry.labels.insert(label, entry.statements.len());
                }
                first => entry.statements.push(self.statement(first)?),
            }
        }
    }

    fn statement(&mut self, first: &'a str) -> Result<Statement<'a>, String> {
        let (guard, opcode) = match first {
            "@" => {
                let expected = !self.accept("!");
                (Some((self.next()?, expected)), self.next()?)
            }
            opcode => (None, opcode),
        };
        let operands = self.list(";", Self::operand);
        Ok(Statement {
            guard,
            opcode,
            operands: operands.map_err(|error| format!("{opcode}: {error}"))?,
        })
    }

    fn operand(&mut self) -> Result<Operand<'a>, String> {
        if self.accept("{") {
            return self.list("}", Self::operand).map(Operand::Vector);
        }
        if self.accept("[") {
            let base = self.next()?;
            let offset = if self.accept("+") { self.number()? } else { 0 };
            self.expect("]")?;
            return Ok(Operand::Address(base, offset));
        }
        let starts_number = |c: char| c == '-' || c.is_ascii_digit();
        match self.0.last() {
            Some(token) if token.starts_with(starts_number) => self.number().map(Operand::Number),
            _ => self.next().map(Operand::Name),
        }
    }
}
