//! Builds the API description at `/openapi.json`. The paths come from the route table. Everything else, including each
//! operation's parameters and responses, comes from the file `openapi.json`.

use axum::http::Method;
use serde_json::{Value, json};

/// Builds the document from each route's method, path and description. Returns `None` if `openapi.json` lacks the
/// operation of a route.
pub(super) fn build<'a>(
    routes: impl Iterator<Item = (&'a Method, String, &'a str)>,
) -> Option<String> {
    let mut document: Value = serde_json::from_str(include_str!("openapi.json")).ok()?;
    let operations = document.as_object_mut()?.remove("operations")?;
    document["info"]["version"] = env!("CARGO_PKG_VERSION").into();
    let routes = Vec::from_iter(routes);
    for &(method, ref path, description) in &routes {
        let has_twin = routes
            .iter()
            .any(|it| it.0 == method && it.1.strip_suffix("/{*name}") == Some(path));
        let path = path.replace('*', "");
        let key = format!("{method} {}", path.trim_end_matches("/{name}"));
        let mut operation = operations.get(key)?.clone();
        // The route for streams has the plain id.
        if has_twin {
            operation["operationId"] =
                format!("{}AtRoot", operation["operationId"].as_str()?).into();
        }
        let names = path
            .split('/')
            .filter_map(|it| it.strip_circumfix('{', '}'));
        let of_path = names.map(|name| &document["components"]["parameters"][name]);
        let others = operation["parameters"].as_array().into_iter().flatten();
        operation["parameters"] = others.chain(of_path).cloned().collect();
        operation["summary"] = description.into();
        for status in ["4XX", "5XX"] {
            operation["responses"][status] = json!({ "$ref": "#/components/responses/Error" });
        }
        document["paths"][&path][method.as_str().to_ascii_lowercase()] = operation;
    }
    // Keys are sorted, and generators take the first content type. The `~` has kept the wildcard last.
    Some(document.to_string().replace("~*/*", "*/*"))
}
