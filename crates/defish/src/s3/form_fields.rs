//! Reads the fields of a form (`multipart/form-data`), checks them, and writes them anew for the S3 library.
//!
//! The library refuses spellings that clients use, and drops fields without an error. So it only gets forms that were written here.

use bytes::Bytes;
use defish_core::limits::KEY_BYTES;
use s3s::{S3Error, S3Result, s3_error};

use super::unsupported::is_refused_in_form;

/// In the fields of a form, this stands for the name that the file has in the browser.
const FILE_NAME: &str = "${filename}";

/// It is replaced at most so often, because this happens before anybody knows who sends the form.
const FILE_NAMES_MAX: usize = 16;

/// The most fields in a form, as in the library.
const FIELDS_MAX: usize = 1000;

/// One field, as the client has sent it.
struct Field<'a> {
    /// The lines before its value.
    head: &'a [u8],
    value: &'a [u8],
}

impl Field<'_> {
    /// The text in quotes after `start`, such as `; name="`.
    fn parameter(&self, start: &str) -> Option<&str> {
        let (_, rest) = split_once(self.head, start)?;
        let text = str::from_utf8(split_once(rest, "\"")?.0).ok()?;
        (!text.contains(['\r', '\n'])).then_some(text)
    }

    fn name(&self) -> Option<&str> {
        self.parameter("; name=\"").filter(|it| !it.contains('\\'))
    }

    fn is_file(&self) -> bool {
        self.name()
            .is_some_and(|it| it.eq_ignore_ascii_case("file"))
    }

    /// A browser also sends an input for which no file was chosen.
    fn is_chosen_file(&self) -> bool {
        self.is_file() && self.parameter("; filename=\"") != Some("")
    }

    /// The name that the file has in the browser, if it is usable.
    fn file_name(&self) -> Option<&str> {
        // Some browsers send the whole path.
        let name = self.parameter("; filename=\"")?.rsplit(['/', '\\']).next();
        name.filter(|it| (1..=KEY_BYTES).contains(&it.len()))
    }
}

/// The bytes before and after the first `marker`, in any case of letters.
fn split_once<'a>(bytes: &'a [u8], marker: &str) -> Option<(&'a [u8], &'a [u8])> {
    let is_marker = |it: &[u8]| it.eq_ignore_ascii_case(marker.as_bytes());
    let at = bytes.windows(marker.len()).position(is_marker)?;
    Some((&bytes[..at], &bytes[at + marker.len()..]))
}

/// The bytes before and after the first `delimiter` that ends a field. A line of a file that only begins like it does not count.
fn split_at_delimiter<'a>(bytes: &'a [u8], delimiter: &[u8]) -> Option<(&'a [u8], &'a [u8])> {
    let mut line_ends = (0..bytes.len()).filter(|at| bytes[*at] == b'\r');
    line_ends.find_map(|at| {
        let after = bytes[at..].strip_prefix(delimiter)?;
        // RFC 2046 allows spaces after a boundary.
        let spaces = after.iter().take_while(|it| b" \t".contains(it)).count();
        let after = &after[spaces..];
        let ends_field = matches!(after, [] | [b'-', b'-', ..] | [b'\r', b'\n', ..]);
        ends_field.then(|| (&bytes[..at], after))
    })
}

/// All fields. `None`: the form is cut off or malformed, or has too many.
fn split(form: &[u8]) -> Option<Vec<Field<'_>>> {
    let (boundary, mut rest) = split_once(form.trim_prefix(b"\r\n"), "\r\n")?;
    let (delimiter, mut fields) = ([b"\r\n", boundary].concat(), Vec::new());
    while fields.len() < FIELDS_MAX {
        let (field, after) = split_at_delimiter(rest, &delimiter)?;
        let (head, value) = split_once(field, "\r\n\r\n")?;
        // If lines end with a line feed alone, this "head" could contain the beginning of the value.
        if head
            .array_windows()
            .any(|[one, next]| *next == b'\n' && *one != b'\r')
        {
            return None;
        }
        fields.push(Field { head, value });
        match after.strip_prefix(b"\r\n") {
            Some(next @ [_, ..]) => rest = next,
            _ => return Some(fields),
        }
    }
    None
}

