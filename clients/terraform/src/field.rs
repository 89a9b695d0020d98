//! Attributes and blocks of resources: their schema, their plans, and their JSON in the API.
//!
//! The state holds the API's value of every field, and a plan holds the configured value or else
//! the default. An omitted attribute is therefore checked for drift like any other.

use serde_json::{Map, Value, json};
use tf_provider::schema::{Attribute, AttributeConstraint, AttributeType, Block, NestedBlock};

use crate::units;
use crate::wire::{UNKNOWN, items};

/// Stands for a value that an imported object does not reveal. It matches any configured value.
pub const IMPORTED: &str = "<imported>";

/// An attribute or block. Its name is that of the API's field.
#[derive(Clone, Copy)]
pub struct Field {
    pub name: &'static str,
    pub shape: Shape,
    pub presence: Presence,
    /// Whether the value describes only how the object is created or deleted, so that a refresh
    /// keeps it.
    pub is_kept: bool,
    /// Description, if the API has none that fits.
    pub note: &'static str,
}

/// The type of a field.
#[derive(Clone, Copy)]
pub enum Shape {
    Text,
    /// One of the given words.
    Choice(&'static [&'static str]),
    /// The id of an image, which is a hexadecimal digest.
    ImageId,
    /// Text that Terraform does not print.
    Secret,
    Number,
    Bool,
    /// Text such as `2GiB`. The API reports bytes, rounded up to a multiple of the given number.
    Size(u64),
    /// Text that may contain a duration.
    Duration,
    Address,
    List(&'static Shape),
    Set(&'static Shape),
    Map(&'static Shape),
    /// A block that the API always has. Omitting it gives each field its default.
    Section(&'static [Field]),
    /// A block that may be absent. Terraform represents it as a list of at most one.
    OptionalBlock(&'static [Field]),
    Blocks(&'static [Field]),
}

#[derive(Clone, Copy, PartialEq)]
pub enum Presence {
    Required,
    /// Null if omitted.
    Optional,
    /// Has this JSON value if omitted.
    Default(&'static str),
    /// Cannot be configured.
    Output,
}

const fn field(name: &'static str, shape: Shape, presence: Presence) -> Field {
    Field { name, shape, presence, is_kept: false, note: "" }
}

pub const fn required(name: &'static str, shape: Shape) -> Field {
    field(name, shape, Presence::Required)
}

pub const fn optional(name: &'static str, shape: Shape) -> Field {
    field(name, shape, Presence::Optional)
}

pub const fn defaulted(name: &'static str, shape: Shape, json: &'static str) -> Field {
    field(name, shape, Presence::Default(json))
}

pub const fn output(name: &'static str, shape: Shape) -> Field {
    field(name, shape, Presence::Output)
}

/// A boolean that is false by default.
pub const fn flag(name: &'static str) -> Field {
    defaulted(name, Shape::Bool, "false")
}

/// A map of strings that is empty by default.
pub const fn labels(name: &'static str) -> Field {
    defaulted(name, Shape::Map(&Shape::Text), "{}")
}

impl Field {
    pub const fn kept(self) -> Self {
        Self { is_kept: true, ..self }
    }

    pub const fn note(self, note: &'static str) -> Self {
        Self { note, ..self }
    }

    fn or_default(&self, value: &Value) -> Value {
        match self.presence {
            Presence::Default(json) if value.is_null() => {
                serde_json::from_str(json).expect("defaults are JSON")
            }
            _ => value.clone(),
        }
    }

    /// Returns `prior` if it is another spelling of `value`, so that Terraform sees no change.
    fn unless_equivalent(&self, value: Value, prior: &Value) -> Value {
        let is_same = self.shape.canonical(&value) == self.shape.canonical(prior);
        if is_same { prior.clone() } else { value }
    }
}

impl Shape {
    /// Explains why `text` is not a value of this type, if it is not.
    fn syntax_error(&self, text: &str) -> Option<String> {
        match self {
            Self::Size(_) if units::parse_size(text).is_none() => Some(format!(
                "`{text}` is not a size: write a whole number with B, KiB, MiB, GiB, TiB, KB, MB, \
                 GB or TB"
            )),
            Self::Choice(words) if !words.contains(&text) => {
                Some(format!("`{text}` is not one of: {}", words.join(", ")))
            }
            Self::ImageId if text.len() != 64 || !text.bytes().all(|it| it.is_ascii_hexdigit()) => {
                Some(format!(
                    "`{text}` is not an image id; to find an image by name, use \
                     `data.novacron_image.NAME.id`"
                ))
            }
            _ => None,
        }
    }

    /// Returns a form of `value` that is the same for all of its spellings.
    fn canonical(&self, value: &Value) -> Value {
        match (self, value) {
            (Self::Size(unit), Value::String(text)) => {
                units::parse_size(text).map_or(value.clone(), |bytes| bytes.div_ceil(*unit).into())
            }
            (Self::Duration, Value::String(text)) => units::canonical_durations(text).into(),
            (Self::Address, Value::String(text)) => units::canonical_address(text).into(),
            (Self::List(item), Value::Array(all)) => {
                all.iter().map(|it| item.canonical(it)).collect()
            }
            (Self::Set(item), Value::Array(all)) => {
                let mut all: Vec<Value> = all.iter().map(|it| item.canonical(it)).collect();
                all.sort_by_key(Value::to_string);
                all.into()
            }
            _ => value.clone(),
        }
    }

    fn attribute_type(&self) -> AttributeType {
        match self {
            Self::Number => AttributeType::Number,
            Self::Bool => AttributeType::Bool,
            Self::List(item) => AttributeType::List(Box::new(item.attribute_type())),
            Self::Set(item) => AttributeType::Set(Box::new(item.attribute_type())),
            Self::Map(item) => AttributeType::Map(Box::new(item.attribute_type())),
            _ => AttributeType::String,
        }
    }
}

/// Builds the schema of a block.
pub fn schema(fields: &[Field]) -> Block {
    let mut block = Block { description: "".into(), ..Block::default() };
    for field in fields {
        let nested = match field.shape {
            Shape::Section(inner) if field.presence == Presence::Required => {
                NestedBlock::Single(schema(inner))
            }
            Shape::Section(inner) => NestedBlock::Group(schema(inner)),
            Shape::OptionalBlock(inner) => NestedBlock::Optional(schema(inner)),
            Shape::Blocks(inner) => NestedBlock::List(schema(inner)),
            _ => {
                block.attributes.insert(field.name.to_owned(), attribute(field));
                continue;
            }
        };
        block.blocks.insert(field.name.to_owned(), nested);
    }
    block
}

fn attribute(field: &Field) -> Attribute {
    Attribute {
        attr_type: field.shape.attribute_type(),
        description: field.note.into(),
        constraint: match field.presence {
            Presence::Required => AttributeConstraint::Required,
            Presence::Optional if !field.is_kept => AttributeConstraint::Optional,
            Presence::Optional | Presence::Default(_) => AttributeConstraint::OptionalComputed,
            Presence::Output => AttributeConstraint::Computed,
        },
        sensitive: matches!(field.shape, Shape::Secret),
        deprecated: false,
    }
}

/// Returns the JSON pointer and the error of each malformed value in the block `config` at `pointer`.
pub fn validate(fields: &[Field], config: &Value, pointer: &str) -> Vec<(String, String)> {
    let validate_field = |field: &Field| {
        let (value, pointer) = (&config[field.name], format!("{pointer}/{}", field.name));
        match field.shape {
            Shape::Section(inner) => validate(inner, value, &pointer),
            Shape::OptionalBlock(inner) | Shape::Blocks(inner) => items(value)
                .enumerate()
                .flat_map(|(at, it)| validate(inner, it, &format!("{pointer}/{at}")))
                .collect(),
            shape => {
                let known = value.as_str().filter(|text| *text != UNKNOWN);
                Vec::from_iter(known.and_then(|text| Some((pointer, shape.syntax_error(text)?))))
            }
        }
    };
    fields.iter().flat_map(validate_field).collect()
}

/// Returns the state that `config` asks for. `prior` is null for a new object.
pub fn plan(fields: &[Field], config: &Value, prior: &Value) -> Value {
    if config == UNKNOWN {
        return config.clone();
    }
    let is_new = prior.is_null();
    let plan_field = |field: &Field| {
        let (config, prior) = (&config[field.name], &prior[field.name]);
        match field.shape {
            _ if field.presence == Presence::Output && is_new => UNKNOWN.into(),
            _ if field.presence == Presence::Output => prior.clone(),
            _ if field.is_kept && prior == IMPORTED => prior.clone(),
            _ if config == UNKNOWN => config.clone(),
            Shape::Section(inner) => plan(inner, config, prior),
            Shape::OptionalBlock(inner) | Shape::Blocks(inner) => {
                items(config).enumerate().map(|(at, it)| plan(inner, it, &prior[at])).collect()
            }
            _ => field.unless_equivalent(field.or_default(config), prior),
        }
    };
    fields.iter().map(|field| (field.name, plan_field(field))).collect()
}

/// Converts the API's `object` into state. `prior` is null for an import.
pub fn read(fields: &[Field], object: &Value, prior: &Value) -> Value {
    let is_import = prior.is_null();
    let read_field = |field: &Field| {
        let (value, prior) = (&object[field.name], &prior[field.name]);
        match (field.shape, value.as_u64()) {
            _ if field.is_kept && !is_import => prior.clone(),
            (Shape::Section(inner), _) => read(inner, value, prior),
            (Shape::OptionalBlock(_), _) if value.is_null() => json!([]),
            (Shape::OptionalBlock(inner), _) => json!([read(inner, value, &prior[0])]),
            (Shape::Blocks(inner), _) => {
                items(value).enumerate().map(|(at, it)| read(inner, it, &prior[at])).collect()
            }
            (Shape::Size(_), Some(bytes)) => {
                field.unless_equivalent(units::format_size(bytes).into(), prior)
            }
            _ => field.unless_equivalent(field.or_default(value), prior),
        }
    };
    fields.iter().map(|field| (field.name, read_field(field))).collect()
}

/// Writes `state` over the API's object `base`. Kept fields, and those that the table lacks, keep
/// their values.
pub fn write(fields: &[Field], state: &Value, base: &Value) -> Value {
    let mut object: Map<String, Value> = base.as_object().cloned().unwrap_or_default();
    for field in fields.iter().filter(|field| !field.is_kept || base.is_null()) {
        let (value, base) = (&state[field.name], &base[field.name]);
        let value = match field.shape {
            Shape::Section(inner) => write(inner, value, base),
            Shape::OptionalBlock(inner) => {
                value.get(0).map_or(Value::Null, |it| write(inner, it, base))
            }
            Shape::Blocks(inner) => items(value).map(|it| write(inner, it, &Value::Null)).collect(),
            // Another variant of the block, or an older cluster, would reject the field.
            _ if *value == field.or_default(&Value::Null) => Value::Null,
            _ => value.clone(),
        };
        match value {
            Value::Null => object.remove(field.name),
            value => object.insert(field.name.to_owned(), value),
        };
    }
    object.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    const DISK: &[Field] = &[required("size", Shape::Size(512)), flag("shared")];
    const FIELDS: &[Field] = &[
        required("memory", Shape::Size(1 << 20)),
        defaulted("policy", Shape::Duration, r#""keep""#),
        defaulted("addresses", Shape::Set(&Shape::Address), "[]"),
        optional("machine", Shape::Text),
        optional("disks", Shape::Blocks(DISK)),
    ];

    #[test]
    fn other_spellings_of_a_value_are_neither_drift_nor_a_change() {
        let config = json!({
            "memory": "1GB", "policy": "stop-after 120s", "disks": [{ "size": "1024 mib" }],
            "addresses": ["2001:DB8:0::1", "192.0.2.1"],
        });
        let object = json!({
            "memory": 954 << 20, "policy": "stop-after 2m", "disks": [{ "size": 1 << 30 }],
            "addresses": ["192.0.2.1", "2001:db8::1"],
        });
        let created = plan(FIELDS, &config, &Value::Null);
        assert_eq!(read(FIELDS, &object, &created), created);
        let imported = read(FIELDS, &object, &Value::Null);
        assert_eq!(imported["memory"], "954MiB");
        assert_eq!(plan(FIELDS, &config, &imported), imported);
    }

    #[test]
    fn an_omitted_attribute_returns_to_its_default() {
        let object = json!({ "memory": 1 << 30, "policy": "fence", "machine": "pc", "slot": 3 });
        let prior = read(FIELDS, &object, &Value::Null);
        let planned = plan(FIELDS, &json!({ "memory": "1GiB" }), &prior);
        assert_eq!(planned["policy"], "keep");
        let expected = json!({ "memory": "1GiB", "disks": [], "slot": 3 });
        assert_eq!(write(FIELDS, &planned, &object), expected);
    }
}
