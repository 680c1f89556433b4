//! The OpenAPI document of the JSON API, made from its routes and the types that they use.

use schemars::{Schema, generate::SchemaSettings};
use serde_json::{Map, Value, json};

use super::route::{Route, SAGAS};
use crate::common::problem::Problem;

pub(super) fn document(routes: &[Route]) -> Value {
    let settings = SchemaSettings::draft2020_12().with(|settings| {
        settings.definitions_path = "/components/schemas".into();
        settings.meta_schema = None;
    });
    let mut inputs = settings.clone().for_deserialize().into_generator();
    let mut outputs = settings.for_serialize().into_generator();
    let problem = outputs.subschema_for::<Problem>();
    let mut paths = Map::new();
    for route in routes {
        let path = paths.entry(route.path).or_insert_with(|| json!({}));
        path[route.method] = operation(route, (route.input)(&mut inputs), &(route.output)(&mut outputs), &problem);
    }
    let mut schemas = inputs.take_definitions(true);
    schemas.extend(outputs.take_definitions(true));
    json!({
        "openapi": "3.1.0",
        "info": {
            "title": "Verdict",
            "version": env!("CARGO_PKG_VERSION"),
            "description": "Commits transactions over several databases and services. Points in time are milliseconds \
                            since the epoch. COMMITTED and ABORTED are both replies with status 200. After status 503 \
                            repeat the request, or ask for the outcome at the path in `ask`.",
        },
        "paths": paths,
        "components": {"schemas": schemas, "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}}},
        "security": [{}, {"token": []}],
    })
}

fn operation(route: &Route, input: Schema, output: &Schema, problem: &Schema) -> Value {
    let parameter = |place: &str, name: &str, description: &str, schema: &Value| {
        json!({
            "name": name, "in": place, "description": description, "schema": schema, "required": place == "path",
        })
    };
    let text = json!({"type": "string"});
    let mut parameters = Vec::new();
    if route.path.starts_with(SAGAS) {
        parameters.push(parameter("path", "xid", "The id of the saga, or else its idempotency key.", &text));
    } else if route.path.contains("{xid}") {
        parameters.push(parameter("path", "xid", "The id of the transaction.", &text));
    }
    if route.has_key {
        let description = "An idempotency key: of all requests with the same one, at most one commits a transaction.";
        parameters.push(parameter("header", "Idempotency-Key", description, &text));
    }
    let reply = |description: &str, kind: &str, schema: &Schema| json!({"description": description, "content": {kind: {"schema": schema}}});
    let mut operation = json!({
        "summary": route.summary,
        "responses": {
            "200": reply("Done.", "application/json", output),
            "default": reply("Failed.", "application/problem+json", problem),
        },
    });
    if route.is_stream {
        let description = "Continue after the event with this id. It overrides `after`.";
        parameters.push(parameter("header", "Last-Event-ID", description, &text));
        let description = "Server-sent events with this JSON as data. An event named `problem` has a Problem instead.";
        operation["responses"]["200"] = reply(description, "text/event-stream", output);
    }
    if route.method == "get" {
        let properties = input.get("properties").and_then(Value::as_object).into_iter().flatten();
        parameters.extend(properties.map(|(name, schema)| {
            let description = schema.get("description").and_then(Value::as_str).unwrap_or_default();
            parameter("query", name, description, schema)
        }));
    } else {
        operation["requestBody"] = json!({"content": {"application/json": {"schema": input}}});
    }
    operation["parameters"] = parameters.into();
    operation
}
