//! Replies as text, for the descriptions of violations.

use consort_resp::{Escaped, Printable, Value};

pub fn shown(reply: &Value) -> String {
    let list = |items: Vec<String>| format!("[{}]", items.join(", "));
    match reply {
        Value::Simple(text) | Value::Error(text) | Value::BigNumber(text) => Printable(text).to_string(),
        Value::Bulk(bytes) | Value::Verbatim(_, bytes) => format!("\"{}\"", Escaped(bytes)),
        Value::Integer(number) => number.to_string(),
        Value::Double(number) => number.to_string(),
        Value::Boolean(value) => value.to_string(),
        Value::Null | Value::NullArray => "nil".into(),
        Value::Array(all) | Value::Set(all) | Value::Push(all) => list(all.iter().map(shown).collect()),
        Value::Map(all) | Value::Pairs(all) | Value::Keyed(all) => {
            list(all.iter().map(|(name, value)| format!("{}: {}", shown(name), shown(value))).collect())
        }
        Value::Encoded(forms) => Escaped(&forms[0]).to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replies_are_shown_without_type_names() {
        let reply = Value::Array(vec![Value::OK, Value::Integer(1), Value::bulk("a\n"), Value::Null]);
        assert_eq!(shown(&reply), r#"[OK, 1, "a\n", nil]"#);
    }
}
