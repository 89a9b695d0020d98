//! YAML output.

use serde_json::Value;

/// Renders `value` as a YAML document that ends with a newline.
pub(crate) fn to_yaml(value: &Value) -> String {
    // Use quoted strings, because YAML block scalars cannot escape terminal control characters.
    let options = serde_saphyr::ser_options! { prefer_block_scalars: false };
    serde_saphyr::to_string_with_options(value, options).expect("any JSON value is valid YAML")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn output_parses_back_to_the_same_value() {
        let value = json!({
            "ambiguous": ["", "true", "No", "NULL", "~", "1", "1e5", "0x1f", ".inf", "a: b", "a #b"],
            "syntax": ["- a", "*a", "{a", " a", "a ", "---", "line\nbreak", "nul\0", "\u{2028}"],
            "nested": [[1, 2.5], [], {}, { "disk": null }],
        });
        assert_eq!(serde_saphyr::from_str::<Value>(&to_yaml(&value)).unwrap(), value);
    }

    #[test]
    fn yaml_1_1_numbers_and_dates_are_quoted() {
        for text in ["52:54:00:12:34:56", "2026-11-21", "off"] {
            assert!(to_yaml(&json!(text)).starts_with(['"', '\'']), "{text}");
        }
    }

    #[test]
    fn terminal_control_characters_are_escaped() {
        let yaml = to_yaml(&json!(["a\x1b[2J\nb", "a\u{9b}31m"]));
        assert!(!yaml.contains(['\x1b', '\u{9b}']), "{yaml:?}");
    }
}
