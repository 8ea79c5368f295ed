//! Generates the routes and actions of `docs/reference/console-api.md` from the lists against which the console checks requests.

use metasrv_console::catalog::{ACTION_FIELDS, ACTIONS, Endpoint, Parameter, READ_ROUTES};
use metasrv_tests::generated::{check_generated, table};

const PAGE: &str = "docs/reference/console-api.md";

fn parameter_table(noun: &str, parameters: &[Parameter]) -> String {
    let rows = parameters.iter().map(|(name, meaning)| [format!("`{name}`"), (*meaning).to_owned()]);
    table([noun, "meaning"], rows)
}

/// Formats one section for each endpoint. A heading is `prefix` followed by the endpoint's name.
fn sections(endpoints: &[Endpoint], prefix: &str, noun: &str) -> String {
    let section = |endpoint: &Endpoint| {
        let mut text = format!("### `{prefix}{}`\n\n{}\n", endpoint.name, endpoint.description);
        text.extend(
            endpoint.metactl.map(|command| format!("The matching command is `metactl {command}`.\n")),
        );
        if !endpoint.parameters.is_empty() {
            text.push('\n');
            text.push_str(&parameter_table(noun, endpoint.parameters));
        }
        text
    };
    endpoints.iter().map(section).collect::<Vec<_>>().join("\n")
}

#[test]
fn the_console_api_page_matches_the_code() {
    check_generated(PAGE, "routes", &sections(&READ_ROUTES, "GET /api/v1", "parameter"));
    check_generated(PAGE, "common fields", &parameter_table("field", &ACTION_FIELDS));
    check_generated(PAGE, "actions", &sections(&ACTIONS, "POST /api/v1/actions/", "field"));
}
