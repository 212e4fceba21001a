//! The part of HTTP/1.1 that S3 clients need: one request per connection, with a known length.

use std::io::{self, BufRead, BufReader, Read as _, Write as _};
use std::net::TcpStream;

/// A request or a response.
#[derive(Clone, Debug, Default)]
pub(super) struct Message {
    /// The request line or the status line.
    pub(super) line: String,
    pub(super) headers: Vec<(String, String)>,
    pub(super) body: Vec<u8>,
}

impl Message {
    pub(super) fn request(method: &str, target: &str, body: &[u8]) -> Self {
        Self::new(format!("{method} {target} HTTP/1.1"), body.to_vec()).with("host", "s3")
    }

    pub(super) fn response(status: u16, body: impl Into<Vec<u8>>) -> Self {
        Self::new(format!("HTTP/1.1 {status} S3"), body.into())
    }

    /// Returns an S3 error. Like S3, it repeats a secret of the request.
    pub(super) fn error(status: u16, code: &str) -> Self {
        let token = super::S3::SECRET;
        let body = format!("<Error><Code>{code}</Code><Token-0>{token}</Token-0></Error>");
        Self::response(status, body)
    }

    fn new(line: String, body: Vec<u8>) -> Self {
        let headers = vec![("content-length".to_owned(), body.len().to_string())];
        Self {
            line,
            headers,
            body,
        }
    }

    pub(super) fn with(mut self, name: &str, value: &str) -> Self {
        self.headers.push((name.to_owned(), value.to_owned()));
        self
    }

    pub(super) fn header(&self, name: &str) -> Option<&str> {
        let mut headers = self.headers.iter();
        headers.find_map(|(other, value)| (other == name).then_some(value.as_str()))
    }

    /// Returns a word of the first line: the method or version, then the target or status.
    pub(super) fn word(&self, index: usize) -> &str {
        self.line.split(' ').nth(index).unwrap_or_default()
    }

    pub(super) fn path(&self) -> String {
        decode(self.word(1).split('?').next().unwrap_or_default())
    }

    pub(super) fn query(&self, name: &str) -> Option<String> {
        let mut pairs = self.word(1).split_once('?')?.1.split('&');
        pairs.find_map(|pair| {
            let (other, value) = pair.split_once('=').unwrap_or((pair, ""));
            (other == name).then(|| decode(&value.replace('+', " ")))
        })
    }

    pub(super) fn content_length(&self) -> u64 {
        let length = self.header("content-length");
        length.and_then(|text| text.parse().ok()).unwrap_or(0)
    }

    /// Reads the first line and the headers.
    pub(super) fn read_head(reader: &mut impl BufRead) -> io::Result<Self> {
        let mut lines = reader.lines();
        let mut message = Self {
            line: lines.next().ok_or(io::ErrorKind::UnexpectedEof)??,
            ..Self::default()
        };
        for line in lines {
            let line = line?;
            let Some((name, value)) = line.split_once(':') else {
                break;
            };
            let name = name.to_lowercase();
            if name != "connection" {
                message = message.with(&name, value.trim());
            }
        }
        Ok(message)
    }

    pub(super) fn write(&self, mut stream: &TcpStream) -> io::Result<()> {
        let mut head = format!("{}\r\nconnection: close\r\n", self.line);
        for (name, value) in &self.headers {
            head += &format!("{name}: {value}\r\n");
        }
        stream.write_all(format!("{head}\r\n").as_bytes())?;
        stream.write_all(&self.body)
    }

    /// Sends this request to a server, as HTTP/1.0 so that the response is not chunked.
    pub(super) fn forward(mut self, address: &str) -> io::Result<Self> {
        let stream = TcpStream::connect(address)?;
        self.line = self.line.replace("HTTP/1.1", "HTTP/1.0");
        self.write(&stream)?;
        let mut reader = BufReader::new(stream);
        let mut response = Self::read_head(&mut reader)?;
        reader.read_to_end(&mut response.body)?;
        Ok(response)
    }
}

fn decode(text: &str) -> String {
    let mut pieces = text.split('%');
    let mut bytes = pieces.next().unwrap_or_default().as_bytes().to_vec();
    for piece in pieces {
        let (digits, rest) = piece.split_at(2);
        bytes.push(u8::from_str_radix(digits, 16).expect("a percent-encoded byte"));
        bytes.extend(rest.as_bytes());
    }
    String::from_utf8(bytes).expect("a UTF-8 name")
}
