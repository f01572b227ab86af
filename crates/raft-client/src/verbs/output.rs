//! What the verbs have in common: their output, words, keys, standard input and interruption.

use std::ffi::{OsStr, OsString};
use std::io::{self, IsTerminal, Read, Write};
use std::os::unix::ffi::{OsStrExt, OsStringExt};

use bytes::Bytes;
use rustix::process::Signal;
use serde::Serialize;
use tokio::signal::unix::{SignalKind, signal};
use wire::raft::ResultKind;

use crate::Client;
use crate::ClientError;
use crate::MESSAGE_BYTES_MAX;
use crate::exit_codes::ExitCode;

/// The limit for standard input, in bytes: what fits into a message beside its other fields.
const STDIN_BYTES_MAX: u64 = MESSAGE_BYTES_MAX as u64 - 64 * 1024;

/// The output and exit code of a verb.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Output {
    /// The exact bytes for standard output.
    pub stdout: Vec<u8>,
    /// What goes to standard error.
    pub stderr: Vec<u8>,
    /// What the process exits with.
    pub code: ExitCode,
}

impl Output {
    /// Success, with this text on standard output.
    pub(super) fn text(text: impl Into<Vec<u8>>) -> Self {
        Self {
            stdout: text.into(),
            ..Self::default()
        }
    }

    /// Success, with these exact bytes on standard output. A line feed follows only on a terminal: a file gets the
    /// value as it was put.
    pub fn bytes(bytes: &[u8]) -> Self {
        Self::text(shown(bytes, io::stdout().is_terminal()))
    }

    /// Success, with one line for standard output.
    pub fn line(line: &[u8]) -> Self {
        Self::text([line, b"\n"].concat())
    }

    /// Success, with one JSON object on several lines.
    pub(super) fn json(value: &impl Serialize) -> Result<Self, ClientError> {
        let json = serde_json::to_vec_pretty(value);
        let json = json.map_err(|error| ClientError::Io(error.to_string()))?;
        Ok(Self::line(&json))
    }

    /// A negative answer that is not an error of the cluster, with one line for standard error.
    pub fn refusal(line: &[u8]) -> Self {
        Self {
            stdout: Vec::new(),
            stderr: [line, b"\n"].concat(),
            code: ExitCode::Refused,
        }
    }
}

/// Prints a part of the output at once. Returns false when its reader, such as `head`, has closed it: that is no error.
pub(super) fn print(part: &[u8]) -> Result<bool, ClientError> {
    let mut out = io::stdout().lock();
    match out.write_all(part).and_then(|()| out.flush()) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(false),
        Err(error) => {
            let sentence = format!("standard output cannot be written: {error}");
            Err(ClientError::Io(sentence))
        }
    }
}

/// Waits until a person interrupts this command, somebody terminates it, or its terminal is closed. From this call on, the
/// signals for it no longer end the process by themselves, so the command can clean up. Under `nohup`, a closed terminal does nothing.
pub(super) fn interruption() -> Result<impl Future<Output = ()>, ClientError> {
    let watch = |kind| {
        signal(kind).map_err(|error| ClientError::Io(format!("cannot wait for signals: {error}")))
    };
    let mut interrupted = watch(SignalKind::interrupt())?;
    let mut terminated = watch(SignalKind::terminate())?;
    let mut hung_up = match wire::ignores_signal(Signal::HUP) {
        Some(true) => None,
        _ => Some(watch(SignalKind::hangup())?),
    };
    Ok(async move {
        tokio::select! {
            _ = interrupted.recv() => {}
            _ = terminated.recv() => {}
            Some(()) = async { hung_up.as_mut()?.recv().await } => {}
        }
    })
}

/// Joins words with single spaces. They are bytes, because they need not be UTF-8.
pub(super) fn joined(words: &[OsString]) -> Vec<u8> {
    words.join(OsStr::new(" ")).into_vec()
}

/// A command or a query of the key-value store: the verb, the key, and further arguments.
pub(super) fn key_command(
    verb: &str,
    name: &OsStr,
    arguments: &[OsString],
) -> Result<Vec<u8>, ClientError> {
    Ok(joined(&[&[verb.into(), key(name)?], arguments].concat()))
}

/// Puts an entry into the log. The answer of the state machine is one line of output.
pub(super) async fn put_entry(client: &mut Client, entry: Vec<u8>) -> Result<Output, ClientError> {
    let reply = client.put_entry(entry.into()).await?;
    output_of(reply.kind(), &reply.data, Output::line)
}

/// Reads standard input, up to the size of a message.
pub(super) fn standard_input() -> Result<Vec<u8>, ClientError> {
    let mut bytes = Vec::new();
    let mut input = io::stdin().lock().take(STDIN_BYTES_MAX + 1);
    let read = input.read_to_end(&mut bytes);
    read.map_err(|error| ClientError::Io(format!("standard input cannot be read: {error}")))?;
    if bytes.len() as u64 > STDIN_BYTES_MAX {
        let sentence = format!("standard input is over {STDIN_BYTES_MAX} bytes");
        return Err(ClientError::TooLarge(sentence));
    }
    Ok(bytes)
}

/// Checks a key of the key-value store: it must be one word, without white space.
pub(super) fn key(word: &OsStr) -> Result<OsString, ClientError> {
    if word.is_empty() || word.as_bytes().iter().any(u8::is_ascii_whitespace) {
        let sentence = format!("{word:?} is no key: a key is one word, without white space");
        return Err(ClientError::Usage(sentence));
    }
    Ok(word.to_owned())
}

pub(super) fn shown(bytes: &[u8], on_terminal: bool) -> Vec<u8> {
    let end: &[u8] = match on_terminal && !bytes.ends_with(b"\n") {
        true => b"\n",
        false => b"",
    };
    [bytes, end].concat()
}

/// Turns the answer of the state machine, its `kind` and its `data`, into the output of the command. `show` formats the data of a
/// success. A refusal goes to standard error, with exit code 1.
pub(super) fn output_of(
    kind: ResultKind,
    data: &Bytes,
    show: fn(&[u8]) -> Output,
) -> Result<Output, ClientError> {
    match kind {
        ResultKind::Ok => Ok(show(data)),
        ResultKind::Rejected | ResultKind::NotFound => Ok(Output::refusal(data)),
        // The entry was applied earlier, and the node does not have its result.
        ResultKind::AlreadyApplied => Err(ClientError::OutcomeUnknown(
            "the entry was applied, once, but its result is no longer known".to_owned(),
        )),
        ResultKind::Unspecified => Err(ClientError::Invalid(
            "the answer is of a kind that this raft-client does not know; a newer one may"
                .to_owned(),
        )),
    }
}
