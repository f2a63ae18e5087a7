//! Macros for request and response bodies. Each struct is declared once, with its encoder or parser and its
//! JSON schema.

use serde_json::{Map, Value, json};

use crate::admin::SessionId;
use crate::shm::FixedStr;

/// Type with a JSON schema.
pub(in crate::api) trait Schema {
    /// Returns the JSON schema.
    fn schema() -> Value;

    /// True if an object may omit a field of this type.
    const OPTIONAL: bool = false;
}

macro_rules! plain {
    ($($type:ty => $schema:tt,)*) => {
        $(impl Schema for $type {
            fn schema() -> Value {
                json!($schema)
            }
        })*
    };
}

plain! {
    bool => {"type": "boolean"},
    u16 => {"type": "integer", "minimum": 0},
    u32 => {"type": "integer", "minimum": 0},
    u64 => {"type": "integer", "minimum": 0},
    usize => {"type": "integer", "minimum": 0},
    i32 => {"type": "integer"},
    i64 => {"type": "integer"},
    f64 => {"type": "number"},
    String => {"type": "string"},
    &'static str => {"type": "string"},
}

impl<const N: usize> Schema for FixedStr<N> {
    fn schema() -> Value {
        String::schema()
    }
}

impl Schema for SessionId {
    fn schema() -> Value {
        String::schema()
    }
}

impl<T: Schema> Schema for Option<T> {
    fn schema() -> Value {
        let mut schema = T::schema();
        let kind = schema.get("type").cloned().unwrap_or(Value::Null);
        if let Some(object) = schema.as_object_mut() {
            object.insert("type".to_owned(), json!([kind, "null"]));
            if let Some(words) = object.get_mut("enum").and_then(Value::as_array_mut) {
                words.push(Value::Null);
            }
        }
        schema
    }

    const OPTIONAL: bool = true;
}

impl<T: Schema> Schema for Vec<T> {
    fn schema() -> Value {
        json!({"type": "array", "items": T::schema()})
    }
}

/// Returns the schema of an object. `required` lists the fields that are always present.
pub(in crate::api) fn object(
    about: &str,
    properties: Vec<(&str, Value, String)>,
    required: &[&str],
) -> Value {
    let mut map = Map::new();
    for (name, mut schema, about) in properties {
        if let (Some(object), false) = (schema.as_object_mut(), about.is_empty()) {
            object.insert("description".to_owned(), Value::String(about));
        }
        map.insert(name.to_owned(), schema);
    }
    let mut object = json!({"type": "object", "description": about, "properties": map});
    if let (Some(object), false) = (object.as_object_mut(), required.is_empty()) {
        object.insert("required".to_owned(), json!(required));
    }
    object
}

/// Joins the lines of a doc comment.
pub(in crate::api) fn text(lines: &[&str]) -> String {
    lines.iter().map(|line| line.trim()).collect::<Vec<_>>().join(" ")
}

/// Implements schema and encoder for a response struct declared elsewhere. Each field has the type that it is
/// encoded as.
macro_rules! described {
    ($($(#[doc = $about:literal])* $answer:ty {
        $($(#[doc = $field_about:literal])* $field:ident: $type:ty,)*
    })*) => {$(
        impl $crate::api::rest::schema::Schema for $answer {
            fn schema() -> serde_json::Value {
                let properties = vec![$((
                    stringify!($field),
                    <$type as $crate::api::rest::schema::Schema>::schema(),
                    $crate::api::rest::schema::text(&[$($field_about),*]),
                )),*];
                let about = $crate::api::rest::schema::text(&[$($about),*]);
                $crate::api::rest::schema::object(&about, properties, &[$(stringify!($field)),*])
            }
        }

        impl $crate::api::json::Json for $answer {
            fn put(&self, out: &mut String) {
                $crate::api::json::object!(out, self, $($field)*);
            }
        }
    )*};
}

/// Declares a response body. All fields are always present.
macro_rules! answer {
    ($($(#[doc = $about:literal])* $vis:vis struct $name:ident {
        $($(#[doc = $field_about:literal])* pub $field:ident: $type:ty,)*
    })*) => {$(
        $(#[doc = $about])*
        $vis struct $name { $($(#[doc = $field_about])* pub $field: $type,)* }

        $crate::api::rest::schema::described! {
            $(#[doc = $about])*
            $name { $($(#[doc = $field_about])* $field: $type,)* }
        }
    )*};
}

/// Declares a request body. Optional fields may be omitted; unknown fields are refused.
macro_rules! request {
    ($($(#[doc = $about:literal])* $vis:vis struct $name:ident {
        $($(#[doc = $field_about:literal])* pub $field:ident: $type:ty,)*
    })*) => {$(
        $(#[doc = $about])*
        #[derive(serde::Deserialize)]
        #[serde(deny_unknown_fields)]
        $vis struct $name { $($(#[doc = $field_about])* pub $field: $type,)* }

        impl $crate::api::rest::schema::Schema for $name {
            fn schema() -> serde_json::Value {
                use $crate::api::rest::schema::Schema;
                let properties = vec![$((
                    stringify!($field),
                    <$type as Schema>::schema(),
                    $crate::api::rest::schema::text(&[$($field_about),*]),
                )),*];
                let about = $crate::api::rest::schema::text(&[$($about),*]);
                let mut required: Vec<&str> = Vec::new();
                $(if !<$type as Schema>::OPTIONAL { required.push(stringify!($field)); })*
                let mut schema = $crate::api::rest::schema::object(&about, properties, &required);
                schema["additionalProperties"] = serde_json::Value::Bool(false);
                schema
            }
        }
    )*};
}

pub(in crate::api) use {answer, described, request};

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::json;

    answer! {
        /// Something.
        struct Sample {
            /// A number,
            /// or none.
            pub number: Option<u64>,
            /// Texts.
            pub texts: Vec<String>,
        }
    }

    request! {
        /// Wanted.
        struct Wanted {
            /// Must be there.
            pub name: String,
            /// May be there.
            pub size: Option<u64>,
        }
    }

    #[test]
    fn schemas_are_derived_from_fields() {
        assert_eq!(
            Sample::schema(),
            json!({
                "type": "object",
                "description": "Something.",
                "properties": {
                    "number": {"type": ["integer", "null"], "minimum": 0, "description": "A number, or none."},
                    "texts": {"type": "array", "items": {"type": "string"}, "description": "Texts."},
                },
                "required": ["number", "texts"],
            })
        );
        let wanted = Wanted::schema();
        assert_eq!((&wanted["required"], &wanted["additionalProperties"]), (&json!(["name"]), &json!(false)));
        assert!(serde_json::from_str::<Wanted>("{\"name\":\"a\",\"more\":1}").is_err());
        let read: Wanted = serde_json::from_str("{\"name\":\"a\"}").unwrap();
        assert_eq!((read.name.as_str(), read.size), ("a", None));
        let some = Sample { number: None, texts: Vec::new() };
        assert_eq!(json::text(&some), "{\"number\":null,\"texts\":[]}");
    }
}
