//! A record read from JSON, and helper types for parsing requests.

use std::{fmt, marker::PhantomData};

use proglog::{Header, NewRecord};
use serde::{
    Deserialize, Deserializer,
    de::{self, MapAccess, Visitor, value::MapAccessDeserializer},
};

/// A record to append: `"<base64>"` or an object.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct PostedRecord {
    pub value: Vec<u8>,
    pub key: Vec<u8>,
    pub headers: Vec<Header>,
    pub timestamp_ms: Option<u64>,
    pub producer: Option<(Vec<u8>, u64)>,
    /// For a copied record: when the original was appended, in milliseconds since 1970.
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

/// Describes the expected object in error messages.
pub trait Fields {
    const EXPECTED: &'static str;
}

/// Deserializes `T` only from a JSON object. Serde's derived code would also accept an array of field values.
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

pub const WHOLE_NUMBER: &str = "a whole number from 0 to 18446744073709551615";

/// A `u64` that reports the accepted range when deserialization fails.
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

            /// Accepts floats without a fraction, because some programs write whole numbers as `7.0`.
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
