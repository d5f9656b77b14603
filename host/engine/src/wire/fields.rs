//! Parses JSON records in append requests and in exports.
//!
//! Requests are read as Go's `encoding/json` would read them. Exports are read strictly, because they have no
//! checksums. The parameter `EXPORT` selects the rules.

use std::fmt;

use base64::{
    DecodeError, Engine as _, alphabet,
    engine::general_purpose::{GeneralPurpose, GeneralPurposeConfig, STANDARD},
};
use proglog::{GapCause, Header, Offset, Producer};
use serde::{
    Deserialize, Deserializer,
    de::{self, MapAccess, Visitor, value::MapAccessDeserializer},
};

use super::posted::{Fields, Object, PostedRecord, WholeNumber};

/// Declares a struct with the fields of a record plus the given extra fields. This is a macro because `serde(flatten)`
/// would buffer the input and lose the position of a parse error.
macro_rules! record_fields {
    ($name:ident, EXPORT = $export:literal, value: $value:ty, $($field:ident: $type:ty,)*) => {
        #[derive(Deserialize)]
        #[serde(deny_unknown_fields)]
        pub struct $name {
            offset: Option<Number<$export>>,
            timestamp_ms: Option<Number<$export>>,
            appended_ms: Option<Number<$export>>,
            key: Option<Base64<$export>>,
            value: $value,
            headers: Option<Vec<Nested<HeaderFields<$export>, $export>>>,
            producer: Option<Nested<ProducerFields<$export>, $export>>,
            /// Accepted but ignored: the author comes from the `:user` header.
            #[serde(rename = "user")]
            _user: Option<de::IgnoredAny>,
            $(pub $field: Option<$type>,)*
        }

        impl $name {
            pub fn offset(&self) -> Option<Offset> {
                self.offset.as_ref().map(|offset| Offset(offset.0))
            }

            /// Returns the record without its offset, or a message that says why it is invalid.
            pub fn into_record(self) -> Result<PostedRecord, String> {
                let value: Option<Base64<$export>> = self.value.into();
                let headers = self.headers.into_iter().flatten();
                Ok(PostedRecord {
                    value: value.ok_or("it has no `value`")?.0,
                    key: self.key.unwrap_or_default().0,
                    headers: headers.map(|it| it.0.check()).collect::<Result<_, _>>()?,
                    timestamp_ms: self.timestamp_ms.map(|ms| ms.0),
                    producer: self.producer.map(|it| it.0.check()).transpose()?,
                    appended_ms: self.appended_ms.map(|ms| ms.0),
                })
            }
        }
    };
}

// A request may have `offset`, `appended_ms` and `user`, so that a record can be posted as the server returned it.
record_fields! { RequestFields, EXPORT = false, value: Base64<false>, }

record_fields! {
    ExportFields, EXPORT = true,
    value: Option<Base64<true>>,
    batch_remaining: u32,
    batch_records: u32,
    gap: GapFields,
    damaged: DamagedFields,
    export_begin: Offset,
    export_end: Offset,
    removed_effects: Vec<serde_json::Value>,
}

impl ExportFields {
    pub fn has_value(&self) -> bool {
        self.value.is_some()
    }

