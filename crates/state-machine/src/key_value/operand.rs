//! Reads words, JSON strings and numbers in a command.

use std::borrow::Cow;

use super::shown;

/// A value as in the command, or decoded from a JSON string.
pub type Value<'a> = Cow<'a, [u8]>;

/// Reads a whole 64-bit number in decimal digits, with or without a sign.
pub(super) fn number(bytes: &[u8]) -> Option<i64> {
    std::str::from_utf8(bytes).ok()?.parse().ok()
}

/// Reads the old and the new value of a CAS (compare and swap) command, with one space between them and nothing after
/// them.
///
/// # Errors
/// A sentence for the client.
pub(super) fn two_operands(bytes: &[u8]) -> Result<(Value<'_>, Value<'_>), String> {
    let read = || -> Result<_, String> {
        let (old, rest) = operand(bytes)?;
        let rest = rest.ok_or("the second of the two values is missing")?;
        let (new, rest) = operand(rest)?;
        match rest {
            None => Ok((old, new)),
            Some(rest) => Err(format!(
                "there is something after the two values, {}",
                shown(rest)
            )),
        }
    };
    read().map_err(|what| {
        format!(
            "{what}: write CAS key old new, each of the two values one word, or a JSON string in \
             double quotes, as in CAS key \"an old value\" \"a new one\""
        )
    })
}

/// Reads one value of a CAS command: a word, or a JSON string in double quotes. Also returns the bytes after the space
/// that follows it; `None` if the command ends with this value.
fn operand(bytes: &[u8]) -> Result<(Value<'_>, Option<&[u8]>), String> {
    let Some(quoted) = bytes.strip_prefix(b"\"") else {
        let (word, rest) = super::split_word(bytes);
        if word.is_empty() {
            return Err("a value is missing".to_owned());
        }
        if word.iter().any(u8::is_ascii_whitespace) {
            return Err(format!("the value {} has white space in it", shown(word)));
        }
        return Ok((Cow::Borrowed(word), rest));
    };
    let (value, rest) = unquote(quoted)?;
    match rest.split_first() {
        None => Ok((Cow::Owned(value), None)),
        Some((b' ', rest)) => Ok((Cow::Owned(value), Some(rest))),
        Some(_) => Err(format!(
            "there is something between the closing quote and the next space, {}",
            shown(rest)
        )),
    }
}

/// Reads a JSON string after its opening quote. Also returns the bytes after the closing quote. Bytes that are not
/// UTF-8 stay unchanged, as in a PUT.
fn unquote(bytes: &[u8]) -> Result<(Vec<u8>, &[u8]), String> {
    let mut value = Vec::new();
    let mut rest = bytes;
    loop {
        match rest {
            [] => return Err("a string has no closing quote".to_owned()),
            [b'"', after @ ..] => return Ok((value, after)),
            [b'\\', after @ ..] => {
                let (character, after) = escape(after)?;
                value.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes());
                rest = after;
            }
            [0..0x20, ..] => {
                let sentence =
                    "a string has a control character in it; write it as \\n, \\t, \\r or \\u0000";
                return Err(sentence.to_owned());
            }
            [byte, after @ ..] => {
                value.push(*byte);
                rest = after;
            }
        }
    }
}

/// Reads an escape of a JSON string. `bytes` begin after the backslash. Returns the character, and the bytes after the
/// escape.
fn escape(bytes: &[u8]) -> Result<(char, &[u8]), &'static str> {
    const UNKNOWN: &str =
        "a string has a backslash that begins no escape; a backslash itself is written as two";
    const NO_CHARACTER: &str = "a string has a \\u that is not followed by the four hexadecimal digits of a \
                                character, or by those of a pair of surrogates";
    let (kind, rest) = bytes.split_first().ok_or(UNKNOWN)?;
    let character = match kind {
        b'"' | b'\\' | b'/' => char::from(*kind),
        b'b' => '\u{8}',
        b'f' => '\u{c}',
        b'n' => '\n',
        b'r' => '\r',
        b't' => '\t',
        b'u' => return unicode(rest).ok_or(NO_CHARACTER),
        _ => return Err(UNKNOWN),
    };
    Ok((character, rest))
}

/// Reads the character after `\u`: one UTF-16 unit, or a pair of units with another `\u` between them.
fn unicode(bytes: &[u8]) -> Option<(char, &[u8])> {
    let (high, rest) = unit(bytes)?;
    if let Some(character) = char::from_u32(high.into()) {
        return Some((character, rest));
    }
    let (low, rest) = unit(rest.strip_prefix(b"\\u")?)?;
    let character = char::decode_utf16([high, low]).next()?.ok()?;
    Some((character, rest))
}

fn unit(bytes: &[u8]) -> Option<(u16, &[u8])> {
    let (digits, rest) = bytes.split_first_chunk::<4>()?;
    if !digits.iter().all(u8::is_ascii_hexdigit) {
        return None;
    }
    let digits = std::str::from_utf8(digits).ok()?;
    Some((u16::from_str_radix(digits, 16).ok()?, rest))
}
