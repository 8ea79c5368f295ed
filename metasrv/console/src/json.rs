//! Composition of JSON objects for responses.

use serde_json::Value;

/// Serializes `object` and adds the fields of the JSON object `more` to it.
pub fn merge_json(object: impl serde::Serialize, more: Value) -> Value {
    let mut object = serde_json::json!(object);
    if let (Some(object), Value::Object(more)) = (object.as_object_mut(), more) {
        object.extend(more);
    }
    object
}
