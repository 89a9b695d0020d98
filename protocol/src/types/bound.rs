//! Bounds on single fields. One declaration gives both the check and the field's JSON Schema.

use std::collections::{BTreeMap, BTreeSet};

use super::local_name::LocalName;
use super::name::Labels;
use super::spec_error::SpecError;
use super::unit::{Bitrate, ByteCount, Millis, VcpuCount};

/// What one field may hold.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Bound {
    /// Limits on a number in its base unit, or on the length of a list or, in characters, of a text.
    pub min: u64,
    pub max: u64,
    /// Whether a text must not contain control characters.
    pub is_printable: bool,
    /// A regular expression for the whole text. This and the following keywords of JSON Schema only
    /// describe what the field's parser accepts. For a duration, it matches the other allowed words.
    pub pattern: Option<&'static str>,
    pub format: Option<&'static str>,
    /// A regular expression for the keys of a map.
    pub keys: Option<&'static str>,
    /// A value that is refused although it has the right form.
    pub except: Option<&'static str>,
}

/// A [`Bound`] and its place in the API's schemas.
#[derive(Debug, Clone, Copy)]
pub struct FieldBound {
    pub schema: &'static str,
    pub field: &'static str,
    /// Whether the limits apply to each item of a list. A pattern or format always does.
    pub is_for_items: bool,
    pub bound: Bound,
}

/// No bound.
pub const ANY: Bound = Bound {
    min: 0,
    max: u64::MAX,
    is_printable: false,
    pattern: None,
    format: None,
    keys: None,
    except: None,
};

/// Bounds a number, or the length of a list or text.
pub fn between(min: impl Quantity, max: impl Quantity) -> Bound {
    Bound { min: min.amount(), max: max.amount(), ..ANY }
}

/// Bounds the length of a text without control characters.
pub fn line(min: usize, max: usize) -> Bound {
    Bound { is_printable: true, ..between(min, max) }
}

impl Bound {
    #[must_use]
    pub fn pattern(self, pattern: &'static str) -> Self {
        Self { pattern: Some(pattern), ..self }
    }

    #[must_use]
    pub fn format(self, format: &'static str) -> Self {
        Self { format: Some(format), ..self }
    }

    fn check_length(&self, len: usize, unit: &str) -> Option<String> {
        (!(self.min..=self.max).contains(&(len as u64))).then(|| match (self.min, self.max) {
            (0, max) => format!("must have at most {max} {unit}"),
            (1, u64::MAX) => "must not be empty".to_owned(),
            (min, max) => format!("must have {min} to {max} {unit}"),
        })
    }
}

/// A number, possibly with a unit.
pub trait Quantity: Copy {
    /// The value in the base unit.
    fn amount(self) -> u64;
}

/// A type of field that a [`Bound`] can limit.
pub trait Limited {
    /// Says how the value breaks `bound`, if it does.
    fn breach(&self, bound: &Bound) -> Option<String>;
}

macro_rules! quantities {
    ($($type:ty: $amount:expr, $show:expr;)*) => {$(
        impl Quantity for $type {
            fn amount(self) -> u64 {
                $amount(self)
            }
        }

        impl Limited for $type {
            fn breach(&self, &Bound { min, max, .. }: &Bound) -> Option<String> {
                let is_within = (min..=max).contains(&self.amount());
                (!is_within).then(|| format!("must be {} to {}, not {self}", $show(min), $show(max)))
            }
        }
    )*};
}

quantities! {
    u8: u64::from, u64::from;
    u16: u64::from, u64::from;
    u32: u64::from, u64::from;
    u64: u64::from, u64::from;
    i32: |literal: i32| u64::from(literal.unsigned_abs()), u64::from;
    usize: |len| len as u64, u64::from;
    VcpuCount: |count: VcpuCount| u64::from(count.0), u64::from;
    ByteCount: |size: ByteCount| size.0, ByteCount;
    Millis: |time: Millis| time.0, Millis;
    Bitrate: |rate: Bitrate| rate.0, Bitrate;
}

impl Limited for str {
    fn breach(&self, bound: &Bound) -> Option<String> {
        let has_control = bound.is_printable && self.contains(char::is_control);
        let control = has_control.then(|| "must not contain control characters".to_owned());
        bound.check_length(self.chars().count(), "characters").or(control)
    }
}

impl Limited for String {
    fn breach(&self, bound: &Bound) -> Option<String> {
        self.as_str().breach(bound)
    }
}

impl Limited for LocalName {
    fn breach(&self, bound: &Bound) -> Option<String> {
        self.as_str().breach(bound)
    }
}

