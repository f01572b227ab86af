//! The daemon's log on standard output, as text or as JSON. Its level can be changed while the daemon runs.
//!
//! Every line of `say!` has an event name, so that people can search for it. Events that happen for every entry have the level debug or
//! trace.

use std::fmt;
use std::sync::OnceLock;

use config::{Config, LogFormat};
pub use output::Level as LevelHandle;
use raft_core::NodeId;
use tracing::field::{Field, Visit};
use tracing::{Event, Subscriber};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::{FormatTime, SystemTime};
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::registry::LookupSpan;

/// Writes a line to the log: level, event name, and then the arguments of `format!`.
#[macro_export]
macro_rules! say {
    ($level:ident, $event:expr, $($message:tt)+) => {
        tracing::$level!(event = $event, $($message)+)
    };
}

static PID: OnceLock<u64> = OnceLock::new();

/// All later lines contain the number of this node.
pub fn set_pid(node: NodeId) {
    let _ = PID.set(pid(node));
}

/// The node's place on `member`'s ring, by which people know it. The two daemons share no code, so this hash is
/// in `member-core`, too.
pub fn pid(node: NodeId) -> u64 {
    fn mix(value: u64) -> u64 {
        let z = value.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }
    mix(mix((node.0 >> 64) as u64).wrapping_add(node.0 as u64))
}

/// Starts logging for this process.
pub fn start(config: &Config) -> anyhow::Result<LevelHandle> {
    let lines = output::lines();
    match config.log_format {
        LogFormat::Json => output::start(&config.log_level, lines.json().flatten_event(true)),
        LogFormat::Human => output::start(&config.log_level, lines.event_format(Human)),
    }
}

/// `time level [RAFT] [PID=n] [EVENT]: message field=value`
struct Human;

impl<S, N> FormatEvent<S, N> for Human
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    /// Writes one `tracing` event as a line of text: `time level [RAFT] [PID=n] [EVENT]: message field=value`. If the event has no
    /// field `event`, its module path stands in the place of `EVENT`.
    fn format_event(
        &self,
        _: &FmtContext<'_, S, N>,
        mut writer: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        SystemTime.format_time(&mut writer)?;
        // This visitor collects the event name, the message and the other fields.
        let mut line = Line::default();
        event.record(&mut line);
        write!(writer, " {:>5} [RAFT]", event.metadata().level())?;
        // Not a process id: a hash of the node id, which is known only after the first steps of the start.
        if let Some(pid) = PID.get() {
            write!(writer, " [PID={pid:016x}]")?;
        }
        match line.event {
            Some(name) => write!(writer, " [{name}]")?,
            None => write!(writer, " [{}]", event.metadata().target())?,
        }
        writeln!(writer, ": {}{}", line.message, line.fields)
    }
}

#[derive(Default)]
struct Line {
    event: Option<String>,
    message: String,
    fields: String,
}

impl Visit for Line {
    fn record_str(&mut self, field: &Field, value: &str) {
        match field.name() {
            "event" => self.event = Some(value.to_owned()),
            _ => self.record_debug(field, &value),
        }
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        use fmt::Write as _;
        // Writing into a String cannot fail.
        let _ = match field.name() {
            "message" => write!(self.message, "{value:?}"),
            name => write!(self.fields, " {name}={value:?}"),
        };
    }
}
