//! JSON of the REST API and of MQTT, and its schemas. Doc comments of the types become the descriptions.

use std::cell::Cell;

use schemars::generate::SchemaSettings;
use schemars::transform::RecursiveTransform;
use schemars::{JsonSchema, Schema};
use serde::ser::{Error, Serialize, Serializer};
use serde_json::Value;

/// Returns the value as JSON text.
pub(crate) fn text(value: &impl Serialize) -> String {
    // Structs of strings, numbers and lists cannot fail.
    serde_json::to_string(value).unwrap_or_default()
}

/// A list whose items are built while it is written, so that they are never in memory together. It can be written once.
pub(crate) struct LazyList<I>(Cell<Option<I>>);

impl<I> LazyList<I> {
    pub(crate) fn new(items: I) -> LazyList<I> {
        LazyList(Cell::new(Some(items)))
    }
}

impl<I: Iterator<Item: Serialize>> Serialize for LazyList<I> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.0.take().ok_or_else(|| S::Error::custom("the list was written before"))?)
    }
}

/// Returns the schema of a response or an MQTT payload. All its fields are always present.
pub(crate) fn schema<T: JsonSchema>() -> Value {
    generate::<T>(SchemaSettings::draft2020_12().for_serialize())
}

/// Returns the schema of a request body, which may omit optional fields.
pub(crate) fn request_schema<T: JsonSchema>() -> Value {
    generate::<T>(SchemaSettings::draft2020_12().for_deserialize())
}

fn generate<T: JsonSchema>(mut settings: SchemaSettings) -> Value {
    // The schema becomes a part of another document.
    settings.inline_subschemas = true;
    settings.meta_schema = None;
    let generator = settings.with_transform(RecursiveTransform(remove_rust_details)).into_generator();
    generator.into_root_schema_for::<T>().to_value()
}

/// Removes the names of Rust types, and the line breaks of doc comments.
fn remove_rust_details(schema: &mut Schema) {
    schema.remove("title");
    schema.remove("format");
    if let Some(Value::String(description)) = schema.get_mut("description") {
        *description = description.replace('\n', " ");
    }
}
