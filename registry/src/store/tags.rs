//! Explicit tags for enums that are stored or sent between nodes. Pure.
//!
//! A derived `Serialize` numbers variants by position, so removing or moving one silently changes the meaning of stored bytes.
//! [`tags!`] writes the same postcard encoding (a varint tag, then the fields in order) from a table instead.

use std::{fmt, marker::PhantomData};

use serde::{
    Deserialize, Deserializer,
    de::{Error, SeqAccess, Visitor},
};

/// Upper bound on the elements of an encoded enum variant: its tag plus its fields.
const ELEMENTS_MAX: usize = 16;

/// An enum that is decoded by its tag.
pub(crate) trait TaggedEnum: Sized {
    /// Reads the fields of the variant with this tag.
    fn read_variant<'de, A: SeqAccess<'de>>(tag: u32, fields: &mut A) -> Result<Self, A::Error>;
}

/// Reads the next field of a variant.
pub(crate) fn read_variant_field<'de, T: Deserialize<'de>, A: SeqAccess<'de>>(fields: &mut A) -> Result<T, A::Error> {
    fields.next_element()?.ok_or_else(|| A::Error::custom("missing field"))
}

/// Reads a tag and its variant.
pub(crate) fn deserialize_tagged<'de, T: TaggedEnum, D: Deserializer<'de>>(from: D) -> Result<T, D::Error> {
    from.deserialize_tuple(ELEMENTS_MAX, VariantVisitor(PhantomData))
}

struct VariantVisitor<T>(PhantomData<T>);

impl<'de, T: TaggedEnum> Visitor<'de> for VariantVisitor<T> {
    type Value = T;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a tag and the fields of its variant")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut fields: A) -> Result<T, A::Error> {
        T::read_variant(read_variant_field(&mut fields)?, &mut fields)
    }
}

/// Implements `Serialize` and `Deserialize` from a table of `tag => Variant`, with the fields in their stored order.
///
/// A missing variant or field, or a tag that is used twice, does not compile. Never change or reuse a tag.
macro_rules! tags {
    ($name:ty { $($tag:literal => $variant:ident $(($value:ident))? $({ $($field:ident),* })?,)* }) => {
        impl serde::Serialize for $name {
            fn serialize<S: serde::Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
                match self {
                    $(Self::$variant $(($value))? $({ $($field),* })? => {
                        let tag: u32 = $tag;
                        serde::Serialize::serialize(&(tag, $($value,)? $($($field,)*)?), to)
                    })*
                }
            }
        }

        impl $crate::store::tags::TaggedEnum for $name {
            #[deny(unreachable_patterns)]
            fn read_variant<'de, A: serde::de::SeqAccess<'de>>(tag: u32, _fields: &mut A) -> Result<Self, A::Error> {
                match tag {
                    $($tag => {
                        $(let $value = $crate::store::tags::read_variant_field(_fields)?;)?
                        $($(let $field = $crate::store::tags::read_variant_field(_fields)?;)*)?
                        Ok(Self::$variant $(($value))? $({ $($field),* })?)
                    })*
                    _ => Err(serde::de::Error::custom("unknown tag")),
                }
            }
        }

        impl<'de> serde::Deserialize<'de> for $name {
            fn deserialize<D: serde::Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
                $crate::store::tags::deserialize_tagged(from)
            }
        }
    };
}
pub(crate) use tags;