impl Limited for Labels {
    fn breach(&self, bound: &Bound) -> Option<String> {
        bound.check_length(self.iter().count(), "labels")
    }
}

impl<T> Limited for Vec<T> {
    fn breach(&self, bound: &Bound) -> Option<String> {
        bound.check_length(self.len(), "entries")
    }
}

impl<T> Limited for BTreeSet<T> {
    fn breach(&self, bound: &Bound) -> Option<String> {
        bound.check_length(self.len(), "entries")
    }
}

impl<K, V> Limited for BTreeMap<K, V> {
    fn breach(&self, bound: &Bound) -> Option<String> {
        bound.check_length(self.len(), "entries")
    }
}

impl<T: Limited> Limited for Option<T> {
    fn breach(&self, bound: &Bound) -> Option<String> {
        self.as_ref()?.breach(bound)
    }
}

/// A type whose fields have bounds. [`bounds!`](crate::bounds) implements it.
pub trait Bounded {
    /// Lists the fields that break their bounds, including those of nested objects.
    fn breaches(&self) -> Vec<SpecError>;

    /// Returns the path of the first field that breaks its bound, and how.
    fn first_breach(&self) -> Option<(String, String)> {
        self.breaches().into_iter().next().map(|SpecError { field, message }| (field, message))
    }
}

impl<T: Bounded> Bounded for Option<T> {
    fn breaches(&self) -> Vec<SpecError> {
        self.as_ref().map(T::breaches).unwrap_or_default()
    }
}

impl<T: Bounded> Bounded for Box<T> {
    fn breaches(&self) -> Vec<SpecError> {
        T::breaches(self)
    }
}

impl<T: Bounded> Bounded for Vec<T> {
    fn breaches(&self) -> Vec<SpecError> {
        let within = |(at, item): (usize, &T)| {
            item.breaches().into_iter().map(move |error| error.within(at))
        };
        self.iter().enumerate().flat_map(within).collect()
    }
}

/// Implements [`Bounded`] from a table, and defines `fn declared() -> Vec<FieldBound>`.
///
/// An entry is `Type { field: bound, .. }`, then any of these sections in this order, then `;`:
///
/// - `each { field: bound, .. }` bounds the items of lists.
/// - `parsed { field: bound, .. }` describes fields that a parser checks.
/// - `nested [field, ..]` names the fields that are themselves [`Bounded`].
///
/// `field in Variant` is a field of an enum, and `field as "name"` one that serde renames.
#[macro_export]
macro_rules! bounds {
    ($($type:ident
        { $($field:ident $(in $variant:ident)? $(as $name:literal)?: $bound:expr),* $(,)? }
        $(each { $($list:ident $(in $list_variant:ident)?: $item_bound:expr),* $(,)? })?
        $(parsed { $($text:ident $(in $text_variant:ident)?: $syntax:expr),* $(,)? })?
        $(nested [$($nested:ident),*])?;
    )*) => {
        $(impl $crate::types::bound::Bounded for $type {
            #[allow(irrefutable_let_patterns, unused_mut, unused_imports)]
            fn breaches(&self) -> Vec<$crate::SpecError> {
                use $crate::types::bound::Limited as _;
                let mut errors = Vec::new();
                $(if let Self $(::$variant)? { $field, .. } = self {
                    let field = [$($name,)? stringify!($field)][0];
                    errors.extend($field.breach(&$bound).map(|text| $crate::SpecError::new(field, text)));
                })*
                $($(if let Self $(::$list_variant)? { $list, .. } = self {
                    for (at, item) in $list.iter().enumerate() {
                        let error = |text| $crate::SpecError::new(at, text).within(stringify!($list));
                        errors.extend(item.breach(&$item_bound).map(error));
                    }
                })*)?
                // This only makes the compiler check the names.
                $($(#[allow(clippy::unneeded_wildcard_pattern)] let _ = matches!(self, Self $(::$text_variant)? { $text: _, .. });)*)?
                $($(errors.extend(self.$nested.breaches().into_iter().map(|error| error.within(stringify!($nested))));)*)?
                errors
            }
        })*

        /// Lists the bounds of all fields, for the OpenAPI document.
        pub fn declared() -> Vec<$crate::types::bound::FieldBound> {
            let entry = |schema, field, is_for_items, bound| $crate::types::bound::FieldBound { schema, field, is_for_items, bound };
            vec![$(
                $(entry(stringify!($type), [$($name,)? stringify!($field)][0], false, $bound),)*
                $($(entry(stringify!($type), stringify!($list), true, $item_bound),)*)?
                $($(entry(stringify!($type), stringify!($text), false, $syntax),)*)?
            )*]
        }
    };
}
