//! Conversion between Terraform's values and JSON, in which the rest of the provider works.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::{Number, Value};
use tf_provider::value::Value as Nullable;

/// Stands for a value that Terraform knows only after apply.
pub const UNKNOWN: &str = "\0unknown";

/// A value in Terraform's plugin protocol: null, unknown or known.
pub type WireValue = Nullable<KnownValue>;

/// Unlike `tf_provider::value::ValueAny`, accepts fractions, so that the API can report them.
#[derive(Serialize, Deserialize)]
#[serde(untagged)]
pub enum KnownValue {
    Bool(bool),
    Number(Number),
    Text(String),
    List(Vec<WireValue>),
    Map(BTreeMap<String, WireValue>),
}

pub fn decode(value: WireValue) -> Value {
    match value {
        Nullable::Null => Value::Null,
        Nullable::Unknown => UNKNOWN.into(),
        Nullable::Value(KnownValue::Bool(flag)) => flag.into(),
        Nullable::Value(KnownValue::Number(number)) => number.into(),
        Nullable::Value(KnownValue::Text(text)) => text.into(),
        Nullable::Value(KnownValue::List(items)) => items.into_iter().map(decode).collect(),
        Nullable::Value(KnownValue::Map(entries)) => {
            entries.into_iter().map(|(key, value)| (key, decode(value))).collect()
        }
    }
}

pub fn encode(value: Value) -> WireValue {
    Nullable::Value(match value {
        Value::Null => return Nullable::Null,
        Value::String(text) if text == UNKNOWN => return Nullable::Unknown,
        Value::Bool(flag) => KnownValue::Bool(flag),
        Value::Number(number) => KnownValue::Number(number),
        Value::String(text) => KnownValue::Text(text),
        Value::Array(items) => KnownValue::List(items.into_iter().map(encode).collect()),
        Value::Object(entries) => {
            KnownValue::Map(entries.into_iter().map(|(key, value)| (key, encode(value))).collect())
        }
    })
}

/// Returns whether no part of `value` is unknown.
pub fn is_known(value: &Value) -> bool {
    match value {
        Value::Array(items) => items.iter().all(is_known),
        Value::Object(entries) => entries.values().all(is_known),
        _ => value != UNKNOWN,
    }
}

/// Iterates over a list. Any other value has no items.
pub fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// Returns a string's text. Any other value has none.
pub fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}
