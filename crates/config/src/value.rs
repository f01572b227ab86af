//! The types that a setting can have, and how each reads from JSON and from text.

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use serde::Serialize;
use serde_json::{Value, json};

/// How log lines are written.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    /// One readable line per event.
    Human,
    /// One JSON object per event.
    Json,
}

/// A program and its arguments, to be run without a shell. Empty: none.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct Words(pub Vec<String>);

/// A type that a configuration key can have.
pub trait Setting: Sized + Serialize {
    /// What the value must be, to complete the sentence "must be ...".
    const WANTED: &'static str;

    /// What follows a number of this type in a sentence.
    const UNIT: &'static str = "";

    /// Reads the value as it is in the file; `None` when it is of another kind. Most types are texts there.
    fn from_json(value: &Value) -> Option<Self> {
        value.as_str().and_then(Self::from_text)
    }

    /// Reads the value as it is in a flag or in the environment.
    fn from_text(text: &str) -> Option<Self>;

    /// The value as the file would hold it.
    fn to_json(&self) -> Value {
        json!(self)
    }
}

impl Setting for Duration {
    const WANTED: &'static str = "a whole number of milliseconds";
    const UNIT: &'static str = " ms";

    fn from_json(value: &Value) -> Option<Self> {
        value.as_u64().map(Duration::from_millis)
    }

    fn from_text(text: &str) -> Option<Self> {
        text.parse().ok().map(Duration::from_millis)
    }

    fn to_json(&self) -> Value {
        json!(u64::try_from(self.as_millis()).unwrap_or(u64::MAX))
    }
}

/// The whole-number types need the same code.
macro_rules! whole_number {
    ($($type:ty: $wanted:literal),+) => {$(
        impl Setting for $type {
            const WANTED: &'static str = concat!("a whole number", $wanted);

            fn from_json(value: &Value) -> Option<Self> {
                value.as_u64().and_then(|number| number.try_into().ok())
            }

            fn from_text(text: &str) -> Option<Self> {
                text.parse().ok()
            }
        }
    )+};
}
whole_number!(u16: " up to 65535", u32: "", u64: "", usize: "");

impl Setting for bool {
    const WANTED: &'static str = "true or false";

    fn from_json(value: &Value) -> Option<Self> {
        value.as_bool()
    }

    /// Also accepts 1 and 0: the Go original was started with `INTRODUCER=1`.
    fn from_text(text: &str) -> Option<Self> {
        match text.to_ascii_lowercase().as_str() {
            "1" | "true" | "yes" | "on" => Some(true),
            "0" | "false" | "no" | "off" => Some(false),
            _ => None,
        }
    }
}

impl Setting for String {
    const WANTED: &'static str = "text";

    fn from_text(text: &str) -> Option<Self> {
        Some(text.to_owned())
    }
}

impl Setting for PathBuf {
    const WANTED: &'static str = "a path";

    fn from_text(text: &str) -> Option<Self> {
        (!text.is_empty()).then(|| Self::from(text))
    }

    fn to_json(&self) -> Value {
        json!(self.display().to_string())
    }
}

impl Setting for IpAddr {
    const WANTED: &'static str = "an IP address";

    fn from_text(text: &str) -> Option<Self> {
        text.parse().ok()
    }
}

/// Empty text means "none".
macro_rules! or_empty {
    ($type:ty, $wanted:literal) => {
        impl Setting for Option<$type> {
            const WANTED: &'static str = $wanted;

            fn from_text(text: &str) -> Option<Self> {
                match text {
                    "" => Some(None),
                    _ => <$type>::from_text(text).map(Some),
                }
            }

            fn to_json(&self) -> Value {
                self.as_ref().map_or(json!(""), Setting::to_json)
            }
        }
    };
}
or_empty!(IpAddr, "an IP address, or empty");
or_empty!(PathBuf, "a path, or empty");

impl Setting for Vec<String> {
    const WANTED: &'static str = "a list of texts";

    fn from_json(value: &Value) -> Option<Self> {
        value.as_array()?.iter().map(String::from_json).collect()
    }

    /// Splits at commas, and drops white space around an element and empty elements.
    fn from_text(text: &str) -> Option<Self> {
        let elements = text.split(',').map(|element| element.trim().to_owned());
        Some(elements.filter(|element| !element.is_empty()).collect())
    }
}

impl Setting for Words {
    const WANTED: &'static str = "a list of words";

    fn from_json(value: &Value) -> Option<Self> {
        Vec::from_json(value).map(Self)
    }

    /// Splits at white space. Words with white space in them are given as the file has them, `["a b", "c"]`.
    fn from_text(text: &str) -> Option<Self> {
        if text.trim_start().starts_with('[') {
            return Self::from_json(&serde_json::from_str(text).ok()?);
        }
        Some(Self(text.split_whitespace().map(str::to_owned).collect()))
    }
}

impl Setting for LogFormat {
    const WANTED: &'static str = "\"human\" or \"json\"";

    fn from_text(text: &str) -> Option<Self> {
        match text {
            "human" => Some(Self::Human),
            "json" => Some(Self::Json),
            _ => None,
        }
    }
}