/// The form for the S3 library, which then judges it by its policy. `bucket` is the one in the address. The new `boundary` must be
/// one that the client cannot know.
pub fn rewrite(form: &[u8], bucket: &str, boundary: &str) -> S3Result<Bytes> {
    let malformed = || {
        let sentence = "the form needs fields in UTF-8 with their names in quotes, then a field named file, and an end";
        s3_error!(MalformedPOSTRequest, "{sentence}. Nothing was stored")
    };
    let all = split(form).ok_or_else(malformed)?;
    let at = all.iter().position(Field::is_file).ok_or_else(malformed)?;
    let (file, later) = (&all[at], &all[at + 1..]);
    if !file.is_chosen_file() {
        return Err(invalid("no file was chosen in the form"));
    }
    // As in S3, all other fields after the file are ignored.
    if later.iter().any(Field::is_chosen_file) {
        return Err(invalid("a form can bring only one file"));
    }
    let start = format!("--{boundary}\r\nContent-Disposition: form-data; name=\"");
    let mut text = String::new();
    for field in &all[..at] {
        let value = str::from_utf8(field.value).ok();
        let (name, value) = field.name().zip(value).ok_or_else(malformed)?;
        text += &format!("{start}{name}\"\r\n\r\n{value}\r\n");
    }
    // Replace `${filename}` before the checks, because it can also stand in the name of a field.
    let file_name = file.file_name().unwrap_or(FILE_NAME);
    let text = text.replacen(FILE_NAME, file_name, FILE_NAMES_MAX);
    check(text.split(&start).filter_map(|it| it.split_once('"')))?;
    // Add the field `bucket`. A policy must name every field, so it must then name the bucket, as in S3.
    let text = format!("{start}bucket\"\r\n\r\n{bucket}\r\n{text}{start}file\"\r\n\r\n");
    let end = format!("\r\n--{boundary}--\r\n");
    Ok([text.as_bytes(), file.value, end.as_bytes()]
        .concat()
        .into())
}

/// Checks the names and values of the fields before the file.
fn check<'a>(fields: impl Iterator<Item = (&'a str, &'a str)>) -> S3Result<()> {
    let mut names = Vec::new();
    for (name, value) in fields {
        // The library would replace it without a limit, and also by an empty name. Then all such uploads would overwrite one file.
        if name.eq_ignore_ascii_case("key") && value.contains(FILE_NAME) {
            return Err(invalid(
                "the file of the form has no usable name for ${filename}",
            ));
        }
        names.push(name.to_ascii_lowercase());
    }
    // The library would only say that strangers may not upload.
    if names.iter().any(|it| it == "policy") && !names.iter().any(|it| it.ends_with("signature")) {
        return Err(invalid(
            "the form has a policy, but no signature before its file",
        ));
    }
    refuse_names(names.iter().map(String::as_str))
}

/// Refuses a form if one of these fields or headers [asks for what a form cannot do](is_refused_in_form).
pub fn refuse_names<'a>(mut names: impl Iterator<Item = &'a str>) -> S3Result<()> {
    match names.find(|it| is_refused_in_form(it)) {
        Some(name) => Err(s3_error!(
            NotImplemented,
            "a form cannot have {name}. Nothing was stored"
        )),
        None => Ok(()),
    }
}

fn invalid(why: &str) -> S3Error {
    s3_error!(InvalidArgument, "{why}. Nothing was stored")
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: &str = "--*\r\ncontent-disposition: form-data; name=\"key\"\r\n\r\n${filename}\r\n";
    const FILE: &str = "--*\r\nContent-Disposition: form-data; name=\"file\"; filename=\"cat\"\r\n\r\nme\r\n--*ow\r\n";

    fn rewritten(form: &str) -> Result<Bytes, String> {
        rewrite(form.as_bytes(), "one", "new").map_err(|it| it.code().as_str().to_owned())
    }

    #[test]
    fn the_library_gets_one_spelling() {
        let field = |(name, value)| {
            format!("--new\r\nContent-Disposition: form-data; name=\"{name}\"\r\n\r\n{value}\r\n")
        };
        let fields = [("bucket", "one"), ("key", "cat"), ("file", "me\r\n--*ow")];
        let expected = fields.map(field).concat() + "--new--\r\n";
        let button = "--* \t\r\nContent-Disposition: form-data; name=submit\r\n\r\nGo\r\n--*--";
        for end in [
            "--*--\r\n",
            "--*--",
            "--*--\n",
            "--*--\r\n\r\nmore",
            "--*\r\n",
            button,
        ] {
            let form = format!("{KEY}{FILE}{end}");
            assert_eq!(rewritten(&form), Ok(expected.clone().into()), "{end:?}");
        }
    }

    #[test]
    fn a_form_that_would_store_something_else_is_refused() {
        let form = format!("{KEY}{FILE}--*--\r\n");
        let with_fixed_key = form.replace(FILE_NAME, "photo");
        for (form, code) in [
            (format!("{KEY}{FILE}"), "MalformedPOSTRequest"),
            (form.replace("\"key\"", "key"), "MalformedPOSTRequest"),
            (
                form.replace("cat\"", "cat\"\n\nbytes"),
                "MalformedPOSTRequest",
            ),
            (KEY.repeat(FIELDS_MAX) + &form, "MalformedPOSTRequest"),
            (with_fixed_key.replace("cat", ""), "InvalidArgument"),
            (form.replace("cat", "c\r\nat"), "InvalidArgument"),
            (
                form.replace(FILE_NAME, &FILE_NAME.repeat(17)),
                "InvalidArgument",
            ),
            (form.replace("key", "If-Match"), "NotImplemented"),
        ] {
            assert_eq!(rewritten(&form), Err(code.to_owned()), "{form:?}");
        }
    }
}
