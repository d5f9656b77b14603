//! Serves the API description at `/openapi.json`. The paths come from the route table. Everything else, including each
//! operation's parameters and responses, comes from the file `openapi.json`.

use std::sync::LazyLock;

use axum::{body::Bytes, http::StatusCode, response::Response};
use serde_json::{Value, json};

use super::{call::Call, json_response, routes::REST};
use crate::{Outcome, ServerError};

pub(super) async fn document(_: Call) -> Outcome<Response> {
    static DOCUMENT: LazyLock<Option<Bytes>> = LazyLock::new(|| Some(build()?.to_string().into()));
    Ok(json_response(
        StatusCode::OK,
        DOCUMENT.clone().ok_or(ServerError::Bug)?,
    ))
}

/// Builds the OpenAPI document. Returns `None` if `openapi.json` lacks the operation of a route.
fn build() -> Option<Value> {
    let mut document: Value = serde_json::from_str(include_str!("openapi.json")).ok()?;
    let operations = document.as_object_mut()?.remove("operations")?;
    document["info"]["version"] = env!("CARGO_PKG_VERSION").into();
    for route in REST {
        for path in route.paths().map(|it| it.replace('*', "")) {
            let mut operation = operations
                .get(format!(
                    "{} {}",
                    route.method,
                    path.trim_end_matches("/{name}")
                ))?
                .clone();
            let mut parameters = operation["parameters"]
                .as_array()
                .cloned()
                .unwrap_or_default();
            let names = path
                .split('/')
                .filter_map(|it| it.strip_prefix('{')?.strip_suffix('}'));
            parameters.extend(names.map(|name| document["components"]["parameters"][name].clone()));
            operation["parameters"] = parameters.into();
            operation["summary"] = route.description.into();
            for status in ["4XX", "5XX"] {
                operation["responses"][status] = json!({ "$ref": "#/components/responses/Error" });
            }
            document["paths"][&path][route.method.as_str().to_ascii_lowercase()] = operation;
        }
    }
    Some(document)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_route_has_an_operation_and_each_operation_a_route() {
        assert!(build().is_some());
        let file: Value = serde_json::from_str(include_str!("openapi.json")).unwrap();
        assert_eq!(file["operations"].as_object().unwrap().len(), REST.len());
    }
}
