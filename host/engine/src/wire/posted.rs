//! Records that clients send as JSON.

use std::{fmt, marker::PhantomData};

use base64::{
    DecodeError, Engine as _, alphabet,
    engine::general_purpose::{GeneralPurpose, GeneralPurposeConfig},
};
use proglog::{Header, NewRecord, Producer};
use serde::{
    Deserialize, Deserializer,
    de::{self, MapAccess, Visitor, value::MapAccessDeserializer},
};

/// A record to append: `"<base64>"` or an object.
#[derive(Debug, Default)]
pub struct PostedRecord {
    pub value: Vec<u8>,
    pub key: Vec<u8>,
    pub headers: Vec<Header>,
    pub timestamp_ms: Option<u64>,
    pub producer: Option<(Vec<u8>, u64)>,
    /// When another log got the record that this is a copy of.
    pub appended_ms: Option<u64>,
}

impl From<Vec<u8>> for PostedRecord {
    fn from(value: Vec<u8>) -> Self {
        Self {
            value,
            ..Self::default()
        }
    }
}

impl PostedRecord {
    pub fn as_new_record(&self) -> NewRecord<'_> {
        let mut record = NewRecord::new(&self.value)
            .key(&self.key)
            .headers(&self.headers);
        if let Some((id, sequence)) = &self.producer {
            record = record.producer(id, *sequence);
        }
        record.timestamp_ms = self.timestamp_ms;
        record.appended_ms = self.appended_ms;
        record
    }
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
                Ok(PostedRecord {
                    value: decode(text)?,
                    ..PostedRecord::default()
                })
            }

            fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<PostedRecord, A::Error> {
                let fields = RecordFields::deserialize(MapAccessDeserializer::new(map))?;
                let headers = fields.headers.unwrap_or_default().into_iter();
                if let Some(Object(ProducerFields { id, .. })) = &fields.producer
                    && !(1..=Producer::ID_BYTES_MAX).contains(&id.0.len())
                {
                    return Err(de::Error::custom(format_args!(
                        "the `id` of a `producer` has {} bytes; it must have 1 to {}",
                        id.0.len(),
                        Producer::ID_BYTES_MAX
                    )));
                }
                Ok(PostedRecord {
                    value: fields.value.0,
                    key: fields.key.0,
                    headers: headers
                        .map(|Object(h)| Header::new(h.name, h.value.0))
                        .collect(),
                    timestamp_ms: fields.timestamp_ms.map(|ms| ms.0),
                    producer: fields.producer.map(|Object(p)| (p.id.0, p.sequence.0)),
                    appended_ms: fields.appended_ms.map(|ms| ms.0),
                })
            }
        }
        deserializer.deserialize_any(TextOrObject)
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RecordFields {
    value: Base64,
    #[serde(default)]
    key: Base64,
    headers: Option<Vec<Object<HeaderFields>>>,
    timestamp_ms: Option<WholeNumber>,
    producer: Option<Object<ProducerFields>>,
    /// Ignored, because the log assigns offsets. Programs that use the book's `Record` send it, and the book's log
    /// ignores it too.
    #[serde(rename = "offset")]
    _offset: Option<WholeNumber>,
    /// Counts only for copies. Accepted always, so that a record can be posted in the form in which the server returned
    /// it.
    appended_ms: Option<WholeNumber>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct HeaderFields {
    name: String,
    #[serde(default)]
    value: Base64,
}

impl Fields for HeaderFields {
    const EXPECTED: &'static str = "a header: an object with `name` and `value`";
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ProducerFields {
    id: Base64,
    sequence: WholeNumber,
}

impl Fields for ProducerFields {
    const EXPECTED: &'static str = "a producer: an object with `id` and `sequence`";
}

/// Describes the object that a type is read from.
pub trait Fields {
    const EXPECTED: &'static str;
}

/// Reads `T` only from an object. The code that serde derives also accepts an array of the fields' values.
pub struct Object<T>(pub T);

impl<'de, T: Deserialize<'de> + Fields> Deserialize<'de> for Object<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct ObjectOnly<T>(PhantomData<T>);
        impl<'de, T: Deserialize<'de> + Fields> Visitor<'de> for ObjectOnly<T> {
            type Value = Object<T>;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(T::EXPECTED)
            }

            fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Object<T>, A::Error> {
                T::deserialize(MapAccessDeserializer::new(map)).map(Object)
            }
        }
        deserializer.deserialize_map(ObjectOnly(PhantomData))
    }
}

/// Bytes in base64. `null` means no bytes, because Go encodes a nil slice as `null`.
#[derive(Default)]
struct Base64(Vec<u8>);

impl<'de> Deserialize<'de> for Base64 {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Text;
        impl Visitor<'_> for Text {
            type Value = Base64;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a string of base64")
            }

            fn visit_str<E: de::Error>(self, text: &str) -> Result<Base64, E> {
                decode(text).map(Base64)
            }

            fn visit_unit<E: de::Error>(self) -> Result<Base64, E> {
                Ok(Base64::default())
            }
        }
        deserializer.deserialize_any(Text)
    }
}

/// Decodes base64 like Go's `base64.StdEncoding`: requires padding, ignores spare bits at the end, and skips line
/// breaks.
fn decode<E: de::Error>(text: &str) -> Result<Vec<u8>, E> {
    const GO_STANDARD: GeneralPurpose = GeneralPurpose::new(
        &alphabet::STANDARD,
        GeneralPurposeConfig::new().with_decode_allow_trailing_bits(true),
    );
    let decoded = if text.contains(['\r', '\n']) {
        GO_STANDARD.decode(text.replace(['\r', '\n'], ""))
    } else {
        GO_STANDARD.decode(text)
    };
    decoded.map_err(|error| {
        let what = match error {
            DecodeError::InvalidByte(at, byte) => {
                format!("unexpected '{}' at character {at}", byte.escape_ascii())
            }
            DecodeError::InvalidPadding => "the = padding is missing or wrong".to_owned(),
            DecodeError::InvalidLength(length) => {
                format!("a length of {length} characters is not possible")
            }
            DecodeError::InvalidLastSymbol { .. } => error.to_string(),
        };
        E::custom(format_args!(
            "not standard base64 (A-Z a-z 0-9 + / padded with = to a multiple of 4): {what}"
        ))
    })
}

pub const WHOLE_NUMBER: &str = "a whole number from 0 to 18446744073709551615";

/// A `u64` whose error message names the accepted range.
#[derive(Debug)]
pub struct WholeNumber(pub u64);

impl<'de> Deserialize<'de> for WholeNumber {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Number;
        impl Visitor<'_> for Number {
            type Value = WholeNumber;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(WHOLE_NUMBER)
            }

            fn visit_u64<E: de::Error>(self, number: u64) -> Result<WholeNumber, E> {
                Ok(WholeNumber(number))
            }

            /// Some programs write whole numbers as `7.0`.
            fn visit_f64<E: de::Error>(self, number: f64) -> Result<WholeNumber, E> {
                const EXACT_MAX: f64 = 9_007_199_254_740_992.0;
                if number.fract() != 0.0 || !(0.0..=EXACT_MAX).contains(&number) {
                    return Err(E::invalid_type(de::Unexpected::Float(number), &self));
                }
                #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss)]
                Ok(WholeNumber(number as u64))
            }
        }
        deserializer.deserialize_any(Number)
    }
}