    /// Returns whether the line contains at least one record field.
    pub fn is_record(&self) -> bool {
        let numbers = [&self.offset, &self.timestamp_ms, &self.appended_ms];
        numbers.into_iter().any(Option::is_some)
            || (self.key.is_some() || self.value.is_some())
            || (self.headers.is_some() || self.producer.is_some())
            || self.batch_remaining.or(self.batch_records).is_some()
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GapFields {
    pub first: Offset,
    pub last: Offset,
    pub cause: GapCause,
}

#[derive(Deserialize)]
pub struct DamagedFields {
    pub first: Offset,
    pub last: Offset,
}

impl<'de> Deserialize<'de> for PostedRecord {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct TextOrObject;
        impl<'de> Visitor<'de> for TextOrObject {
            type Value = PostedRecord;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a record: an object with `value`, or the value alone as base64")
            }

            fn visit_str<E: de::Error>(self, text: &str) -> Result<PostedRecord, E> {
                decode(text, false).map(PostedRecord::from)
            }

            fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<PostedRecord, A::Error> {
                let fields = RequestFields::deserialize(MapAccessDeserializer::new(map))?;
                fields.into_record().map_err(de::Error::custom)
            }
        }
        deserializer.deserialize_any(TextOrObject)
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct HeaderFields<const EXPORT: bool> {
    name: String,
    value: Option<Base64<EXPORT>>,
}

impl<const EXPORT: bool> HeaderFields<EXPORT> {
    fn check(self) -> Result<Header, String> {
        match self.value {
            None if EXPORT => Err("missing field `value` in a header".to_owned()),
            value => Ok(Header::new(self.name, value.unwrap_or_default().0)),
        }
    }
}

impl<const EXPORT: bool> Fields for HeaderFields<EXPORT> {
    const EXPECTED: &'static str = "a header: an object with `name` and `value`";
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ProducerFields<const EXPORT: bool> {
    id: Base64<EXPORT>,
    sequence: Number<EXPORT>,
}

impl<const EXPORT: bool> ProducerFields<EXPORT> {
    fn check(self) -> Result<(Vec<u8>, u64), String> {
        const MAX: usize = Producer::ID_BYTES_MAX;
        match self.id.0.len() {
            1..=MAX => Ok((self.id.0, self.sequence.0)),
            bytes => Err(format!(
                "the `id` of a `producer` has {bytes} bytes; it must have 1 to {MAX}"
            )),
        }
    }
}

impl<const EXPORT: bool> Fields for ProducerFields<EXPORT> {
    const EXPECTED: &'static str = "a producer: an object with `id` and `sequence`";
}

/// A nested JSON object. An export may also give it as an array of field values.
struct Nested<T, const EXPORT: bool>(T);

impl<'de, T: Deserialize<'de> + Fields, const EXPORT: bool> Deserialize<'de> for Nested<T, EXPORT> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        match EXPORT {
            true => T::deserialize(deserializer).map(Self),
            false => Object::deserialize(deserializer).map(|it| Self(it.0)),
        }
    }
}

/// A whole number. In a request, it may be written as `7.0`.
struct Number<const EXPORT: bool>(u64);

impl<'de, const EXPORT: bool> Deserialize<'de> for Number<EXPORT> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        match EXPORT {
            true => u64::deserialize(deserializer).map(Self),
            false => WholeNumber::deserialize(deserializer).map(|it| Self(it.0)),
        }
    }
}

/// Bytes in base64. In a request, `null` means no bytes, because Go encodes a nil slice as `null`.
#[derive(Default)]
struct Base64<const EXPORT: bool>(Vec<u8>);

impl<'de, const EXPORT: bool> Deserialize<'de> for Base64<EXPORT> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(Self::default())
    }
}

impl<const EXPORT: bool> Visitor<'_> for Base64<EXPORT> {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a string of base64")
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<Self, E> {
        decode(text, EXPORT).map(Self)
    }

    fn visit_unit<E: de::Error>(self) -> Result<Self, E> {
        match EXPORT {
            true => Err(E::invalid_type(de::Unexpected::Unit, &self)),
            false => Ok(self),
        }
    }
}

/// Decodes padded base64. Unless `is_strict`, ignores line breaks and unused trailing bits, like Go's
/// `base64.StdEncoding`.
fn decode<E: de::Error>(text: &str, is_strict: bool) -> Result<Vec<u8>, E> {
    const GO_STANDARD: GeneralPurpose = GeneralPurpose::new(
        &alphabet::STANDARD,
        GeneralPurposeConfig::new().with_decode_allow_trailing_bits(true),
    );
    let decoded = match is_strict {
        true => STANDARD.decode(text),
        // Strip line breaks only after a failure: they are rare, and searching for them is slower than decoding.
        false => (GO_STANDARD.decode(text))
            .or_else(|_| GO_STANDARD.decode(text.replace(['\r', '\n'], ""))),
    };
    decoded.map_err(|error| {
        let what = match error {
            DecodeError::InvalidByte(at, byte) => {
                format!("unexpected '{}' at character {at}", byte.escape_ascii())
            }
            DecodeError::InvalidPadding => "the = padding is missing or wrong".to_owned(),
            DecodeError::InvalidLength(length) => {
                format!("invalid length of {length} characters")
            }
            DecodeError::InvalidLastSymbol { .. } => error.to_string(),
        };
        E::custom(format_args!(
            "not standard base64 (A-Z a-z 0-9 + / padded with = to a multiple of 4): {what}"
        ))
    })
}
