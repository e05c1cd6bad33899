//! Keeps secrets out of messages about the configuration.
//!
//! An invalid configuration may contain a secret anywhere: unquoted, in a table or an array, in a URL given
//! as an address, or in a string that lacks its closing quote.

use consort_resp::Printable;
pub use consort_resp::redact::{HIDDEN, name, value};

/// A rejected TOML value. Values that could contain a secret are described only by their type.
pub(super) fn toml_value(found: &toml::Value) -> String {
    match found {
        toml::Value::Table(_) => "a table".into(),
        toml::Value::Array(items) if items.iter().all(toml::Value::is_integer) => found.to_string(),
        toml::Value::Array(_) => "an array".into(),
        toml::Value::Datetime(_) => "a date or time".into(),
        toml::Value::String(text) => format!("\"{}\"", value(text)),
        number_or_flag => number_or_flag.to_string(),
    }
}

/// The position and kind of a syntax error in `text`, without the line itself.
pub(super) fn syntax_error(error: &toml::de::Error, text: &str) -> String {
    let message = Printable(error.message());
    let Some(before) = error.span().and_then(|span| text.get(..span.start)) else {
        return message.to_string();
    };
    let line = before.matches('\n').count() + 1;
    let column = before.chars().rev().take_while(|character| *character != '\n').count() + 1;
    format!("line {line}, column {column}: {message}")
}

#[cfg(test)]
mod tests {
    use crate::{Sources, load};

    fn problems(sources: Sources<'_>) -> String {
        let text = load(sources).expect_err("the configuration is invalid").to_string();
        assert!(!text.contains("hunter2") && !text.contains("4711") && !text.contains('\x1b'), "{text}");
        text
    }

    #[test]
    fn file_errors_do_not_leak_secrets() {
        let in_file = |text| problems(Sources { file: Some(("f", text)), ..Sources::default() });
        assert!(in_file("workers = 1\npassword = hunter2").starts_with("f: not TOML: line 2, column 12: "));
        for text in [
            "password = \"hunter2",
            "password = 'hunter2' x",
            "password hunter2",
            "password = [4711]",
            "password: hunter2",
            "peer_secret = \"hunter2\\q\"",
            "password = 1hunter2",
            "password = \"a\"\npassword = \"hunter2\"",
            "password = [\"hunter2\"]",
            "[password]\nvalue = \"hunter2\"",
            "[[limits]]\npassword = \"hunter2\"",
            "[nodes]\npassword = \"hunter2\"",
            "nodes = [[{ password = \"hunter2\" }]]",
            "nodes = \"n1=redis://:hunter2@a:1/a:2\"",
            "[[nodes]]\nname = \"a\"\nclient = \"redis://:hunter2@a:1\"\npeer = { password = \"hunter2\" }",
            "[[nodes]]\nname = \"\\u001b\"\nclient = \"a:1\"\npeer = \"a:2\"",
            "listen.client = \"redis://user:hunter2@a:1\"",
            "cluster = \"\"\"a\npassword = 'hunter2'\n\"\"\"",
            "pasword = \"hunter2\"",
            "\"password=hunter2\" = 1",
        ] {
            in_file(text);
        }
    }

    #[test]
    fn flag_and_environment_errors_do_not_leak_secrets() {
        for (name, value) in
            [("password:hunter2", ""), ("listen.peer", ":hunter2@a:1"), ("nodes", "hunter2@")]
        {
            problems(Sources { flags: &[(name.into(), value.into())], ..Sources::default() });
        }
        let environment = [("CONSORT_WORKERS".into(), "2 CONSORT_PASSWORD=hunter2".into())];
        problems(Sources { environment: &environment, ..Sources::default() });
    }
}
