//! Finds NaN and infinities in a value. `serde_json` writes them as null, and has no option against it.

use serde::{
    de::value::Error,
    ser::{self, Error as _, Serialize, Serializer},
};

type Result<T> = std::result::Result<T, Error>;

/// For the crates that write an application's value as JSON.
///
/// # Errors
/// The value has a number that is not finite, or cannot be serialized.
#[doc(hidden)]
pub fn check_finite<E: ser::Error>(value: &impl Serialize) -> std::result::Result<(), E> {
    value.serialize(CheckFinite).map_err(E::custom)
}

/// Writes nothing, and fails at a number that is not finite.
struct CheckFinite;

type Name = &'static str;

macro_rules! accept {
    ($output:ty = $value:expr; $($method:ident($($argument:ty),*))*) => {
        $(fn $method(self $(, _: $argument)*) -> Result<$output> {
            Ok($value)
        })*
    };
}

macro_rules! descend {
    ($receiver:ty; $($method:ident($($argument:ty),*))*) => {
        $(fn $method<T: Serialize + ?Sized>(self: $receiver, $(_: $argument,)* value: &T) -> Result<()> {
            value.serialize(CheckFinite)
        })*
    };
}

macro_rules! container {
    ($kind:ident: $($methods:tt)*) => {
        impl ser::$kind for CheckFinite {
            type Ok = ();
            type Error = Error;

            descend! { &mut Self; $($methods)* }
            accept! { () = (); end() }
        }
    };
}

container!(SerializeSeq: serialize_element());
container!(SerializeTuple: serialize_element());
container!(SerializeTupleStruct: serialize_field());
container!(SerializeTupleVariant: serialize_field());
container!(SerializeMap: serialize_key() serialize_value());
container!(SerializeStruct: serialize_field(Name));
container!(SerializeStructVariant: serialize_field(Name));

impl Serializer for CheckFinite {
    type Ok = ();
    type Error = Error;
    type SerializeSeq = Self;
    type SerializeTuple = Self;
    type SerializeTupleStruct = Self;
    type SerializeTupleVariant = Self;
    type SerializeMap = Self;
    type SerializeStruct = Self;
    type SerializeStructVariant = Self;

    fn serialize_f64(self, number: f64) -> Result<()> {
        if number.is_finite() { Ok(()) } else { Err(Error::custom(format!("{number} is not a finite number"))) }
    }

    fn serialize_f32(self, number: f32) -> Result<()> {
        self.serialize_f64(number.into())
    }

    accept! { () = ();
        serialize_i8(i8) serialize_i16(i16) serialize_i32(i32) serialize_i64(i64) serialize_i128(i128)
        serialize_u8(u8) serialize_u16(u16) serialize_u32(u32) serialize_u64(u64) serialize_u128(u128)
        serialize_bool(bool) serialize_char(char) serialize_str(&str) serialize_bytes(&[u8])
        serialize_none() serialize_unit() serialize_unit_struct(Name) serialize_unit_variant(Name, u32, Name)
    }

    accept! { Self = Self;
        serialize_seq(Option<usize>) serialize_map(Option<usize>) serialize_tuple(usize)
        serialize_tuple_struct(Name, usize) serialize_tuple_variant(Name, u32, Name, usize)
        serialize_struct(Name, usize) serialize_struct_variant(Name, u32, Name, usize)
    }

    descend! { Self; serialize_some() serialize_newtype_struct(Name) serialize_newtype_variant(Name, u32, Name) }
}
