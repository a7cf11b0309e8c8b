//! Serde support for IDs as strings, without intermediate copies, because log entries and catalog records contain many
//! IDs. Deterministic, no I/O.

use std::{fmt, marker::PhantomData, str::FromStr};

use serde::{Deserializer, de};

/// Deserializes a string with the type's `FromStr`.
pub(crate) fn deserialize_from_str<'de, T: FromStr<Err: fmt::Display>, D: Deserializer<'de>>(
    from: D,
) -> Result<T, D::Error> {
    struct FromStrVisitor<T>(PhantomData<T>);

    impl<T: FromStr<Err: fmt::Display>> de::Visitor<'_> for FromStrVisitor<T> {
        type Value = T;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("a string")
        }

        fn visit_str<E: de::Error>(self, text: &str) -> Result<T, E> {
            text.parse().map_err(E::custom)
        }
    }

    from.deserialize_str(FromStrVisitor(PhantomData))
}

/// Implements parsing, formatting and serde for an ID that has `parse` and `as_str`.
macro_rules! string_id {
    ($name:ident, $error:ty) => {
        impl std::str::FromStr for $name {
            type Err = $error;
            fn from_str(text: &str) -> Result<Self, $error> {
                Self::parse(text)
            }
        }

        impl From<$name> for String {
            fn from(id: $name) -> Self {
                id.as_str().to_owned()
            }
        }

        impl std::fmt::Display for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str(self.as_str())
            }
        }

        impl std::fmt::Debug for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str(self.as_str())
            }
        }

        impl serde::Serialize for $name {
            fn serialize<S: serde::Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
                to.serialize_str(self.as_str())
            }
        }

        $crate::names::serde_str::from_text!($name);
    };
}
pub(crate) use string_id;

/// Implements `Deserialize` with `FromStr`.
macro_rules! from_text {
    ($name:ident) => {
        impl<'de> serde::Deserialize<'de> for $name {
            fn deserialize<D: serde::Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
                $crate::names::serde_str::deserialize_from_str(from)
            }
        }
    };
}
pub(crate) use from_text;

#[cfg(test)]
mod tests {
    use crate::{model::ServiceName, spiffe::SpiffeId};

    #[test]
    fn id_serializes_as_string_and_is_validated() {
        let name: ServiceName = "pay.shop".parse().unwrap();
        assert_eq!(serde_json::to_string(&name).unwrap(), "\"pay.shop\"");
        assert_eq!(serde_json::from_str::<ServiceName>("\"pay.shop\"").unwrap(), name);
        let bytes = postcard::to_vec(&name).unwrap();
        assert_eq!(bytes, postcard::to_vec("pay.shop").unwrap());
        assert_eq!(postcard::from_bytes::<ServiceName>(&bytes).unwrap(), name);
        let error = serde_json::from_str::<ServiceName>("\"pay\"").unwrap_err();
        assert!(error.to_string().contains("has no namespace"), "{error}");
        assert!(serde_json::from_str::<SpiffeId>("\"http://eu\"").is_err());
    }
}
