//! Writes answers in XML.

use std::fmt::{self, Display, Write as _};
use std::time::SystemTime;

use s3s::dto::{Timestamp, TimestampFormat};
use s3s::{S3Error, S3Response};

use super::headers::{set, whole_seconds};
use super::request::{Request, Response};

/// The first line of an answer.
pub const DECLARATION: &str = "<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n";

/// An answer, or a part of it.
pub struct Xml(pub String);

impl Xml {
    /// An answer with this element, and others in it.
    pub fn response(root: &str, fill: impl FnOnce(&mut Xml)) -> Response {
        let mut xml = Xml(String::new());
        xml.group(root, fill);
        xml.into_response()
    }

    /// The answer as clients read it: with the declaration of XML, and the namespace of S3 in its root element.
    pub fn into_response(mut self) -> Response {
        let end_of_root = self.0.find(['/', '>']).unwrap_or(0);
        let namespace = " xmlns=\"http://s3.amazonaws.com/doc/2006-03-01/\"";
        self.0.insert_str(end_of_root, namespace);
        self.0.insert_str(0, DECLARATION);
        let mut response = S3Response::new(self.0.into());
        set(&mut response.headers, "content-type", "application/xml");
        Ok(response)
    }

    /// Adds an element with others in it.
    pub fn group(&mut self, name: &str, fill: impl FnOnce(&mut Xml)) {
        self.0.extend(["<", name, ">"]);
        fill(self);
        self.0.extend(["</", name, ">"]);
    }

    /// Adds an element with text.
    pub fn add(&mut self, name: &str, text: impl Display) {
        // Writing to memory cannot fail.
        self.group(name, |xml| _ = write!(xml, "{text}"));
    }

    /// Adds an element with text, if there is some.
    pub fn add_if_any(&mut self, name: &str, text: &str) {
        if !text.is_empty() {
            self.add(name, text);
        }
    }

    /// Adds the bucket and the name that a request is about.
    pub fn add_path(&mut self, request: &Request) {
        self.add("Bucket", &request.bucket);
        self.add_key(&request.key);
    }

    /// Adds a name that the client has sent. One that XML cannot hold is left out: the client could not parse an answer that has it.
    pub fn add_key(&mut self, key: &str) {
        if !key.contains(is_forbidden) {
            self.add("Key", key);
        }
    }

    /// Adds when a file or a part was written, and its ETag.
    pub fn add_date_and_etag(&mut self, written: u64, etag: &str) {
        self.add("LastModified", date(written));
        self.add("ETag", format_args!("\"{etag}\""));
    }

    /// Adds who owns everything, as the element `name`.
    pub fn add_account(&mut self, name: &str) {
        self.group(name, |xml| {
            xml.add("ID", "defish");
            xml.add("DisplayName", "defish");
        });
    }

    /// Adds checksums, which are kept as headers.
    pub fn add_checksums(&mut self, sums: impl IntoIterator<Item = (String, Vec<u8>)>) {
        for (header, sum) in sums {
            let name = match header.rsplit('-').next() {
                Some("type") => "Type".to_owned(),
                name => name.unwrap_or_default().to_uppercase(),
            };
            self.add(&format!("Checksum{name}"), String::from_utf8_lossy(&sum));
        }
    }
}

impl fmt::Write for Xml {
    /// Adds text.
    fn write_str(&mut self, text: &str) -> fmt::Result {
        // Most text needs no escapes, and is copied in one piece.
        let mut copied = 0;
        for (at, byte) in text.bytes().enumerate() {
            let escape = match byte {
                b'&' => "&amp;",
                b'<' => "&lt;",
                b'>' => "&gt;",
                b'\r' => "&#13;",
                _ => continue,
            };
            self.0.extend([&text[copied..at], escape]);
            copied = at + 1;
        }
        self.0.write_str(&text[copied..])
    }
}

/// Whether XML has no way to write this character.
pub fn is_forbidden(it: char) -> bool {
    !matches!(it, '\t' | '\n' | '\r' | ' '..='\u{fffd}' | '\u{10000}'..)
}

/// Makes the message of an error fit for XML: it may repeat what the client has sent. Otherwise the client would get an empty 500.
pub fn replace_forbidden(mut error: S3Error) -> S3Error {
    if let Some(message) = error.message().filter(|it| it.contains(is_forbidden)) {
        error.set_message(message.replace(is_forbidden, "\u{fffd}"));
    }
    error
}

/// A date of the log as lists have it.
pub fn date(date: u64) -> String {
    iso_date(whole_seconds(date))
}

/// A date like 2013-05-24T00:00:00.000Z.
pub fn iso_date(date: SystemTime) -> String {
    let mut text = Vec::new();
    let _ = Timestamp::from(date).format(TimestampFormat::DateTime, &mut text);
    String::from_utf8_lossy(&text).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_stays_text() {
        let mut xml = Xml(String::new());
        xml.add("Key", "<ü>&&é\r\n'\"猫");
        assert_eq!(xml.0, "<Key>&lt;ü&gt;&amp;&amp;é&#13;\n'\"猫</Key>");
    }
}
